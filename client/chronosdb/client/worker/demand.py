"""Which events a worker will start next, for the windows of `consuming/windows.py`.

The handlers of a priority are *slow* once their slots are taken, and events would wait in their buffers
for several ticks. They then get a turn for each free slot, plus some for the calls that will end in the
next moments. Each turn goes to one handler that has events, in the order in which `turns.py` starts them.
When calls end quickly again, the nodes' estimate is good enough, and saves the messages.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio

from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.client.consuming.windows import Windows, deal
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.worker.handler import Handler
from chronosdb.client.worker.intake import Intake
from chronosdb.client.worker.turns import HandlerLane, Turns

_TICK_S: Final = 0.1
#: The ticks in which ended calls count towards a handler's speed. An urgent handler looks back less,
#: because other workers start less urgent events while one of its own waits in a buffer.
_TICKS: Final = 4
_URGENT_TICKS: Final = 2
#: A handler stops being slow when it has not been found so for this many calls, or 4 for each slot.
_FORGET: Final = 32
#: A handler that has made none of those calls waits for its nodes to say that they have events, until
#: the worker has been quiet for this long.
_CALM_S: Final = 3.0


class _Pace:
    """Counts the calls that end in some slots."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.ended = 0
        self.at_ticks = deque([0] * 2 * _TICKS, 2 * _TICKS)

    def within(self, ticks: int) -> int:
        return self.ended - self.at_ticks[-ticks]

    def ahead(self, ticks: int) -> int:
        """Return how many events to fetch ahead. One end in each slot says little of the speed."""
        ended = self.within(ticks)
        return (max(ended - self.slots, ended // 3) + 1) // 2

    def kept(self, ticks: int) -> int:
        """Return how many may stay. That is more, so that few are fetched and then handed back."""
        return min(self.within(ticks + 1), self.ahead(2 * ticks))


@dataclass(slots=True, eq=False)
class _Share:
    """One handler's part of the slots."""

    handler: Handler
    intake: Intake
    lane: HandlerLane | None
    inbox: Inbox
    windows: Windows
    pace: _Pace
    #: Its level's count of calls when it was last found slow, and when it last ended one.
    when_slow: int = 0
    when_used: int = -_FORGET


@dataclass(slots=True)
class _Level:
    """The handlers of one priority, in turn. `pace` counts the calls whose slots they could have had."""

    pace: _Pace
    shares: dict[_Share, None] = field(default_factory=dict)


class Demand:
    """Sets the windows of the handlers that share `turns`, or of one with its own slots."""

    def __init__(self, turns: Turns | None) -> None:
        self._turns = turns
        self._changed = Signal() if turns is None else turns.changed
        self._active = Signal()
        self._ticked = Signal()
        #: By priority, the highest first.
        self._levels: dict[int, _Level] = {}
        self._has_slow = self._is_calm = False

    def add(
        self, handler: Handler, events: Subscription, intake: Intake, lane: HandlerLane | None
    ) -> None:
        """Add a handler, before its tasks start."""
        slots = handler.concurrency if self._turns is None else self._turns.limit
        level = self._levels.setdefault(handler.priority, _Level(_Pace(slots)))
        self._levels = dict(sorted(self._levels.items(), reverse=True))
        windows = events._membership.windows  # noqa: SLF001 - not public
        share = _Share(handler, intake, lane, events._inbox, windows, _Pace(handler.concurrency))  # noqa: SLF001
        level.shares[share] = None
        intake.on_free = partial(self._note_end, share, level)
        intake.on_start = partial(self._note_start, share, level)

    async def run(self) -> None:
        """Keep the windows up to date until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._tick_while_active)
            while True:
                await (self._changed if self._has_slow else self._ticked).wait()
                self._update()

    async def _tick_while_active(self) -> None:
        while True:
            with anyio.move_on_after(_CALM_S) as quiet:
                await self._active.wait()
            if quiet.cancelled_caught:
                self._is_calm = True
                self._tick()
                await self._active.wait()
            await anyio.sleep(_TICK_S)
            while self._tick():  # noqa: ASYNC110 - measures
                await anyio.sleep(_TICK_S)

    def _tick(self) -> bool:
        """Find the slow handlers, and return whether the next tick could change anything."""
        if self._has_slow:
            self._changed.fire()
        is_active = self._has_slow = False
        for level in self._levels.values():
            pace = level.pace
            awake = [share for share in level.shares if not share.inbox.is_dormant]
            # Left to themselves, the nodes would each send an event for each of a handler's slots.
            sent = sum(share.pace.slots * share.windows.sources for share in awake)
            is_full = self._turns is not None and not self._turns.free
            is_slow = is_full and pace.within(2) < max(pace.slots, sent / 2)
            for share in level.shares:
                own = share.pace
                is_busy = not share.intake.waiting and own.within(2) < own.slots
                # A handler with a rate of its own waits for that, and not for a slot.
                if (is_slow or is_busy) and not share.handler.rate:
                    share.when_slow = pace.ended
                    share.inbox.outdated = self._changed
                elif (
                    pace.ended >= share.when_slow + max(_FORGET, 4 * own.slots)
                    and share.inbox.outdated
                ):
                    share.inbox.outdated = None
                    share.windows.lift()
                own.at_ticks.append(own.ended)
                self._has_slow |= share.inbox.outdated is not None
            pace.at_ticks.append(pace.ended)
            is_active |= pace.within(2 * _TICKS) > 0 or any(one.windows.is_asking for one in awake)
        self._ticked.fire()
        return is_active

    def _note_start(self, share: _Share, level: _Level) -> None:
        level.shares[share] = level.shares.pop(share)
        self._active.fire()
        if self._has_slow:
            self._changed.fire()

    def _note_end(self, share: _Share, own: _Level) -> None:
        """Count a call. This runs before any task can take its slot, which may then wait for an answer."""
        if share.intake.asked > share.pace.slots:
            share.pace.ended += 1
            share.when_used = own.pace.ended
            for level in self._levels.values():
                level.pace.ended += 1
                if level is own:
                    break
        self._is_calm = False
        if self._has_slow:
            self._active.fire()
            self._update()

    def _update(self) -> None:
        """Give the turns to one priority after another."""
        levels = list(self._levels.values())
        free = (
            next(iter(levels[0].shares)).intake.waiting if self._turns is None else self._turns.free
        )
        taken = 0
        for level in levels if self._has_slow else ():
            ticks = _TICKS if level is levels[-1] else _URGENT_TICKS
            taken += self._deal(level, free, taken, ticks)

    def _deal(self, level: _Level, free: int, taken: int, ticks: int) -> int:
        """Set a level's windows for the turns that are not `taken`, and return how many it takes."""
        count = max(0, free + level.pace.ahead(ticks) - taken)
        used = level.pace.ended - _FORGET
        # The first in line get the turns. The others matter only if they have events to hand back.
        line: list[tuple[_Share, int, bool]] = []
        takers = 0
        for share in level.shares:
            inbox = share.inbox
            is_reached = takers < count
            is_likely = self._is_calm or share.when_used > used
            if not inbox.is_shut or (is_reached and (is_likely or not inbox.is_dormant)):
                usable = is_reached and self._usable(share, level, ticks)
                line.append((share, usable, is_reached))
                takers += usable > 0
        dealt = deal(count, [usable for _, usable, _ in line])
        spare = count - sum(dealt)
        excess = -2 * (free + level.pace.kept(ticks))
        for (share, _, is_reached), turns in zip(line, dealt, strict=True):
            inbox = share.inbox
            is_likely = self._is_calm or share.when_used > used
            if inbox.outdated is None or inbox.closed:
                continue
            if not share.windows.apply:
                share.windows.lift()
                continue
            taking = share.lane is not None and share.lane.is_taking
            most = self._most(share, level, ticks)
            possible = taking + min(most, max(turns + spare, is_reached))
            is_idle = free > 0 and share.intake.waiting > 0
            share.windows.set(
                taking + turns, possible, possible if spare and is_likely else 0, is_idle=is_idle
            )
            excess += inbox.credits.buffered - taking
            has_surplus = excess > 0 or inbox.credits.buffered > 2 * max(
                most, share.pace.kept(ticks)
            )
            if has_surplus and inbox.credits.buffered > taking + turns:
                inbox.release_buffer(keep=taking + turns)
            if possible and share.windows.is_asking:
                self._active.fire()  # A tick must end this.
        return count - spare

    def _most(self, share: _Share, level: _Level, ticks: int) -> int:
        """Return how many turns the handler's own concurrency lets it take."""
        pace = share.pace if share.pace.slots < level.pace.slots else level.pace
        return share.intake.waiting + pace.ahead(ticks)

    def _usable(self, share: _Share, level: _Level, ticks: int) -> int:
        """Return for how many turns the handler has events."""
        lane = share.lane
        if share.inbox.closed or share.handler.rate or (lane and lane.is_blocked):
            return 0
        usable = min(share.windows.supply, self._most(share, level, ticks))
        return max(0, usable - (lane is not None and lane.is_taking))
