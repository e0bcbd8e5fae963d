"""Basic CLI commands against a real node."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tests.process.conftest import StartNode
from tests.process.harness import chronos, client, free_port


@pytest.mark.long
async def test_basic_commands_work_end_to_end(start_node: StartNode, tmp_path: Path) -> None:
    """Create a topic, publish from each input, consume, get an event and inspect the log."""
    node = await start_node()
    created = await chronos("topic", "create", "orders", "--partitions", "2", node=node)
    assert created.code == 0, created.err
    listed = await chronos("--json", "topic", "list", node=node)
    assert [json.loads(line)["topic"] for line in listed.out.splitlines()] == ["orders"]

    one = await chronos("--json", "publish", "orders", "hello", "--id", "first", node=node)
    assert json.loads(one.out)["duplicate"] is False
    again = await chronos("--json", "publish", "orders", "hello", "--id", "first", node=node)
    duplicate = {"duplicate": True, "state": "fired", "schedule_ts": None}
    assert json.loads(again.out) == json.loads(one.out) | duplicate

    lines = [{"id": f"line-{n}", "payload": f"payload {n}", "after": "100ms"} for n in range(20)]
    text = "".join(json.dumps(line) + "\n" for line in lines)
    (tmp_path / "events.jsonl").write_text(text)
    source = str(tmp_path / "events.jsonl")
    filed = await chronos("publish", "orders", "--file", source, node=node)
    assert "published 20 events to orders" in filed.out, filed.err
    piped = await chronos("publish", "orders", "--file", "-", node=node, stdin=text)
    assert "20 of them already stored" in piped.out, piped.err

    consumed = await chronos(
        "consume", "orders", "--group", "g", "--count", "21", "--json", node=node
    )
    got = {e["message_id"]: e for e in map(json.loads, consumed.out.splitlines())}
    assert {i: e["payload"] for i, e in got.items()} == {
        "first": "hello",
        **{str(line["id"]): line["payload"] for line in lines},
    }
    assert all(event["lateness_ms"] >= 0 for event in got.values())

    found = await chronos("--json", "get", "orders", "line-7", node=node)
    assert json.loads(found.out)["state"] == "fired"

    assert await node.stop() == 0
    verified = await chronos("log", "verify", str(node.data_dir))
    assert verified.code == 0
    assert verified.out.count("\nok\n") == 2
    log = min(node.data_dir.glob("partitions/*"))
    dumped = await chronos("--json", "log", "dump", str(log))
    kinds = {json.loads(line)["kind"] for line in dumped.out.splitlines()}
    assert {"epoch", "publish", "fire", "group", "settle"} <= kinds


@pytest.mark.soak
async def test_user_errors_are_reported_in_one_line(start_node: StartNode) -> None:
    """Covers a time without a zone, an unknown topic, a missing event and an unreachable node."""
    node = await start_node()
    naive = await chronos("publish", "orders", "x", "--at", "2030-01-31 08:00", node=node)
    unknown = await chronos("publish", "nowhere", "x", node=node)
    await chronos("topic", "create", "orders", node=node)
    missing = await chronos("get", "orders", "nobody", node=node)
    nobody = await chronos("topic", "list", "--server", f"127.0.0.1:{free_port()}")
    for answer, code, words in (
        (naive, 2, "no time zone"),
        (unknown, 3, "topic"),
        (missing, 3, "nobody"),
        (nobody, 4, "start a node"),
    ):
        assert answer.code == code, answer
        assert words in answer.err
        assert answer.err.startswith("error: ")
        assert answer.err.count("\n") == 1
        assert answer.out == ""


@pytest.mark.soak
async def test_ctrl_c_ends_a_command_that_waits_for_stdin(start_node: StartNode) -> None:
    """The command exits with 130 and says how to resume. Lines already read are published."""
    node = await start_node()
    await chronos("topic", "create", "orders", node=node)
    script = str(Path(sys.executable).with_name("chronos"))
    command = [script, "--server", node.address, "publish", "orders", "--file", "-"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe) as process:  # noqa: ASYNC220
        assert process.stdin
        assert process.stderr
        process.stdin.write(b'{"payload": "x", "id": "a"}\n')
        process.stdin.flush()
        async with client(node) as db, db.consume("orders", group="g") as events:
            with trio.fail_after(20):
                await anext(events)
        process.send_signal(signal.SIGINT)
        assert await trio.to_thread.run_sync(process.wait, 20) == 130
        assert process.stderr.read().startswith(b"It is safe to run the import again")


@pytest.mark.soak
async def test_pending_list_output_can_be_piped_to_publish(start_node: StartNode) -> None:
    """The copied events keep their ids and due times."""
    node = await start_node()
    for topic in ("orders", "copies"):
        await chronos("topic", "create", topic, node=node)
    await chronos("publish", "orders", "x", "--id", "a", "--after", "1h", "--key", "k", node=node)
    listed = await chronos("pending", "list", "orders", "--json", node=node)
    copied = await chronos("publish", "copies", "--file", "-", node=node, stdin=listed.out)
    assert copied.code == 0, copied.err
    again = await chronos("pending", "list", "copies", "--json", node=node)
    row = json.loads(listed.out)
    copy = json.loads(again.out)
    for name in ("message_id", "schedule_ts", "key", "payload"):
        assert copy[name] == row[name]


@pytest.mark.soak
async def test_the_exit_code_says_whether_an_event_was_changed(start_node: StartNode) -> None:
    """Exit codes are 0 (done), 3 (no such event) and 5 (too late), with or without --json."""
    node = await start_node()
    await chronos("topic", "create", "orders", node=node)
    await chronos("publish", "orders", "x", "--id", "later", "--after", "1h", node=node)
    await chronos("publish", "orders", "x", "--id", "fired", node=node)
    for words, code in (
        (("cancel", "orders", "later"), 0),
        (("cancel", "orders", "later", "--json"), 0),
        (("move", "orders", "later", "--now"), 5),
        (("cancel", "orders", "fired"), 5),
        (("cancel", "orders", "fired", "--json"), 5),
        (("cancel", "orders", "nobody"), 3),
        (("cancel", "orders", "nobody", "--json"), 3),
    ):
        answer = await chronos("pending", *words, node=node)
        assert answer.code == code, (words, answer)
