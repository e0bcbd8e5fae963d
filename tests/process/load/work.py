"""The load's clients that publish, change and replay events."""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from random import Random
from typing import Final

import msgspec
import trio

from chronosdb.client import ChronosError, Conflict, Event
from tests.process.harness import now_ms
from tests.process.load.world import PARTITIONS, TOPIC, World
from tests.proof.recorded import Recorded

#: The shared group nacks payloads with this prefix until they are dead-lettered.
POISON: Final = b"poison"
#: A cap on poison events. Each takes five attempts and makes its batch settle individually.
_POISON_PER_S: Final = 0.5
_POISON_MAX: Final = 0.0005
#: The longest delay that a publisher makes up for.
_MADE_UP_S: Final = 5.0
#: A delay that keeps an event pending past the end of any run.
FAR_MS: Final = 86_400_000
#: Limits on a replay's range, because every replayed event is recorded and checked.
REPLAY_MS: Final = 8_000
REPLAY_OFFSETS: Final = 5_000
_ORDERS: Final = ("offset", "published", "fired", "scheduled")


async def steps(
    world: World, step: Callable[[Recorded], Awaitable[None]], name: str, timeout_s: float = 30.0
) -> None:
    """Repeat `step` until the load ends, counting client errors instead of raising them."""
    while not world.finishing.is_set():
        # Connecting can also fail, given a short timeout and many clients reconnecting.
        with counted(world):
            async with world.client(name, timeout_s) as db:
                while not world.finishing.is_set():
                    with counted(world):
                        await step(db)


@contextmanager
def counted(world: World) -> Iterator[None]:
    """Count a client error instead of raising it."""
    try:
        yield
    except ChronosError as error:
        world.counts[f"{error.code} errors"] += 1


class Publisher:
    """A client that publishes unique events and retries most unacknowledged batches.

    After an outage it publishes faster until it has caught up with its target rate.
    """

    def __init__(self, world: World, name: str, events_per_s: float, batch_max: int) -> None:
        self.name = name
        #: The number of acknowledged batches.
        self.acked = 0
        self._world = world
        self._rate = events_per_s
        self._batch_max = batch_max
        self._poison = min(_POISON_MAX, _POISON_PER_S / events_per_s)
        #: When the next batch is due.
        self._next_s = -math.inf
        self._rng = world.rng(name)
        self._serial = count()
        #: The unacknowledged batch to retry.
        self._again: list[Event] = []

    async def step(self, db: Recorded) -> None:
        """Publish one batch, then sleep to maintain the target rate."""
        rng = self._rng
        self._next_s = max(self._next_s, trio.current_time() - _MADE_UP_S)
        batch = self._again or [self._event() for _ in range(rng.randint(1, self._batch_max))]
        self._again = []
        self._world.pool.extend(batch)
        try:
            await db.publish_many(TOPIC, batch)
        except ChronosError:
            if rng.random() < 0.7:
                self._again = batch
            raise
        self.acked += 1
        self._world.counts["published"] += len(batch)
        self._next_s += len(batch) / self._rate
        await trio.sleep_until(self._next_s)

    def _event(self) -> Event:
        rng = self._rng
        number = next(self._serial)
        due_ms = due_time(rng, self._world.horizon_ms)
        poison = POISON if rng.random() < self._poison else b""
        return Event(
            payload=poison + rng.randbytes(rng.randint(0, 160)),
            message_id=f"{self.name}-{number}",
            key=b"k%d" % rng.randrange(50) if rng.random() < 0.3 else None,
            meta={"number": number} if rng.random() < 0.1 else {},
            schedule_ts=due_ms,
            relative=due_ms is None or rng.random() < 0.1,
            expires_ts=expiry(rng, due_ms),
        )


def due_time(rng: Random, horizon_ms: int) -> int | None:
    """Choose a due time: now (None), past, soon, within the horizon, or after the run."""
    kind = rng.random()
    if kind < 0.1:
        return None
    if kind < 0.2:
        return now_ms() - rng.randint(0, 10_000)
    if kind < 0.85:
        return now_ms() + rng.randint(0, 3000)
    if kind < 0.99:
        return now_ms() + rng.randint(3000, horizon_ms)
    return now_ms() + FAR_MS + rng.randint(0, FAR_MS)


def expiry(rng: Random, due_ms: int | None) -> int | None:
    """Give 5% of events an expiry time a few seconds after their due time.

    Events without a due time get none. They might arrive already expired, and then every retry of
    their batch would be rejected.
    """
    if due_ms is None or rng.random() >= 0.05:
        return None
    return max(due_ms, now_ms()) + rng.randint(1, 6000)


