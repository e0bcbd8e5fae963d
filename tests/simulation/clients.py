"""Simulated clients: publishers, consumers, and a clerk that queries and changes events."""

import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import count, cycle
from typing import Final, final

import trio

from chronosdb.client import Conflict, Event
from chronosdb.testing.random_source import Random
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.proof.recorded_subscription import RecordedBatch, RecordedDelivery
from tests.simulation.world import TOPIC, World

_DAY_MS: Final = 86_400_000
#: Larger batches are acked, nacked or dropped as a whole.
_ONE_BY_ONE: Final = 8


class Actor:
    """A simulated client on its own host, which can disappear and return."""

    #: Whether the run must wait for this client to finish after the faults end.
    has_to_finish = False

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = world.rng(name)
        self._activity = trio.CancelScope()
        self._absence_s = 0.0

    async def live(self) -> None:
        """Run `work` to completion, restarting it after each disappearance."""
        while True:
            with trio.CancelScope() as self._activity:
                await self.work()
                return
            await trio.sleep(self._absence_s)
            self.world.network.power_back(self.name)

    def vanish(self, absence_s: float) -> None:
        """Power off the client's host for `absence_s`, without closing its connections."""
        self._absence_s = absence_s
        self.world.network.power_lost(self.name)
        self._activity.cancel()

    async def work(self) -> None:
        """Run this client's workload."""
        raise NotImplementedError

    async def pause(self, average_s: float) -> bool:
        """Sleep for a random time. Return whether the fault phase is still running."""
        with trio.move_on_after(min(self.random.expovariate(1 / average_s), 10 * average_s)):
            await self.world.calm.wait()
        return not self.world.calm.is_set()

    def one_of(self, *choices: float) -> float:
        return self.random.choice(choices)


