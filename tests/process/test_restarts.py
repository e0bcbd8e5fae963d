"""Events, timers, cursors and deduplication survive restarts of a real node."""

import shutil
from pathlib import Path

import pytest
import trio

from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.conftest import StartNode
from tests.process.harness import (
    client,
    consume,
    consume_all,
    events,
    evidence,
    now_ms,
    publish,
)
from tests.support.soak import soak

#: The allowed lateness: generous, but still low enough to detect a missed timer.
PUNCTUAL_MS = 500


def assert_kept(tally: Ledger) -> None:
    """Assert that every event was delivered unaltered and not early."""
    assert tally.complete
    assert tally.altered == 0
    assert tally.early == 0
    assert tally.after_ack == 0


@pytest.mark.long
async def test_events_due_during_downtime_or_before_subscribing_are_delivered(
    start_node: StartNode,
) -> None:
    node = await start_node()
    tally = Ledger()
    async with client(node) as db:
        await publish(db, tally, events(20, now_ms(), "unwatched"))
        await publish(db, tally, events(20, now_ms() + 300, "asleep"))
    await node.kill()
    await trio.sleep(0.3)
    await node.start()
    async with client(node) as db:
        await consume_all(db, tally)
    assert_kept(tally)


@pytest.mark.long
async def test_a_second_kill_during_recovery_loses_nothing(start_node: StartNode) -> None:
    node = await start_node()
    tally = Ledger()
    async with client(node) as db:
        await publish(db, tally, events(200, now_ms()))
    await node.kill()
    await node.launch()
    await trio.sleep(0.6)
    await node.kill()
    await node.start()
    async with client(node) as db:
        await publish(db, tally, events(200, tally_due(tally)))
        await consume_all(db, tally)
    assert tally.recognised == tally.republished == 200
    assert_kept(tally)


def tally_due(tally: Ledger) -> int:
    """Return the due time shared by all expected events."""
    [due_ms] = {event.schedule_ts for event in tally.expected.values()}
    assert due_ms is not None
    return due_ms


async def sleep_without_stalls(seconds: int) -> int:
    """Sleep while the host runs for `seconds`, and return how many ms it stalled in between."""
    stalled_ms = 0
    for _ in range(seconds * 20):
        began_ms = now_ms()
        await trio.sleep(0.05)
        if (took_ms := now_ms() - began_ms) > 100:
            stalled_ms += took_ms
    return stalled_ms


@pytest.mark.parametrize("restarts", [2, soak(20)])
async def test_pending_events_survive_restarts(start_node: StartNode, restarts: int) -> None:
    """After alternating clean stops and kills, pending events fire once and on time."""
    node = await start_node("--checkpoint-interval", "100ms")
    tally = Ledger()
    first_ms = now_ms()
    async with client(node) as db:
        for n in range(240):
            await publish(db, tally, events(1, first_ms + n * 500, f"half-second-{n}"))
    for life in range(restarts):
        if life % 2:
            await node.kill()
        else:
            assert await node.stop() == 0
        await node.start()
    async with client(node) as db, trio.open_nursery() as nursery:
        nursery.start_soon(consume, db, tally)
        await trio.sleep(0.5)
        fresh_ms = now_ms()
        stalled_ms = await sleep_without_stalls(2)
        nursery.cancel_scope.cancel()
    fresh = [receipt for receipt in tally.first.values() if receipt.due_ms > fresh_ms]
    assert len(fresh) >= 3
    assert all(0 <= receipt.late_ms < PUNCTUAL_MS + stalled_ms for receipt in fresh)
    delivered = sorted(receipt.due_ms for receipt in tally.first.values())
    assert delivered == [first_ms + n * 500 for n in range(len(delivered))]
    assert await node.stop() == 0
    found = evidence(node)
    assert found.events == 240
    assert found.violations == []
    assert found.fired >= len(delivered)


@pytest.mark.soak
async def test_deleted_views_are_rebuilt(start_node: StartNode) -> None:
    """Deduplication, cursors and timers are the same after the LevelDB directory is deleted."""
    node = await start_node()
    tally = Ledger()
    batch = events(50, now_ms())
    async with client(node) as db:
        await publish(db, tally, batch)
        await consume_all(db, tally)
        await publish(db, tally, later := events(50, now_ms() + 2500, "later"))
    await node.stop()
    shutil.rmtree(node.data_dir / "views")
    await node.start()
    async with client(node) as db:
        await publish(db, tally, [*batch, *later])
        await consume_all(db, tally)
    assert tally.recognised == tally.republished == 100
    assert tally.again == 0
    assert_kept(tally)


@pytest.mark.soak
async def test_corrupt_views_are_rebuilt(start_node: StartNode) -> None:
    """The node logs the rebuild and loses no events."""
    node = await start_node()
    tally = Ledger()
    async with client(node) as db:
        await publish(db, tally, events(50, now_ms()))
        await consume_all(db, tally)
    await node.stop()
    for path in (node.data_dir / "views").iterdir():
        flip_every_byte(path)
    await node.start()
    assert "rebuilt from the logs" in node.log_text()
    async with client(node) as db:
        await publish(db, tally, list(tally.expected.values()))
    assert tally.recognised == tally.republished == 50
    assert await node.stop() == 0
    assert evidence(node).violations == []


def flip_every_byte(path: Path) -> None:
    path.write_bytes(bytes(byte ^ 0xFF for byte in path.read_bytes()))
