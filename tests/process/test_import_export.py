"""Imports and exports of event files against a real node with several partitions."""

import io
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from anyio.from_thread import start_blocking_portal

from chronosdb.client import Conflict, Event, connect
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.wire import partition_for
from tests.process.harness import NodeProcess

pytestmark = pytest.mark.long

AT = "2040-01-05T09:00:00Z"
AT_MS = 2_209_366_800_000
#: One key for each of four partitions.
KEYS = {partition_for(str(n).encode(), b"", 4): n for n in range(100)}.values()


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    node = NodeProcess(folder / "data", folder / "node.log", ("--http", "off"))
    with start_blocking_portal("trio") as portal, portal.wrap_async_context_manager(node):
        portal.call(node.start)
        yield node.address


@pytest.fixture
def chronos(address, capsys, monkeypatch, tmp_path):
    """Return a function that runs a command, with new topics A and B and a file named `file`."""
    monkeypatch.chdir(tmp_path)

    def call(command: str, text: str = "", code: Exit = Exit.OK):
        Path("file").write_text(text)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        words = [tmp_path.name + word if word in {"A", "B"} else word for word in command.split()]
        result = run(["--server", address, *words])
        printed = capsys.readouterr()
        assert result is code, printed.err
        return printed

    call("topic create A --partitions 4")
    call("topic create B")
    return call


def lines(events) -> str:
    return "".join(json.dumps({"payload": "p", "at": AT, **event}) + "\n" for event in events)


def stored(chronos, topic: str = "A") -> list[dict]:
    return [json.loads(line) for line in chronos(f"replay {topic} --json").out.splitlines()]


@pytest.mark.parametrize(("policy", "code"), [("stop", Exit.CONFLICT), ("skip", Exit.ERROR)])
def test_the_count_after_a_conflict_is_what_was_stored(chronos, policy, code) -> None:
    chronos("publish A other --id 500")
    chronos(f"publish A p --id 7 --at {AT}")
    text = lines({"id": n} for n in range(1, 1001))
    out, err = chronos(f"publish A --file file --json --on-error {policy}", text, code)
    counts = json.loads(out)
    ids = {int(event["message_id"]) for event in stored(chronos)}
    assert "line 500: " in err
    assert counts["published"] == len(ids) - 1
    assert counts["duplicates"] == 1
    assert ids >= set(range(1, 1001 if policy == "skip" else 500))


async def test_a_failed_publish_many_lists_the_stored_events(address) -> None:
    async with connect(address) as db:
        await db.create_topic("many", partitions=4)
        await db.publish("many", b"other", message_id="0")
        events = [Event(payload=b"p", message_id=str(n)) for n in range(20)]
        with pytest.raises(Conflict) as caught:
            await db.publish_many("many", events)
        found = sorted([int(event.message_id) async for event in db.replay("many")])[1:]
    assert caught.value.details["stored"] == found
    assert caught.value.details["unknown"] == []
    assert caught.value.message.startswith(f"{len(found)} of 20 events were stored")


def test_a_file_with_bad_lines_stores_nothing(chronos) -> None:
    text = lines([{}, {}, {"at": "2030-02-30T09:00:00Z"}, {"expires_after": "soon"}])
    err = chronos("publish A --file file", text, Exit.ERROR).err
    assert re.findall(r'line \d: "\w+"', err) == ['line 3: "at"', 'line 4: "expires_after"']
    assert stored(chronos) == []


def test_a_file_with_a_time_beyond_the_topics_limit_stores_nothing(chronos) -> None:
    chronos("topic update A --set max_delay_ms=30d")
    text = lines([{"at": None, "after": "30d"}, {"at": "now"}, {}])
    err = chronos("publish A --file file", text, Exit.ERROR).err
    assert re.match("error: line 3: .*2040-01-05.* at most 30d ahead", err)
    assert stored(chronos) == []


def test_a_failed_import_that_replaces_is_not_called_safe_to_repeat(chronos) -> None:
    text = lines([{"id": "a"}, {"at": "soon"}])
    assert "safe" in chronos("publish A --file -", text, Exit.ERROR).err
    err = chronos("publish A --file - --replace", text, Exit.ERROR).err
    assert "fire twice" in err
    assert "safe" not in err


@pytest.mark.parametrize(
    ("source", "bad", "code"),
    [("-", {"at": "soon"}, Exit.ERROR), ("file", {"id": "taken"}, Exit.CONFLICT)],
)
def test_a_resumed_import_without_ids_stores_nothing_twice(chronos, source, bad, code) -> None:
    chronos("publish A other --id taken")
    err = chronos(f"publish A --file {source}", lines([{}] * 9 + [bad] + [{}] * 10), code).err
    assert re.search("line 10: .*duplicates", err)
    [option] = re.findall(r"--import-id \w+", err)
    chronos(f"publish A --file {source} {option}", lines([{}] * 20))
    assert len(stored(chronos)) == 1 + 20


