"""Run the hot paths against an in-process node and count their instructions."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import trio
from trio.testing import MockClock

from chronosdb.client import Client, Event
from chronosdb.wire import messages as m
from chronosdb.wire.frames import frame
from chronosdb.wire.single import encode_single
from tests.costs.budget import entrances, life
from tests.costs.budget.counting import Instructions
from tests.support.in_process import Broker, broker
from tests.support.raw_client import event as raw_event

_PAYLOAD: Final = b"x" * 256
_HOUR_MS: Final = 3_600_000
_BATCH: Final = 1000
_CALLERS: Final = 64
#: Uncounted warm-up runs, which open connections and fill caches.
_WARM: Final = 2
_COUNTED: Final = 3

#: Runs a path once and returns the number of events processed.
Path: TypeAlias = Callable[[Broker, Client], Awaitable[int]]


class HotPath(NamedTuple):
    """A measured code path, with an optional uncounted setup step before each run."""

    run: Path
    prepare: Path | None = None


async def _publish_one(node: Broker, db: Client) -> int:
    await db.publish("t", _PAYLOAD, at=node.now_ms + _HOUR_MS)
    return 1


async def _open_journal(node: Broker, db: Client) -> int:
    """Commit often enough during the warm-up for the node to use its journal."""
    return sum([await _publish_one(node, db) for _ in range(10)])


async def _publish_by_many(node: Broker, db: Client) -> int:
    async with trio.open_nursery() as callers:
        for _ in range(_CALLERS):
            callers.start_soon(partial(db.publish, "t", _PAYLOAD, at=node.now_ms + _HOUR_MS))
    return _CALLERS


async def _publish_apart(node: Broker, db: Client) -> int:
    """Call `publish_many` once per event. Concurrent calls share requests."""
    async with trio.open_nursery() as callers:
        for one in _events(node.now_ms + _HOUR_MS, count=_CALLERS):
            callers.start_soon(db.publish_many, "t", [one])
    return _CALLERS


async def _publish_raw(node: Broker, _: Client) -> int:
    """Send one request per event, as separate clients would, so only the node can batch them."""
    client = await node.connect()
    frames = []
    for _n in range(_CALLERS):
        row = raw_event(node.random.randbytes(8).hex(), node.now_ms + _HOUR_MS, _PAYLOAD)
        request = m.Publish(client.number(), "t", 0, memoryview(encode_single(row)))
        frames.append(frame(m.encode(request)))
    await client.stream.send_all(b"".join(frames))
    await client.reply(request.request)
    return _CALLERS


async def _publish_batch(node: Broker, db: Client) -> int:
    await db.publish_many("t", _events(node.now_ms + _HOUR_MS))
    return _BATCH


async def _publish_scattered(node: Broker, db: Client) -> int:
    """Publish with mixed due times, so that delivery order differs from log order."""
    await db.publish_many("t", _events(node.now_ms + 1000, every=7))
    await node.advance(2000)
    return _BATCH


async def _publish_due(_: Broker, db: Client) -> int:
    await db.publish_many("t", _events(None))
    return _BATCH


async def _consume(_: Broker, db: Client) -> int:
    return await _drain(db, read=False)


async def _consume_reading(_: Broker, db: Client) -> int:
    return await _drain(db, read=True)


#: The hot paths, in the order of the documented table.
PATHS: Final[dict[str, HotPath]] = {
    "publish, one caller": HotPath(_publish_one, _open_journal),
    "publish, 64 callers at once": HotPath(_publish_by_many),
    "publish_many, 1 event, 64 callers at once": HotPath(_publish_apart),
    "64 one-event requests, without the library": HotPath(_publish_raw),
    "publish_many, 1,000 events": HotPath(_publish_batch),
    "deliver and ack, in the log's order": HotPath(_consume, _publish_due),
    "deliver and ack, in another order": HotPath(_consume, _publish_scattered),
    "the same, reading id and payload": HotPath(_consume_reading, _publish_scattered),
}


#: The whole life of one event among 48 partitions, by the number of nodes.
LIVES: Final = {
    "publish, fire, deliver and ack among 48 partitions, one node": 1,
    "the same on three nodes": 3,
}
NAMES: Final = [*PATHS, *LIVES, *entrances.PATHS]


def instructions(name: str) -> dict[str, float]:
    """Return a hot path's instructions per event, by component."""
    clock = MockClock(autojump_threshold=0)
    if name in LIVES:
        counted = Instructions()
        trio.run(life.live, clock, LIVES[name], counted, clock=clock)
        return {part: count / life.EVENTS for part, count in counted.by_part().items()}
    if name in entrances.PATHS:
        counted = Instructions()
        trio.run(entrances.PATHS[name], clock, counted, clock=clock)
        return {part: count / entrances.EVENTS for part, count in counted.by_part().items()}
    return trio.run(_count, clock, PATHS[name], clock=clock)


async def _count(clock: MockClock, path: HotPath) -> dict[str, float]:
    events = 0
    counted = Instructions()
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        for turn in range(_WARM + _COUNTED):
            if path.prepare is not None:
                await path.prepare(node, db)
            if turn < _WARM:
                await path.run(node, db)
                continue
            with counted:
                events += await path.run(node, db)
    return {part: count / events for part, count in counted.by_part().items()}


def _events(due_ms: int | None, every: int = 1, count: int = _BATCH) -> list[Event]:
    return [
        Event(payload=_PAYLOAD, schedule_ts=due_ms and due_ms + i % every) for i in range(count)
    ]


async def _drain(db: Client, *, read: bool) -> int:
    count = 0
    async with db.consume("t", group="g", credits=2 * _BATCH) as events:
        async for batch in events.batches(_BATCH):
            for event in batch if read else ():
                assert event.message_id, "the message id is empty"
                assert event.payload, "the payload is empty"
            count += len(batch)
            await batch.ack()
            if count == _BATCH:
                return count
    raise AssertionError("the subscription ended unexpectedly")
