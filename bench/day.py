"""The work of a production day: single publishes, consumed and acked meanwhile.

Events have random ids and are due in 1 to 3 s, so nearly every write group holds one event.
"""

import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass
from itertools import count as numbers
from itertools import islice
from math import inf
from operator import sub
from pathlib import Path
from typing import Final, Protocol, TypeAlias

import anyio

from bench.ahead import DELIVERY_TIMEOUT_MS
from bench.case import Figures
from bench.lab import GRACE_S, WORK_S_MAX, Lab
from bench.load import now_ms, scatter
from bench.node_process import addresses
from bench.peers.item import HEAD, Item, item
from bench.publishing import Singles, paced
from bench.quantiles import spread
from bench.receiving import Receipts
from chronosdb.client import ChronosError, Client, connect

#: The time for the clients to start and subscribe, and then for the load to become steady.
START_MS: Final = 3000
_WARM_MS: Final = 4000
_DELAYS_MS: Final = range(1000, 3000)
_CREDITS: Final = 2000
_LAST: Final = scatter(2**40)


class Queue(Protocol):
    """A system's client. It is pickled to the client processes."""

    def publisher(self) -> AbstractAsyncContextManager[Callable[[Item], Awaitable[None]]]:
        """Connect, and yield a function that durably stores one event."""

    async def consume(self, received: Callable[[bytes], None]) -> None:
        """Pass each due event's payload to `received` and ack it, until cancelled."""


#: Starts some nodes, and yields their client and a gauge of each one's CPU seconds.
Serving: TypeAlias = Callable[
    [Lab, int], AbstractContextManager[tuple[Queue, Callable[[], list[float]]]]
]


class TooSlow(Exception):
    """A run was given up, because a p99 could no longer stay within the bound."""


@dataclass
class Bound:
    """A bound on the p99 of a run. Each client process counts the misses in its own copy."""

    ms: float
    #: Earlier misses are part of the warm-up.
    since_ms: int
    misses_left: int
    #: A file that tells the other processes that the bound is broken.
    mark: Path

    def note(self, began_ms: float) -> None:
        """Count a wait that ends now."""
        if self.since_ms <= began_ms < time.time() * 1000 - self.ms:
            self.misses_left -= 1
            if self.misses_left == -1:
                self.mark.touch()

    def until_broken(self, turns_ns: Iterator[int]) -> Iterator[int]:
        """Yield the turns until a client has missed the bound too often."""
        while not self.mark.exists() and (some := list(islice(turns_ns, 256))):
            yield from some


