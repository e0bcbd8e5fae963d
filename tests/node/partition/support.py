"""Helpers shared by the partition tests."""

from typing import Any

import numpy as np
import pytest

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.views.dedup import DedupIndex
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.sched import PendingSet
from chronosdb.wal import Draft, Log, LogOptions, MemoryKV, Record
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded
from tests.support.in_process import START_MS, Broker
from tests.support.memory_disk import MemoryDisk
from tests.support.partition_log import FIRST, open_log
from tests.support.raw_client import Delivery, RawClient, event

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
#: Node settings: segments of a few events, and no idle timeout in practice.
NODE: dict[str, Any] = {"segment_bytes": 16 * 1024, "idle_timeout_ms": 5000 * DAY_MS}
#: Topic settings: a two-day dedup window and three days of retention.
SHORT = {"dedup_window_ms": 2 * DAY_MS, "retention_ms": 3 * DAY_MS}
HOW = pytest.mark.parametrize("how", ["restart", "crash", "views deleted"])
WINDOW_MS = 10_000
KB = 1024
SMALL: dict[str, Any] = {"segment_bytes": 1_000_000, "disk_reserve_bytes": 300 * KB}
FAR_MS = START_MS + 1000 * DAY_MS


class BarePartition:
    """A partition's state, its log, and its views, without a node."""

    def __init__(self, **options: int) -> None:
        disk = MemoryDisk()
        disk.mkdir("/log")
        self.log = Log.open(disk, "/log", LogOptions(**options), log_id=FIRST.log_id)
        self.now_ms = 0
        self.recover(MemoryKV())

    def recover(self, store: MemoryKV) -> None:
        """Recover the state from the log and `store`."""
        self.store = store
        self.state = PartitionState(self.log, FIRST.log_id, store, self.now_ms)
        self.state.recover(save_every=1)
        self.state.slide_window(self.now_ms, WINDOW_MS)

    def publish(self, *sizes: int) -> None:
        """Advance one second, and publish far-future events with these payload sizes."""
        self.now_ms += 1000
        first = self.log.next_offset
        rows = [event(f"e{first + i}", 1 << 40, b"x" * size) for i, size in enumerate(sizes)]
        self.write(records.publish(EventBatch(encode_batch(rows)), self.now_ms, 1))

    def write(self, draft: Draft) -> None:
        for record in self.log.append([draft]):
            self.state.apply(record)
        self.log.sync()
        self.state.timers.place()

    def save(self) -> None:
        checkpoint = self.state.begin_checkpoint()
        checkpoint.write()
        self.state.end_checkpoint(checkpoint)


async def restart(node: Broker, client: RawClient, how: str = "restart", wait_ms: int = 0) -> None:
    """Restart the node in one of the ways listed in HOW, and reconnect the client."""
    await (node.crash() if how == "crash" else node.stop())
    if how == "views deleted":
        node.views.discard()
    await node.start()
    if wait_ms:
        await node.wait(wait_ms)
    await client.reconnect()


async def restart_and_wait(node: Broker, client: RawClient, how: str) -> None:
    """Restart the node, and give its background tasks a second to run."""
    await restart(node, client, how, wait_ms=1000)


async def change(client: RawClient, message_id: str, due_ms: int | None = None) -> str:
    """Reschedule an event, or cancel it if `due_ms` is None; return the outcome."""
    reply = await client.call(m.Change, "t", 0, message_id.encode(), due_ms)
    assert isinstance(reply, m.Changed)
    return reply.outcome


def segments(node: Broker, partition: int = 0) -> int:
    return len(open_log(node.disk, PartitionId("t", 1, partition)).segments())


def first_offset(node: Broker) -> int:
    return open_log(node.disk).segments()[0].start.offset


def carries(node: Broker) -> list[Record]:
    return [record for record in open_log(node.disk).scan() if record.kind == Kind.CARRY]


async def days(node: Broker, client: RawClient, count: int, *, per_day: int = 4) -> None:
    """Simulate `count` days of traffic: 2 KB events that are due immediately."""
    for _ in range(count):
        for n in range(per_day):
            await client.publish(event(f"day {node.now_ms} {n}", None, b"x" * 2000))
        await node.advance(DAY_MS - 1000)
        await node.wait(1000)  # lets background tasks run
        await client.reconnect()


async def all_of(client: RawClient, group: str = "all") -> list[Delivery]:
    """Receive, ack and return all events that are deliverable now."""
    await client.subscribe(group)
    found: list[Delivery] = []
    while got := await client.drain(100):
        await client.ack(*got)
        found += got
    return found


def columns(rows: list[tuple[int, int]]) -> Due:
    table = np.array(rows, dtype=np.int64).reshape(-1, 2)
    return Due(table[:, 0].copy(), table[:, 1].copy())


def rows_of(due: Due) -> list[tuple[int, int]]:
    return list(zip(due.due_ms.tolist(), due.offsets.tolist(), strict=True))


def saved_ids(node, *ids: str) -> list[str]:
    """Return those of `ids` that the last checkpoint of the node's first partition retains."""
    store = node.views.store.namespaced(FIRST.log_id)
    pending = PendingSet.from_bytes(store.get(b"timer:pending"))
    index = DedupIndex(store, lambda: pending)
    index.load(0)
    return [name for name in ids if index.last(name.encode()) is not None]


async def fill_up(client: RawClient) -> None:
    """Publish future events until the disk is full."""
    try:
        for i in range(1000):
            await client.publish(event(f"fill{i}", START_MS + 3_600_000, b"x" * 20 * KB))
    except Overloaded as error:
        assert "no disk space" in str(error)  # noqa: PT017 - any iteration may raise
        assert i
    else:
        pytest.fail("the disk never filled up")


def state(node):
    return node.node.mode.partition_manager.open_partitions()[0]._state


async def reopen(node, how):
    await (node.crash() if how == "crash" else node.stop())
    if how == "views deleted":
        node.views.discard()
    await node.start()