@final
class EventPool:
    """The published events, from which other operations pick their targets."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def any(self, random: Random) -> Event | None:
        """Return a random one of the last 200 events, or None if there are none."""
        return random.choice(self.events[-200:]) if self.events else None


@final
class Publisher(Actor):
    """A client that publishes events and retries unacknowledged ones with the same ids."""

    has_to_finish = True

    def __init__(self, world: World, name: str, shelf: EventPool) -> None:
        super().__init__(world, name)
        self._event_pool = shelf
        self._numbers = count()
        self._unanswered: list[list[Event]] = []
        self._haste = world.rng(f"{name} in haste")

    async def work(self) -> None:
        timeout_s = self.one_of(1.5, 10)
        async with self.world.connected(self.name, timeout_s) as db:
            while await self.pause(self.world.swarm.pause_s):
                await self._publish(db, self._next())
        async with self.world.connected(self.name) as db:
            while self._unanswered:
                await self._publish(db, self._unanswered.pop())

    def _next(self) -> list[Event]:
        choice = self.random.random()
        if self._unanswered and choice < 0.3:
            return self._unanswered.pop(self.random.randrange(len(self._unanswered)))
        batch = [self._event() for _ in range(self.random.randint(1, self.world.swarm.batch_max))]
        known = self._event_pool.any(self.random)
        if known is not None and choice > 0.85:
            batch.insert(self.random.randint(0, len(batch)), known)
        self._event_pool.events += batch
        return batch

    def _event(self) -> Event:
        r = self.random
        now_ms = self.world.now_ms
        ahead_ms = r.choice((-1000, 0, 1, 50, *[r.randint(0, self.world.swarm.horizon_ms)] * 4))
        due_ms = None if r.random() < 0.1 else self.world.soon(ahead_ms)
        if r.random() < self.world.swarm.distant:
            due_ms = now_ms + r.randint(1, 400) * _DAY_MS
        return Event(
            payload=r.randbytes(r.randint(0, self.world.swarm.payload_max)),
            schedule_ts=due_ms,
            message_id=f"{self.name}.{next(self._numbers)}",
            key=r.choice((None, None, b"k1", b"k2")),
            meta={"n": r.randint(0, 9)} if r.random() < 0.2 else {},
            expires_ts=self._expiry(due_ms),
        )

    def _expiry(self, due_ms: int | None) -> int | None:
        # Events without a due time never expire, because a retry after expiry would be rejected.
        if due_ms is None or self.random.random() >= self.world.swarm.expiring:
            return None
        return max(due_ms, self.world.now_ms) + self.random.choice((1, 300, 5_000, 60_000))

    async def _publish(self, db: Recorded, events: list[Event]) -> None:
        try:
            if self.random.random() < 0.02:
                await self._contradict(db, events[0])
            # Publishes after healing must have a definite outcome, because they prove recovery.
            hasty = not self.world.calm.is_set() and self._haste.random() < self.world.swarm.hasty
            await db.publish_many(TOPIC, events, acks="leader" if hasty else None)
        except Conflict:
            return  # No event of the batch was stored.
        except ChronosError as error:
            # "internal" means that the node's disk failed and the node is about to exit.
            if not error.retryable and error.code != "internal":
                raise
            self._unanswered.append(events)
            await trio.sleep(0.1)
        except trio.Cancelled:
            self._unanswered.append(events)
            raise

    async def _contradict(self, db: Recorded, event: Event) -> None:
        """Publish the same id with different content, so that one publish must conflict."""
        other = Event(
            payload=event.payload + b"!",
            schedule_ts=event.schedule_ts,
            message_id=event.message_id,
            key=event.key,
        )
        with suppress(ChronosError):
            await db.publish_many(TOPIC, [other])


@final
class Member(Actor):
    """A consumer that repeatedly joins a group, each time under a new name."""

    def __init__(self, world: World, name: str, group: str, mode: str) -> None:
        super().__init__(world, name)
        self._group = group
        self._mode = mode
        self._lives = count()
        #: The share of events that kill any member of this group.
        self._poisoned = world.rng(f"poison of {group}").choice((0.0, 0.0, 0.02))
        #: Deliveries of this subscription that were neither acked nor nacked.
        self._left_alone = 0
        self._jobs = world.rng(f"jobs of {name}")

    async def work(self) -> None:
        while True:
            async with self.world.connected(self.name, self.one_of(2, 10)) as db:
                with suppress(ChronosError):
                    await self._stay(db)
            await trio.sleep(0.1)

    async def _stay(self, db: Recorded) -> None:
        async with db.consume(
            TOPIC,
            group=self._group,
            mode=self._mode,
            credits=self.world.swarm.credits,
            member=f"{self.name}.{next(self._lives)}",
        ) as events:
            until_s = trio.current_time() + self.one_of(3, 20, 1000)
            self._left_alone = 0
            async for batch in events.batches(int(self.one_of(1, 4, 500))):
                await self._die_of_poison(batch)
                if is_job := self._jobs.random() < self.world.swarm.long_jobs:
                    batch.begin_job()  # First, because the pause may outlast an unrenewed lease.
                if self.world.swarm.controls and await self.pause(0.1):
                    await self._prove_leases(batch)
                if is_job:
                    await self._run_job(batch)
                else:
                    await self._handle(batch)
                if self.world.swarm.withdrawals:
                    await self.pause(0.3)
                bored = trio.current_time() > until_s and not self.world.calm.is_set()
                # A member that has used up its credits receives nothing until it rejoins.
                if bored or self._left_alone >= self.world.swarm.credits:
                    return

    async def _die_of_poison(self, batch: RecordedBatch) -> None:
        """End this member's process if the batch has a poisoned event and the faults are on."""
        share = 0.0 if self.world.calm.is_set() else self._poisoned
        for event in (one.event for one in batch):
            if zlib.crc32(event.message_id.encode()) < share * 2**32:
                place = {"partition": event.partition, "offset": event.offset}
                self.world.recorder.saw(
                    "killed", {"topic": TOPIC, "group": self._group, **place}, self.name
                )
                self.vanish(0.05)
                await trio.sleep_forever()

    async def _run_job(self, batch: RecordedBatch) -> None:
        """Work on a batch for long enough to meet a failover, and then settle it."""
        await self.pause(3)
        with suppress(ChronosError):
            fails = self._jobs.random() < self.world.swarm.nacked and not self.world.calm.is_set()
            await (batch.nack() if fails else batch.ack())

    async def _prove_leases(self, batch: RecordedBatch) -> None:
        """Record the events that this member still holds, which an extension proves."""
        seen = {"topic": TOPIC, "group": self._group, "until_ms": self.world.now_ms}
        for one in batch[:_ONE_BY_ONE]:
            with suppress(ChronosError):
                await one.extend(1.0)
                sent_ms = one.event.schedule_ts + one.event.lateness_ms
                own = {"sent_ms": sent_ms, "key": (one.event.key or b"").hex()}
                self.world.recorder.saw("held", seen | own, self.name)

    async def _handle(self, batch: RecordedBatch) -> None:
        swarm = self.world.swarm
        trouble = not self.world.calm.is_set() and (swarm.nacked or swarm.dropped)
        parts = list(batch) if trouble and len(batch) <= _ONE_BY_ONE else [batch]
        for part in parts:
            with suppress(ChronosError):
                await self._decide(part, self.random.random() if trouble else 1.0)

    async def _decide(self, part: RecordedBatch | RecordedDelivery, choice: float) -> None:
        swarm = self.world.swarm
        if choice < swarm.nacked:
            await part.nack(self.random.choice((None, 0.0, 0.5)))
        elif choice >= swarm.nacked + swarm.dropped:
            await part.ack()
        elif isinstance(part, RecordedDelivery):
            self._left_alone += 1
            if self.random.random() < 0.5:
                await part.extend(1.0)
        else:
            self._left_alone += len(part)


