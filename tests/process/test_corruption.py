"""Log corruption at startup: a torn tail is truncated, but acknowledged data never is."""

import json
import re
from pathlib import Path

import pytest

from chronosdb.client import ChronosError
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.conftest import StartNode
from tests.process.harness import (
    TOPIC,
    NodeDied,
    NodeProcess,
    chronos,
    client,
    consume_all,
    empty_journal,
    events,
    evidence,
    log_files,
    now_ms,
    publish,
)


async def filled(start_node: StartNode) -> tuple[NodeProcess, Ledger, Path]:
    """Publish 40 events and kill the node. Return the node, the ledger and the only segment."""
    node = await start_node()
    tally = Ledger()
    async with client(node) as db:
        for n in range(4):
            await publish(db, tally, events(10, now_ms(), f"batch-{n}"))
    await node.kill()
    empty_journal(node)
    [segment] = log_files(node)
    return node, tally, segment


def flip(path: Path, position: int) -> None:
    content = bytearray(path.read_bytes())
    content[position] ^= 0x01
    path.write_bytes(content)


@pytest.mark.soak
async def test_corruption_in_the_middle_prevents_startup(start_node: StartNode) -> None:
    """The node and `log verify` both report the file and LSN, and the file is unchanged."""
    node, _, segment = await filled(start_node)
    middle = segment.read_bytes().index(b"batch-1 5")
    flip(segment, middle)
    before = segment.read_bytes()
    with pytest.raises(NodeDied) as refused:
        await node.start()
    assert refused.value.node_code == 1
    said = str(refused.value)
    assert "Traceback" not in said
    assert str(segment.parent) in said
    assert "at lsn " in said
    assert "chronos log verify" in said
    assert segment.read_bytes() == before

    verified = await chronos("log", "verify", str(node.data_dir))
    assert verified.code == 1
    lsn = said.partition("at lsn ")[2].partition(":")[0]
    assert f"{segment}: at lsn {lsn}" in verified.out
    assert "1 of 1 log" in verified.err


@pytest.mark.soak
async def test_a_torn_tail_is_truncated_and_reported(start_node: StartNode) -> None:
    """A partial record after the last sync is removed, and acknowledged events survive."""
    node, tally, segment = await filled(start_node)
    verified = await chronos("--json", "log", "verify", str(node.data_dir))
    end_lsn = json.loads(verified.out)["end_lsn"]
    content = segment.read_bytes()
    header = len(content) - len(content[64:])
    torn = content[: header + end_lsn] + content[header : header + 77]
    segment.write_bytes(torn)

    verified = await chronos("--json", "log", "verify", str(node.data_dir))
    assert verified.code == 0
    assert json.loads(verified.out)["torn_bytes"] == 77
    await node.start()
    assert "77 torn bytes" in node.log_text()
    async with client(node) as db:
        await publish(db, tally, list(tally.expected.values()))
        await consume_all(db, tally)
    assert tally.recognised == tally.republished == 40
    assert await node.stop() == 0
    assert evidence(node).violations == []


@pytest.mark.soak
async def test_a_missing_segment_prevents_startup(start_node: StartNode) -> None:
    node, _, segment = await filled(start_node)
    await node.start()
    assert await node.stop() == 0
    segment.rename(segment.with_suffix(".gone"))
    with pytest.raises(NodeDied) as refused:
        await node.start()
    assert refused.value.node_code == 1
    assert "Traceback" not in str(refused.value)
    assert str(segment.parent) in str(refused.value)


@pytest.mark.soak
async def test_a_corrupt_journal_stops_the_start_until_the_loss_is_accepted(
    start_node: StartNode,
) -> None:
    node = await start_node()
    before = Ledger()
    async with client(node) as db:
        for n in range(3):
            await publish(db, before, events(10, now_ms(), f"batch-{n}"))
        await publish(db, Ledger(), events(10, now_ms(), "lost"))
    await node.kill()
    [segment] = (node.data_dir / "journal").glob("*.log")
    flip(segment, segment.read_bytes().index(b"lost"))
    with pytest.raises(NodeDied) as refused:
        await node.start()
    assert "Traceback" not in str(refused.value)
    assert f"chronos log replay {node.data_dir} --accept-loss" in str(refused.value)

    assert (await chronos("log", "replay", str(node.data_dir), "--accept-loss")).code == 0
    await node.start()
    async with client(node) as db:
        stored = [event.message_id async for event in db.replay(TOPIC, by="offset")]
    assert stored == list(before.expected)


@pytest.mark.long
@pytest.mark.parametrize("filler", [0, 12], ids=["last segment", "sealed segment"])
async def test_the_remedy_for_a_damaged_record_saves_all_others(
    start_node: StartNode, tmp_path: Path, filler: int
) -> None:
    async def succeeds(command: str) -> None:
        assert (await chronos(*command.split())).code == 0

    node = await start_node("--segment-bytes", "8MiB")
    names = [f"event-{n:02}" for n in range(20 + filler)]
    async with client(node) as db:
        for n, name in enumerate(names):
            await db.publish(TOPIC, bytes(50_000 if n < 20 else 1_000_000), message_id=name)
    assert await node.stop() == 0
    segment, *later = log_files(node)
    assert bool(later) == bool(filler)
    flip(segment, segment.read_bytes().index(b"event-03"))
    await node.start()
    async with client(node) as db:
        await db.publish(TOPIC, b"", message_id="in the journal")
        with pytest.raises(ChronosError, match=f"partition 0 of topic '{TOPIC}'") as failure:
            await db.get(TOPIC, "event-03")
    await node.kill()
    assert str(segment) in failure.value.message

    replay, accept, republish = re.findall(r"`chronos (.*?)`", failure.value.message)
    await succeeds(replay)
    folder = segment.parent.rename(tmp_path / "damaged")
    await succeeds(accept)
    await node.start()
    words = republish.replace("FOLDER", str(folder)).split()
    assert (await chronos(*words, "--server", node.address)).code == 1
    async with client(node) as db:
        stored = [event.message_id async for event in db.replay(TOPIC, by="offset")]
    assert stored == [*names[:3], *names[4:], "in the journal"]