class Repeater:
    """A client that republishes recent events, sometimes with different content."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("repeater")

    async def step(self, db: Recorded) -> None:
        """Publish a few duplicates or one conflicting event."""
        rng = self._rng
        pool = self._world.pool
        await trio.sleep(rng.uniform(0, 0.4))
        if not pool:
            return
        if rng.random() < 0.1:
            other = msgspec.structs.replace(rng.choice(pool), payload=b"other content")
            try:
                await db.publish_many(TOPIC, [other])
            except Conflict:
                self._world.counts["conflicts"] += 1
        else:
            events = {one.message_id: one for one in rng.choices(pool, k=rng.randint(1, 30))}
            await db.publish_many(TOPIC, list(events.values()))
            self._world.counts["repeated"] += len(events)


class Changer:
    """A client that cancels, reschedules, looks up and counts events."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("changer")

    async def step(self, db: Recorded) -> None:
        """Perform one random change or query."""
        rng = self._rng
        pool = self._world.pool
        await trio.sleep(rng.uniform(0, 0.1))
        if not pool:
            return
        event = rng.choice(pool)
        assert event.message_id is not None
        # Without the key, the client queries every partition.
        key = event.key if rng.random() < 0.8 else None
        kind = rng.random()
        if kind < 0.35:
            await db.cancel(TOPIC, event.message_id, key=key)
        elif kind < 0.7:
            at = None if rng.random() < 0.3 else now_ms() + rng.randint(-1000, 5000)
            await db.reschedule(TOPIC, event.message_id, at=at, key=key)
        elif kind < 0.78:
            await db.group(TOPIC, rng.choice(self._world.groups))
        elif kind < 0.88:
            await db.get(TOPIC, event.message_id, key=key)
        elif kind < 0.95:
            await db.count_pending(TOPIC)
        else:
            start = now_ms() + rng.randint(0, 3000)
            await db.pending(TOPIC, start=start, end=start + rng.randint(1, 1000))
        self._world.counts["changes"] += 1


class Replayer:
    """A client that replays recent events in every order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("replayer")

    async def step(self, db: Recorded) -> None:
        """Run one replay, sometimes interrupting it and resuming on another client."""
        rng = self._rng
        await trio.sleep(rng.uniform(0.5, 3))
        by = rng.choice(_ORDERS)
        partition = rng.choice([None, *range(PARTITIONS)])
        start, end = await self._range(db, by)
        replay = db.replay(TOPIC, by=by, start=start, end=end, partition=partition)
        leave_after = rng.randint(1, 2000) if rng.random() < 0.3 else None
        seen = 0
        try:
            async for _ in replay:
                seen += 1
                if seen == leave_after:
                    break
        finally:
            with trio.CancelScope(shield=True):
                await replay.aclose()
        if seen == leave_after:
            async with self._world.client("replayer again") as other:
                seen += sum([1 async for _ in replay.resumed(other)])
        self._world.counts["replays"] += 1
        self._world.counts["replayed"] += seen

    async def _range(self, db: Recorded, by: str) -> tuple[int | None, int | None]:
        rng = self._rng
        if by == "offset":
            newest = max((await self._newest(db)) - rng.randint(0, REPLAY_OFFSETS), 0)
            return newest, None if rng.random() < 0.5 else newest + REPLAY_OFFSETS
        start = now_ms() - rng.randint(0, REPLAY_MS)
        return start, None if rng.random() < 0.5 else start + rng.randint(0, REPLAY_MS)

    async def _newest(self, db: Recorded) -> int:
        """Estimate the end of the log from the offset of a recent event."""
        event = self._newest_event()
        found = event and await db.get(TOPIC, event.message_id or "", key=event.key)
        return found.offset if found else 0

    def _newest_event(self) -> Event | None:
        pool: Sequence[Event] = self._world.pool
        return pool[-1] if pool else None


class DeadLetterClient:
    """A client that redrives or purges dead letters."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("dead letters")

    async def step(self, db: Recorded) -> None:
        """Redrive or purge all current dead letters."""
        await trio.sleep(self._rng.uniform(2, 8))
        if f"{TOPIC}.dlq" not in {topic.name for topic in await db.client.topics()}:
            return
        if self._rng.random() < 0.7:
            self._world.counts["redriven"] += await db.redrive(TOPIC)
        else:
            self._world.counts["purged"] += await db.purge(TOPIC)
