"""Which events a worker will start next, for the windows of `consuming/windows.py`.

The handlers of a priority are *slow* once their slots are taken, and events would wait in their buffers
for long. They then get a turn for each free slot, plus some for the calls that will end in the
next moments. Each turn goes to one handler that has events, in the order in which `turns.py` starts them.
When calls end quickly again, the nodes' estimate is good enough, and saves the messages.
"""

from bisect import bisect
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Final

import anyio

from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.subscription import Subscription, settlement_of
from chronosdb.client.consuming.windows import Windows, deal
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.client.worker.handler import Handler
from chronosdb.client.worker.intake import Intake
from chronosdb.client.worker.turns import HandlerLane, Turns

_TICK_S: Final = 0.1
#: Slots are slow if fewer calls end in this time than there are slots.
_SLOW_S: Final = 0.17
#: The time in which ended calls count towards a handler's speed. An urgent handler looks back less,
#: because other workers start less urgent events while one of its own waits in a buffer.
_RECENT_S: Final = 0.36
_URGENT_RECENT_S: Final = 0.16
#: A handler stops being slow when it has not been found so for this many calls, or 4 for each slot.
_FORGET: Final = 32
#: A handler that has made none of those calls waits for its nodes to say that they have events, until
#: the worker has been quiet for this long.
_CALM_S: Final = 3.0
#: Of very quick calls, only one in this many is counted, which still shows that they are not slow.
_STRIDE: Final = 16


class _Throughput:
    """Counts the calls that end in some slots."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.ended = 0
        self._now_s = loop_clock()
        self._ends_s: list[float] = []

    def add(self) -> None:
        self.ended += 1
        self._ends_s.append(now_s := self._now_s())
        if self._ends_s[0] < now_s - 4 * _RECENT_S:
            del self._ends_s[: -self.within(2 * _RECENT_S)]

    def within(self, span_s: float) -> int:
        return len(self._ends_s) - bisect(self._ends_s, self._now_s() - span_s)

    def ahead(self, span_s: float) -> int:
        """Return how many events to fetch ahead. One end in each slot says little of the speed."""
        ended = self.within(span_s)
        return (max(ended - self.slots, ended // 3) + 1) // 2

    def kept(self, span_s: float) -> int:
        """Return how many may stay. That is more, so that few are fetched and then handed back."""
        is_quick = self.within(1.25 * span_s) > 0 and self.within(2 * span_s) > self.slots
        return max(is_quick, self.ahead(1.25 * span_s))


@dataclass(slots=True, eq=False)
class _Share:
    """One handler's part of the slots."""

    handler: Handler
    intake: Intake
    lane: HandlerLane | None
    inbox: Inbox
    windows: Windows
    throughput: _Throughput
    #: Its level's count of calls when it was last found slow, and when it last ended one.
    when_slow: int = 0
    when_used: int = -_FORGET
    #: Whether it may set windows.
    applies: bool = False
    #: `Intake.asked` at the last tick.
    asked: int = 0

    def is_racing(self, level: _Throughput) -> bool:
        """Tell whether it has made very many calls since the last tick."""
        return self.intake.asked - self.asked > 8 * _STRIDE * level.slots

    def matters(self) -> bool:
        """Tell whether it has windows to set, or events that can take a turn."""
        return bool(self.inbox.outdated or self.inbox.credits.buffered or self.inbox.credits.held)

    @property
    def is_taking(self) -> bool:
        """Whether it has taken a slot, and not yet the event for it."""
        return self.lane is not None and self.lane.is_taking

    @property
    def supply(self) -> int:
        """For how many turns it has events that can start."""
        is_held = self.inbox.closed or self.handler.rate or (self.lane and self.lane.is_blocked)
        return 0 if is_held else max(0, self.windows.supply - self.is_taking)


