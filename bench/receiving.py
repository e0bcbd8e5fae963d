"""Client workloads that read events. Acks run in the background, bounded by the credits."""

import time
from array import array
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Final

import anyio

from bench.errors import BenchError
from bench.load import now_ms
from bench.stopwatch import Counted, Spent, Stopwatch
from chronosdb.client import Client, DeliveryBatch, connect

#: The limit on unacked deliveries, and the consumer's batch size.
CREDITS: Final = 20_000
BATCH_EVENTS: Final = 1000

#: The figures that count broken guarantees.
VIOLATIONS: Final = ("missing", "twice", "early")


@dataclass(frozen=True, slots=True)
class Receipts:
    """Delivery timings: columns with one entry per event, in order of receipt."""

    received_ns: array[int] = field(default_factory=lambda: array("q"))
    due_ms: array[int] = field(default_factory=lambda: array("q"))
    offsets: array[int] = field(default_factory=lambda: array("q"))

    def note(self, received_ns: int, batch: DeliveryBatch) -> None:
        """Record a received batch."""
        for event in batch:
            self.received_ns.append(received_ns)
            self.due_ms.append(event.schedule_ts)
            self.offsets.append(event.offset)

    def late_ms(self) -> list[float]:
        """Return each event's time from due to received, on this machine's clock."""
        return [
            (received_ns - due_ms * 1_000_000) / 1e6
            for received_ns, due_ms in zip(self.received_ns, self.due_ms, strict=True)
        ]

    def violations(self, expected: int) -> dict[str, float]:
        """Count the events that did not arrive, arrived twice, or arrived early.

        Raises:
            BenchError: nothing arrived, so there are no figures.
        """
        if not self.offsets:
            raise BenchError(f"none of {expected} events arrived")
        distinct = len(set(self.offsets))
        return {
            "missing": expected - distinct,
            "twice": len(self.offsets) - distinct,
            "early": sum(late_ms < 0 for late_ms in self.late_ms()),
        }

    def check(self, expected: int) -> None:
        """Raise BenchError if an event was missing, duplicated or early."""
        found = self.violations(expected)
        if any(found.values()):
            counts = ", ".join(f"{count} {name}" for name, count in found.items())
            raise BenchError(f"of {expected} events: {counts}")


@asynccontextmanager
async def _batches(
    db: Client, topic: str, start: str = "earliest"
) -> AsyncIterator[AsyncIterator[DeliveryBatch]]:
    """Consume in a new group, and delete it afterwards: later runs may use the same topic."""
    group = f"bench-{time.time_ns()}"
    async with db.consume(topic, group=group, credits=CREDITS, start=start) as events:
        yield events.batches(BATCH_EVENTS)
    await db.delete_group(topic, group)


async def receive(address: str, topic: str, count: int, until_ms: int) -> Receipts:
    """Record the first `count` events of `topic`, or as many as come before `until_ms`."""
    async with connect(address, timeout=60) as db:
        await db.create_topic(topic)
        async with _batches(db, topic) as batches:
            return await _record(batches, count, until_ms, shift_ms=0)


async def receive_from(
    address: str, topic: str, count: int, due_ms: int, wait_ms: int, *, shift_ms: int
) -> Receipts:
    """Record `count` events that fire within `wait_ms` from `due_ms`, on a clock `shift_ms` ahead.

    Raises:
        BenchError: the consumer subscribed after `due_ms`.
    """
    async with connect(address, timeout=60) as db:
        await _until_fired(db, topic, due_ms)  # an interrupted run may have left overdue events
        async with _batches(db, topic, "latest") as batches:
            if now_ms() + shift_ms >= due_ms:
                raise BenchError("the node was ready too late: try again on a quieter machine")
            return await _record(batches, count, due_ms + wait_ms, shift_ms)


async def _record(
    batches: AsyncIterator[DeliveryBatch], count: int, until_ms: int, shift_ms: int
) -> Receipts:
    receipts = Receipts()
    async with anyio.create_task_group() as acks:
        with anyio.move_on_after((until_ms - shift_ms - now_ms()) / 1000):
            async for batch in batches:
                receipts.note(time.time_ns() + shift_ms * 1_000_000, batch)
                acks.start_soon(batch.ack)
                if len(receipts.offsets) >= count:
                    break
    return receipts


async def drain(address: str, topic: str, count: int, seconds: float = inf) -> Counted:
    """Consume `count` fired events for at most `seconds`; timed until the last ack."""
    seen = 0
    async with connect(address, timeout=60) as db:
        watch = Stopwatch()
        async with _batches(db, topic) as batches:
            async with anyio.create_task_group() as acks:
                with anyio.move_on_after(seconds):
                    async for batch in batches:
                        _read(batch)
                        acks.start_soon(batch.ack)
                        seen += len(batch)
                        if seen >= count:
                            break
            return watch.counted(seen)


def _read(batch: DeliveryBatch) -> None:
    """Read each event's id and payload, as a handler would."""
    for event in batch:
        assert event.message_id, "an id is never empty"
        assert event.payload, "a payload is never empty here"


async def replay(address: str, topic: str, order: str, count: int, seconds: float) -> Counted:
    """Replay a topic for at most `seconds`; measured from the request to the last event.

    Raises:
        BenchError: the replay ended with fewer than `count` events.
    """
    async with connect(address, timeout=60) as db:
        watch = Stopwatch()
        seen = 0
        with anyio.move_on_after(seconds):
            async for event in db.replay(topic, by=order):
                assert event.payload, "a payload is never empty here"
                seen += 1
            if seen < count:
                raise BenchError(f"a replay by {order} gave {seen} of {count} events")
        return watch.counted(seen)


async def list_pending(address: str, topic: str, count: int) -> Spent:
    """Read the first `count` pending events by due time, as `chronos pending list --limit` does.

    Raises:
        BenchError: fewer are pending.
    """
    async with connect(address, timeout=60) as db, aclosing(db.pending(topic)) as events:
        watch = Stopwatch()
        for seen in range(count):
            if await anext(events, None) is None:
                raise BenchError(f"only {seen} of {count} pending events were listed")
        return watch.spent()


async def until_fired(address: str, topic: str, end_ms: int) -> None:
    """Wait until no event that is due before `end_ms` is pending."""
    async with connect(address, timeout=60) as db:
        await _until_fired(db, topic, end_ms)


async def _until_fired(db: Client, topic: str, end_ms: int) -> None:
    while await db.count_pending(topic, end=end_ms):  # noqa: ASYNC110 - there is no notification
        await anyio.sleep(0.2)


async def until_state(address: str, topic: str, message_ids: list[str], state: str) -> None:
    """Wait until all given events are in `state`; raise BenchError if one does not exist."""
    async with connect(address, timeout=60) as db:
        for message_id in message_ids:
            # Poll, because the node sends no notification of state changes.
            while await _state(db, topic, message_id) != state:  # noqa: ASYNC110
                await anyio.sleep(0.01)


async def _state(db: Client, topic: str, message_id: str) -> str:
    event = await db.get(topic, message_id)
    if event is None:
        raise BenchError(f"{message_id} was acked but is not stored")
    return event.state
