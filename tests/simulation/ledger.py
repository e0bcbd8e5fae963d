"""An application that judges by true time what became of its events (I28, I29).

No event of a run truly expires, or outlives the retention or the dedup window. So each must stay
stored, stay a duplicate, and arrive once it is due.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final, final

import trio

from chronosdb.client import ChronosError, Client, Delivery
from tests.simulation.world import TOPIC, World

_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS
#: Right clocks differ from true time by less.
_SKEW_MS: Final = 50
#: The time allowed for everything to be right again.
_PATIENCE_S: Final = 60
_CREDITS: Final = 4


@dataclass(slots=True)
class _Event:
    due_ms: int
    is_acked: bool = False
    is_delivered: bool = False
    #: A majority's clocks have shown its due time.
    may_be_early: bool = False
    #: It is newer than a backup that was restored.
    may_be_lost: bool = False


@final
class Ledger:
    """A publisher, a consumer and a schedule, and what they have seen."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng("ledger")
        self._events: dict[str, _Event] = {}
        self._ahead_ms = 0
        self._expiring = self._rng.choice((0, 0.5, 1))

    def excuse_early(self, ahead_ms: int) -> None:
        """Note how far a majority's clocks are ahead from now on."""
        reach_ms = max(ahead_ms, self._ahead_ms)
        self._ahead_ms = ahead_ms
        for event in self._events.values() if reach_ms > 0 else ():
            event.may_be_early |= event.due_ms <= self._world.now_ms + reach_ms + _SKEW_MS

    def acked(self) -> set[str]:
        """Return the ids that a backup which begins now must hold."""
        return {name for name, event in self._events.items() if event.is_acked}

    def excuse_loss(self, kept: set[str]) -> None:
        """Note that a backup was restored."""
        for name, event in self._events.items():
            event.may_be_lost |= name not in kept

    async def create(self, db: Client) -> None:
        await self._create_topic(db)
        await db.create_group(TOPIC, "g", mode=self._rng.choice(("shared", "keyed", "fair")))
        await db.create_topic("runs")
        await db.schedules.put("tick", "runs", b"", every=2, catch_up="latest")

    async def publish(self, db: Client) -> None:
        """Publish until the world is calm. After an error, begin as a restarted application does."""
        while not self._world.calm.is_set():
            name = f"e{len(self._events)}"
            delay_ms = self._rng.choice((0, 0, 0, 2000, _HOUR_MS, 20 * _DAY_MS))
            self._events[name] = _Event(self._world.now_ms + delay_ms)
            try:
                await self._send(db, name)
            except ChronosError:
                with suppress(ChronosError):
                    await self._create_topic(db)
            else:
                self._events[name].is_acked = True
            await trio.sleep(self._rng.uniform(0, 0.6))

    async def consume(self, db: Client) -> None:
        """Hold some events for a while and then ack them, so that there are stale acks and a backlog."""
        mode = (await db.group(TOPIC, "g")).mode
        while True:
            with suppress(ChronosError):
                async with db.consume(TOPIC, group="g", mode=mode, credits=_CREDITS) as events:
                    while True:
                        held = [self._received(await anext(events))]
                        with trio.move_on_after(self._hold_s()):
                            while len(held) < _CREDITS:
                                held.append(self._received(await anext(events)))
                            await trio.sleep_forever()
                        for event in held:
                            await event.ack()
            await trio.sleep(0.2)

    async def check(self, db: Client) -> None:
        """Check everything, once all clocks are right and the publisher has stopped."""
        violation = self._world.violation
        healed_ms = self._world.now_ms
        kept = {n: one for n, one in self._events.items() if one.is_acked and not one.may_be_lost}
        missing = [name for name, event in kept.items() if event.due_ms <= healed_ms]
        has_run = False
        with trio.move_on_after(_PATIENCE_S):
            while missing or not has_run:
                await trio.sleep(0.5)
                missing = [name for name in missing if not kept[name].is_delivered]
                runs = [one.schedule_ts async for one in db.replay("runs", by="fired")]
                has_run = any(healed_ms <= due_ms <= self._world.now_ms for due_ms in runs)
        if missing:
            violation(f"I4: due and unexpired, but never delivered: {missing}")
        if not has_run:
            violation("I28: the schedule is silent")
        stored = {event.message_id async for event in db.replay(TOPIC)}
        if lost := [name for name in kept if name not in stored]:
            violation(f"I1: acknowledged, but not stored: {lost}")
        if forgotten := [name for name in list(kept)[:8] if not await self._send(db, name)]:
            violation(f"I5: ids are forgotten: {forgotten}")
        await self._check_search(db)

    async def _check_search(self, db: Client) -> None:
        await trio.sleep(2)  # So much is left for the clock to catch up with.
        start_ms = self._world.now_ms - _SKEW_MS
        await db.publish(TOPIC, b"", message_id="last", after="1h")
        end_ms = self._world.now_ms + _SKEW_MS
        found = [one async for one in db.replay(TOPIC, by="published", start=start_ms, end=end_ms)]
        if not any(one.message_id == "last" and one.published_ts < end_ms for one in found):
            self._world.violation("I28: a search by time misses a new event")

    async def _create_topic(self, db: Client) -> None:
        settings = {"retention_ms": _DAY_MS, "dedup_window_ms": _DAY_MS, "max_attempts": 1000}
        await db.create_topic(TOPIC, min(2, self._world.swarm.partitions), **settings)

    async def _send(self, db: Client, name: str) -> bool:
        """Publish an event, and return whether it is a duplicate."""
        due_ms = self._events[name].due_ms
        rng = self._world.rng(name)
        expires_ms = due_ms + _HOUR_MS if rng.random() < self._expiring else None
        fields = {"message_id": name, "key": rng.choice("abcdef"), "expires_at": expires_ms}
        return (await db.publish(TOPIC, b"", at=due_ms, **fields)).duplicate

    def _hold_s(self) -> float:
        return 0 if self._world.calm.is_set() else self._rng.choice((0, 0.5, 3, 5))

    def _received(self, delivery: Delivery) -> Delivery:
        event = self._events[delivery.message_id]
        event.is_delivered = True
        early_ms = event.due_ms - self._world.now_ms
        if early_ms > self._ahead_ms + _SKEW_MS and not event.may_be_early:
            self._world.violation(f"I28: delivered early: {delivery.message_id}, by {early_ms} ms")
        return delivery