@dataclass(slots=True)
class _Level:
    """One priority's handlers, in turn. `throughput` counts calls whose slots they could have had."""

    throughput: _Throughput
    shares: dict[_Share, None] = field(default_factory=dict)
    #: The turns that it has taken. If they are many, they last until this count, or the next tick.
    taken: int = 0
    refill_at: int = 0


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
        level = self._levels.setdefault(handler.priority, _Level(_Throughput(slots)))
        self._levels = dict(sorted(self._levels.items(), reverse=True))
        settlement = settlement_of(events)
        windows = settlement.membership.windows
        share = _Share(
            handler, intake, lane, settlement.inbox, windows, _Throughput(handler.concurrency)
        )
        level.shares[share] = None
        share.inbox.on_sharing = partial(self._note_sharing, share)
        self._note_sharing(share)
        intake.on_free = partial(self._note_end, share, level)
        intake.on_start = partial(self._note_start, share, level)

    def remove(self, handler: Handler) -> None:
        """Remove a handler whose tasks have ended."""
        shares = self._levels[handler.priority].shares
        share = next(one for one in shares if one.handler is handler)
        del shares[share]
        if self._turns is not None and share.lane is not None:
            self._turns.lanes.remove(share.lane)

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
            self._is_calm |= quiet.cancelled_caught
            if quiet.cancelled_caught and not self._tick():
                await self._active.wait()
            await anyio.sleep(_TICK_S * (1 + self._has_slow))
            while self._tick():  # noqa: ASYNC110 - measures
                await anyio.sleep(_TICK_S)

    def _tick(self) -> bool:
        """Find the slow handlers, and return whether the next tick could change anything."""
        had_slow = self._has_slow
        is_active = self._has_slow = False
        for level in self._levels.values():
            throughput = level.throughput
            level.refill_at = 0
            is_full = self._turns is not None and not self._turns.free
            # Left to themselves, the nodes would each send an event for each of a handler's slots.
            sent = (share.throughput.slots * share.windows.sources for share in level.shares)
            ended = throughput.within(_SLOW_S)
            is_slow = is_full and (ended < throughput.slots or 3 * ended < sum(sent))
            is_recent = throughput.within(_RECENT_S + _TICK_S) > 0
            for share in level.shares:
                inbox = share.inbox
                own = share.throughput
                is_racing = share.is_racing(throughput)
                share.intake.stride = _STRIDE if is_racing and not had_slow else 1
                share.asked = share.intake.asked
                is_busy = not share.intake.waiting and own.within(_SLOW_S) < own.slots
                is_quick = throughput.ended >= share.when_slow + max(_FORGET, 4 * own.slots)
                if share.applies and (is_slow or is_busy):
                    share.when_slow = throughput.ended
                    inbox.outdated = self._changed
                elif inbox.outdated and is_quick:
                    share.windows.lift()
                if inbox.outdated:
                    self._has_slow = True
                    if self._is_calm or not inbox.is_shut:
                        self._changed.fire()
                is_active |= is_racing
                if share.applies and not inbox.is_shut:
                    is_active = is_active or is_recent or share.windows.is_asking
        if self._has_slow:
            self._ticked.fire()
        return is_active

    def _note_sharing(self, share: _Share) -> None:
        # A handler with a rate of its own waits for that, and not for a slot.
        share.applies = share.windows.apply and not share.handler.rate
        if not share.applies:
            share.windows.lift()
        self._active.fire()

    def _note_start(self, share: _Share, level: _Level) -> None:
        level.shares[share] = level.shares.pop(share)
        self._active.fire()
        if self._has_slow:
            self._changed.fire()

    def _note_end(self, share: _Share, own: _Level) -> None:
        """Count a call. This runs before any task can take its slot, which may then wait for an answer."""
        if share.intake.asked > share.throughput.slots:
            share.throughput.add()
            share.when_used = own.throughput.ended
            for level in self._levels.values():
                level.throughput.add()
                if level is own:
                    break
        self._is_calm = False
        if self._has_slow:
            self._active.fire()
            self._update()
        elif share.is_racing(own.throughput):  # A short burst may be over before the next tick.
            share.intake.stride = _STRIDE

    def _update(self) -> None:
        """Give the turns to one priority after another."""
        levels = list(self._levels.values())
        free = self._turns.free if self._turns else sum(s.intake.waiting for s in levels[0].shares)
        taken = 0
        for level in levels if self._has_slow else ():
            if level.throughput.ended >= level.refill_at:
                self._deal(
                    level, free, taken, _RECENT_S if level is levels[-1] else _URGENT_RECENT_S
                )
            taken += level.taken

    def _deal(self, level: _Level, free: int, taken: int, span_s: float) -> None:
        """Set a level's windows for the turns that are not `taken`."""
        ahead = level.throughput.ahead(span_s)
        count = max(0, free + ahead - taken)
        # The first in line get the turns. The others matter only if they have events to hand back.
        line: list[tuple[_Share, int, bool]] = []
        limits = []
        takers = 0
        for share in sorted(filter(_Share.matters, level.shares), key=attrgetter("is_taking")):
            inbox = share.inbox
            is_likely = self._is_calm or share.when_used + _FORGET > level.throughput.ended
            if not inbox.is_shut or (takers < count and (is_likely or not inbox.is_dormant)):
                later = ahead if share.throughput.slots >= level.throughput.slots else 0
                most = share.intake.waiting - share.is_taking + later if takers < count else 0
                limits.append(most and min(most, share.supply))
                line.append((share, most, is_likely))
                takers += limits[-1] > 0
        dealt = deal(count, limits)
        spare = count - sum(dealt)
        excess = -2 * (free + level.throughput.kept(span_s))
        # Between quick calls, a node that may have events is not asked anew, which others wait for.
        least = excess < 0 and not (count or taken)
        for (share, most, is_likely), turns in zip(line, dealt, strict=True):
            inbox = share.inbox
            if inbox.outdated is None or inbox.closed:
                continue
            own = kept = int(share.is_taking)
            waiting = share.intake.waiting
            # What waits for the handler's own concurrency takes no turn from another.
            is_capped = share.throughput.slots < level.throughput.slots and turns + own >= waiting
            if is_capped:
                own += share.throughput.ahead(span_s)
                kept += 2 * (turns + share.throughput.kept(span_s))
            possible = own + max(least and not is_capped, min(most, max(1, turns + spare)))
            unasked = possible if spare and is_likely else 0
            share.windows.set(own + turns, possible, unasked, is_idle=min(free, waiting) > 0)
            surplus = inbox.credits.buffered - kept
            excess += 0 if is_capped else surplus
            if inbox.credits.buffered > possible and (surplus if is_capped else excess) > 0:
                inbox.release_buffer(keep=possible)
            if not inbox.is_shut and (ahead or share.windows.is_asking):
                self._active.fire()  # A tick must end this.
        level.taken = count - spare
        level.refill_at = 0 if spare or taken else level.throughput.ended + ahead // 3