def test_a_dry_run_shows_due_times_and_stores_nothing(chronos) -> None:
    text = "At;Payload\n2040-07-05 10:00;a\n2040-01-05 10:00;b\n"
    out = chronos("publish A --file - --dry-run --tz europe/berlin", text).out
    assert re.match("would publish 2 events .* 2040-01-05T09:00.* to 2040-07-05T08:00", out)
    assert stored(chronos) == []


@pytest.mark.parametrize("export", ["replay A", "replay A --by scheduled", "pending list A"])
def test_an_export_keeps_cancellations_and_moves(chronos, export) -> None:
    chronos("publish A --file -", lines({"id": name} for name in ("kept", "moved", "cancelled")))
    chronos("pending cancel A cancelled")
    chronos(f"pending move A moved --at {AT_MS + 1}")
    chronos("publish B --file -", chronos(f"{export} --json").out)
    copies = {event["message_id"]: event["schedule_ts"] for event in stored(chronos, "B")}
    assert copies == {"kept": AT_MS, "moved": AT_MS + 1}


@pytest.mark.parametrize("words", ["--file file", f"p --id a --at {AT}"])
def test_a_replaced_event_is_exported_once(chronos, words) -> None:
    chronos("publish A old --id a --after 1d")
    chronos(f"publish A {words} --replace", lines([{"id": "a"}]))
    chronos("publish B --file -", chronos("replay A --json").out)
    assert [event["payload"] for event in stored(chronos, "B")] == ["p"]


@pytest.mark.parametrize("words", ["--file file", f"p --id a --at {AT}"])
def test_a_publish_can_keep_an_event_or_limit_its_wait(chronos, words) -> None:
    chronos("publish A old --id a --after 1d")
    chronos(f"publish A {words} --if-pending keep", lines([{"id": "a"}]))
    [old] = stored(chronos)
    chronos(f"publish A {words} --replace --max-wait 1h", lines([{"id": "a"}]))
    assert stored(chronos)[-1]["schedule_ts"] < old["schedule_ts"]


@pytest.mark.parametrize("words", ["--file file", "p --id a"])
def test_a_publish_can_keep_an_event_until_it_starts(chronos, words) -> None:
    chronos("publish A old --id a")
    chronos(f"publish A {words} --if-pending keep --until started", lines([{"id": "a"}]))
    assert [event["payload"] for event in stored(chronos)] == ["old"]


def test_the_printed_due_time_respects_max_wait(chronos) -> None:
    printed = json.loads(
        chronos("publish A p --id a --after 1d --replace --max-wait 1h --json").out
    )
    assert printed["schedule_ts"] <= stored(chronos)[0]["schedule_ts"]


def test_the_output_of_consume_can_be_imported(chronos) -> None:
    chronos("publish A p --id a --at now")
    chronos("publish B --file -", chronos("consume A --group g --count 1 --json").out)
    assert [event["message_id"] for event in stored(chronos, "B")] == ["a"]


def test_consume_joins_a_group_in_its_mode(chronos) -> None:
    chronos("publish B --file -", lines([{"at": "now"}] * 2))
    chronos("consume B --group g --count 1 --mode shared")
    assert chronos("consume B --group g --count 1").out


def test_a_cancel_without_a_key_finds_an_id_under_every_key(chronos) -> None:
    chronos("publish A --file -", lines({"id": "x", "key": key} for key in KEYS))
    assert chronos("pending count A").out == "4\n"
    chronos("pending cancel A x")
    assert chronos("pending count A").out == "0\n"


@pytest.mark.parametrize(
    ("words", "advice"), [("p --at 20300105", "1970"), ("p --dry-run", "--file")]
)
def test_a_likely_mistake_publishes_nothing(chronos, words, advice) -> None:
    assert advice in chronos(f"publish A {words}", code=Exit.USAGE).err
    assert stored(chronos) == []


def test_a_file_name_as_payload_gets_a_hint(chronos) -> None:
    assert "use --file" in chronos("publish A file").err


def test_an_oversized_line_is_rejected_under_a_memory_cap(tmp_path: Path) -> None:
    with (tmp_path / "huge").open("wb") as file:
        file.write(b'{"payload": "')
        file.truncate(2 * 2**30)
    script = 'ulimit -v 500000 && exec "$0" publish T --dry-run --file huge'
    command = ["sh", "-c", script, Path(sys.executable).with_name("chronos")]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.stderr.startswith("error: line 1: longer than")
