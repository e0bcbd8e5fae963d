"""Client workloads that publish events."""

import random
import time
from array import array
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from math import inf

import anyio

from bench.errors import BenchError
from bench.lab import WORK_S_MAX
from bench.load import HOUR_MS, Load, message_id, now_ms, payload
from bench.stopwatch import Counted, Spent, Stopwatch
from chronosdb.client import Client, Event, connect


async def publish(address: str, load: Load, seconds: float = inf, **credentials: str) -> Counted:
    """Publish `load` for at most `seconds`; measured from the first send to the last ack."""
    sent = 0

    def batches_until(deadline_s: float) -> Iterator[list[Event]]:
        nonlocal sent
        for events in load.batches():
            if time.monotonic() >= deadline_s:
                return
            sent += len(events)
            yield events

    async with connect(address, timeout=60, **credentials) as db:
        await _make(db, load)
        batches = batches_until(time.monotonic() + seconds)
        watch = Stopwatch()
        async with anyio.create_task_group() as callers:
            for _ in range(load.callers):
                callers.start_soon(_publish_batches, db, load, batches)
        return watch.counted(sent)


async def make_topic(address: str, load: Load) -> Spent:
    """Create a load's topic; measured from the request until all partitions are open."""
    async with connect(address, timeout=WORK_S_MAX) as db:
        watch = Stopwatch()
        await _make(db, load)
        return watch.spent()


async def _make(db: Client, load: Load) -> None:
    await db.create_topic(load.topic, load.partitions, replication=load.replicas, acks=load.acks)
    # Partitions open on first use, so open them before measuring. `end=1` avoids counting existing
    # events.
    await db.count_pending(load.topic, end=1)


async def _publish_batches(db: Client, load: Load, batches: Iterator[list[Event]]) -> None:
    for events in batches:
        if load.batch > 1:
            await db.publish_many(load.topic, events)
        else:
            # Use the single-event API, as an application would.
            (one,) = events
            await db.publish(load.topic, one.payload, message_id=one.message_id, at=one.schedule_ts)


@dataclass(frozen=True, slots=True)
class Singles:
    """Timings of single requests: three columns of epoch ns, with one entry per request."""

    #: The scheduled send time; without a fixed rate, the actual one.
    scheduled_ns: array[int] = field(default_factory=lambda: array("q"))
    sent_ns: array[int] = field(default_factory=lambda: array("q"))
    acked_ns: array[int] = field(default_factory=lambda: array("q"))

    def note(self, scheduled_ns: int, sent_ns: int, acked_ns: int) -> None:
        """Record the timings of one request."""
        self.scheduled_ns.append(scheduled_ns)
        self.sent_ns.append(sent_ns)
        self.acked_ns.append(acked_ns)

    def check(self) -> None:
        """Raise BenchError if the time ran out before any event was published."""
        if not self.acked_ns:
            raise BenchError("the client was ready too late to publish anything: try again")

    def ack_ms(self) -> list[float]:
        """Return the latency from each send to its ack."""
        return _differences_ms(self.sent_ns, self.acked_ns)

    def per_second(self) -> float:
        """Return the mean number of acks per second."""
        return len(self.acked_ns) * 1e9 / (max(self.acked_ns) - min(self.scheduled_ns))


@dataclass(frozen=True, slots=True)
class Pace:
    """The schedule on which single events are published."""

    #: The start in epoch ms, and the duration.
    start_ms: int
    seconds: float
    #: Events per second; None means unthrottled.
    rate: int | None

    def turns_ns(self) -> Iterator[int]:
        """Yield the scheduled send times in epoch ns until the duration has elapsed."""
        start_ns = self.start_ms * 1_000_000
        end_ns = start_ns + int(self.seconds * 1e9)
        free = iter(time.time_ns, None)
        turns_ns = free if self.rate is None else count(start_ns, 1_000_000_000 // self.rate)
        for turn_ns in turns_ns:
            if max(turn_ns, time.time_ns()) >= end_ns:
                return
            yield turn_ns


async def publish_singles(address: str, topic: str, callers: int, pace: Pace) -> Singles:
    """Publish single events from `callers` concurrent tasks that share one connection."""
    singles = Singles()
    async with connect(address) as db:
        if topic not in {known.name for known in await db.topics()}:
            await db.create_topic(topic)
        await anyio.sleep(max(0, pace.start_ms - now_ms()) / 1000)
        numbers = count(time.time_ns())

        async def publish_one() -> None:
            number = next(numbers)
            at = pace.start_ms + int((1 + random.random()) * HOUR_MS)
            await db.publish(topic, payload(number), message_id=message_id(number), at=at)

        await paced(publish_one, pace.turns_ns(), callers, singles)
    singles.check()
    return singles


async def paced(
    request: Callable[[], Awaitable[None]], turns_ns: Iterator[int], callers: int, singles: Singles
) -> None:
    """Make one request at each turn, at most `callers` at a time, and time them in `singles`."""

    async def caller() -> None:
        for scheduled_ns in turns_ns:
            wait_ns = scheduled_ns - time.time_ns()
            if wait_ns > 0:
                await anyio.sleep(wait_ns / 1e9)
            sent_ns = time.time_ns()
            await request()
            singles.note(scheduled_ns, sent_ns, time.time_ns())

    async with anyio.create_task_group() as group:
        for _ in range(callers):
            group.start_soon(caller)


def _differences_ms(from_ns: array[int], to_ns: array[int]) -> list[float]:
    return [(stop - start) / 1e6 for start, stop in zip(from_ns, to_ns, strict=True)]
