"""Kill a real node repeatedly while retention deletes old segments."""

import shutil
from random import Random

import pytest
import trio

from chronosdb.client import Client, Event
from tests.process.conftest import StartNode
from tests.process.harness import TOPIC, NodeProcess, client, log_files, now_ms
from tests.support.waiting import until

FAR = 6000
#: Settings that make retention delete segments right after startup.
SETTINGS = (
    *("--segment-bytes", "1MB"),
    *("--dedup-window", "1s"),
    *("--retention", "1s"),
    *("--clock-trust-after", "0s"),
    *("--log-level", "info"),
)
KILLS = 4


def far(n: int) -> Event:
    """Return an event that is due in a year."""
    due_ms = now_ms() // 86_400_000 * 86_400_000 + 365 * 86_400_000 + n
    return Event(payload=b"%d " % n * 20, message_id=f"far-{n}", schedule_ts=due_ms)


async def fill(db: Client) -> None:
    """Publish 8 MB of events, mostly due now, interleaved with events due in a year."""
    for first in range(0, FAR, 300):
        over = [Event(payload=b"x" * 1000, message_id=f"over-{first}-{n}") for n in range(250)]
        await db.publish_many(TOPIC, [far(n) for n in range(first, first + 300)])
        await db.publish_many(TOPIC, over)


async def check(node: NodeProcess) -> None:
    """Assert that the events due in a year are intact and can be looked up by id."""
    async with client(node) as db:
        found = {event.message_id: event.payload async for event in db.pending(TOPIC)}
        assert found == {f"far-{n}": b"%d " % n * 20 for n in range(FAR)}
        for n in range(0, FAR, 500):
            stored = await db.get(TOPIC, f"far-{n}")
            assert stored is not None
            assert stored.state == "pending"
            assert stored.payload == found[f"far-{n}"]


@pytest.mark.soak
async def test_kill_9_while_old_segments_are_carried_and_deleted(start_node: StartNode) -> None:
    """No pending event is lost, and the log shrinks to little more than the pending events."""
    node = await start_node("--segment-bytes", "1MB")
    async with client(node) as db:
        await fill(db)
    assert await node.stop() == 0
    full = len(log_files(node))
    await trio.sleep(1.1)
    rng = Random(1)
    for _ in range(KILLS):
        node = await start_node(*SETTINGS)
        await trio.sleep(rng.random() * 0.5)
        await node.kill()
    node = await start_node(*SETTINGS)
    await check(node)
    await until(lambda: len(log_files(node)) <= full // 3, 60)
    await check(node)
    await node.stop()
    shutil.rmtree(node.data_dir / "views")
    node = await start_node(*SETTINGS)
    await check(node)