@final
class Clerk(Actor):
    """A client that cancels, reschedules, queries and replays events, and resets groups."""

    def __init__(self, world: World, name: str, shelf: EventPool) -> None:
        super().__init__(world, name)
        self._from_followers = cycle((True, True, False))
        self._event_pool = shelf

    async def work(self) -> None:
        async with self.world.connected(self.name) as db:
            while await self.pause(0.8):
                with suppress(ChronosError):
                    await self._do_something(db)

    async def _do_something(self, db: Recorded) -> None:
        event = self._event_pool.any(self.random)
        if event is None:
            return
        soon_ms = self.world.soon(self.random.randint(0, self.world.swarm.horizon_ms))
        topic = TOPIC
        message_id = event.message_id or ""
        key = event.key
        group = self.random.choice(self.world.swarm.groups)[0]
        actions: list[tuple[float, Callable[[], Awaitable[object]]]] = [
            (6, lambda: db.cancel(topic, message_id, key=key)),
            (4, lambda: db.reschedule(topic, message_id, at=soon_ms, key=key)),
            (1, lambda: db.reschedule(topic, message_id, key=key)),
            (4, lambda: db.get(topic, message_id, key=key)),
            (2, lambda: db.count_pending(topic)),
            (2, lambda: db.pending(topic, end=soon_ms)),
            (1, lambda: db.cancel_where(topic, start=soon_ms, end=soon_ms + 20)),
            (3, lambda: db.group(topic, group)),
            (10 if self.world.is_cluster else 2, lambda: self._replay(db)),
            (1, lambda: db.redrive(topic)),
            (0.5, lambda: db.reset_group(topic, group, to=self._place(), force=True)),
        ]
        weights = [weight for weight, _ in actions]
        [(_, action)] = self.random.choices(actions, weights)
        await action()

    def _place(self) -> str | int:
        return self.random.choice(("earliest", "latest", self.world.now_ms - 3000))

    async def _replay(self, db: Recorded) -> None:
        by = self.random.choice(("offset", "published", "fired", "scheduled"))
        replay = db.replay(TOPIC, by=by, from_followers=next(self._from_followers))
        left_after = self.random.choice((1, 30, 1_000_000))
        seen: AsyncIterator[object] = aiter(replay)
        with suppress(StopAsyncIteration):
            for _ in range(left_after):
                await anext(seen)
        await replay.aclose()


@final
class Withdrawer(Actor):
    """A client that withdraws the events which came due last, and reads their stories."""

    def __init__(self, world: World, name: str, shelf: EventPool) -> None:
        super().__init__(world, name)
        self._event_pool = shelf

    async def work(self) -> None:
        async with self.world.connected(self.name, 2) as db:
            while await self.pause(0.3):
                with suppress(ChronosError):
                    await self._withdraw(db)

    async def _withdraw(self, db: Recorded) -> None:
        now_ms = self.world.now_ms
        choice = self.random.random()
        due = [one for one in self._event_pool.events[-200:] if (one.schedule_ts or 0) <= now_ms]
        group = self.random.choice(self.world.swarm.groups)[0]
        if choice < 0.1:
            await db.withdraw_where(TOPIC, start=now_ms - 300, end=now_ms)
        elif choice < 0.2:
            async for _ in db.client.group_events(TOPIC, group):
                pass
            await db.client.retry_now(TOPIC, group)
        elif due:
            event = self.random.choice(due[-8:])
            await db.withdraw(TOPIC, event.message_id or "", key=event.key)
            await db.client.story(TOPIC, event.message_id or "", key=event.key)