def measure(
    serving: Serving, nodes: int, rate: int, seconds: float, lab: Lab, *, bound_ms: float = inf
) -> Figures:
    """Run new servers at `rate` events a second. Raise TooSlow as soon as `bound_ms` is missed."""
    events = int(rate * (seconds + _WARM_MS / 1000)) + 1
    with serving(lab, nodes) as (queue, cpu_s), lab.home() as home:
        start_ms = now_ms() + START_MS
        warm_ms = start_ms + _WARM_MS
        end_ms = warm_ms + int(seconds * 1000)
        bound = Bound(bound_ms, warm_ms, events // 100, home / "broken")
        until_ms = end_ms + _DELAYS_MS.stop + DELIVERY_TIMEOUT_MS
        consumer = lab.start(receive, queue, events, until_ms, bound)
        producer = lab.start(publish, queue, events, start_ms, rate, bound)
        wait([producer], (warm_ms - now_ms()) / 1000)
        before_s = cpu_s()
        wait([producer], (end_ms - now_ms()) / 1000)
        used_s = list(map(sub, cpu_s(), before_s))
        singles, failed = producer.result(WORK_S_MAX + GRACE_S)
        receipts = consumer.result(WORK_S_MAX + GRACE_S)
    if len(singles.scheduled_ns) < events:
        raise TooSlow
    violations = receipts.violations(events)
    acks = spread(_since(singles.ack_ms(), singles.scheduled_ns, warm_ms * 1_000_000))
    late = spread(_since(receipts.late_ms(), receipts.due_ms, warm_ms) or receipts.late_ms())
    return {
        "publish p50 ms": acks["p50 ms"],
        "publish p99 ms": acks["p99 ms"],
        "late p50 ms": late["p50 ms"],
        "late p99 ms": late["p99 ms"],
        "published/s": singles.per_second(),
        "server CPU %": sum(used_s) / seconds * 100,
        "busiest CPU µs/event": max(used_s) / (seconds * rate) * 1e6,
        **violations,
        "failed": failed,
    }


def _since(values: Sequence[float], times: Sequence[int], start: int) -> list[float]:
    return [value for value, at in zip(values, times, strict=True) if at >= start]


def new_items() -> Iterator[Item]:
    """Yield events without end, each due soon after it was taken."""
    return (item(scatter(number), now_ms() + random.choice(_DELAYS_MS)) for number in numbers())


def last_item() -> Item:
    """Return the event at which `receive` ends, however many are missing."""
    return item(_LAST, now_ms())


async def publish(
    queue: Queue, events: int, start_ms: int, rate: int, bound: Bound
) -> tuple[Singles, int]:
    """Publish on schedule, however slow the acks are; return the timings and how many failed.

    Give up once `bound` is broken.
    """
    singles = Singles()
    items = new_items()
    failed = 0
    turns_ns = (start_ms * 1_000_000 + turn * 10**9 // rate for turn in range(events))
    async with queue.publisher() as store:

        async def publish_one() -> None:
            nonlocal failed
            sent_ms = time.time() * 1000
            try:
                await store(next(items))
            except ChronosError:
                failed += 1
            bound.note(sent_ms)

        # Enough callers that none waits for its turn until an ack takes a second.
        await paced(publish_one, bound.until_broken(turns_ns), rate, singles)
        if len(singles.scheduled_ns) < events:
            await store(last_item())
    return singles, failed


async def receive(queue: Queue, events: int, until_ms: int, bound: Bound | None = None) -> Receipts:
    """Record deliveries until all `events` have arrived, or until `until_ms`."""
    receipts = Receipts()
    seen = set[int]()

    def received(payload: bytes) -> None:
        receipts.received_ns.append(time.time_ns())
        number, due_ms = HEAD.unpack_from(payload)
        receipts.due_ms.append(due_ms)
        receipts.offsets.append(number)
        seen.add(number)
        if bound is not None:
            bound.note(due_ms)
        if len(seen) == events or number == _LAST:
            scope.cancel()

    with anyio.move_on_after((until_ms - now_ms()) / 1000) as scope:
        await queue.consume(received)
    return receipts


@dataclass(frozen=True)
class _ChronosQueue:
    servers: str
    topics: Sequence[str]

    async def create(self, partitions: int) -> None:
        async with connect(self.servers, timeout=60) as db:
            for topic in self.topics:
                await db.create_topic(topic, partitions)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Callable[[Item], Awaitable[None]]]:
        async def store(one: Item) -> None:
            topic = random.choice(self.topics)
            name = f"{one.number:016x}"
            await db.publish(topic, one.payload, message_id=name, at=one.due_ms)

        async with connect(self.servers) as db:
            yield store

    async def consume(self, received: Callable[[bytes], None]) -> None:
        async def one(db: Client, topic: str) -> None:
            async with db.consume(topic, group="g", mode="shared", credits=_CREDITS) as events:
                async for event in events:
                    received(event.payload)
                    event.ack_nowait()

        async with connect(self.servers, timeout=60) as db, anyio.create_task_group() as tasks:
            for topic in self.topics:
                tasks.start_soon(one, db, topic)


@contextmanager
def serving(
    topics: int, partitions: int, options: Sequence[str], lab: Lab, nodes: int, *, workers: int = 1
) -> Iterator[tuple[Queue, Callable[[], list[float]]]]:
    """Start ChronosDB; see `Serving`."""
    with ExitStack() as stack:
        if nodes == 1:
            started = [stack.enter_context(lab.node(*options))]
        else:
            started = stack.enter_context(lab.cluster(nodes, *options, workers=workers))
        queue = _ChronosQueue(addresses(started), [f"t{number}" for number in range(topics)])
        lab.run(queue.create, partitions)
        yield queue, lambda: [used_s for node in started for used_s in node.cpu_s_by_process()]
