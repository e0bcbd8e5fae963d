"""The limit of `Worker(concurrency=...)` on the calls of all handlers together.

A *turn* is the permission to run one call. Each handler has a `HandlerLane`, which stands in line for a
turn while it has a buffered event. Each of the handler's tasks has a `Seat`, which holds the turn
during the call.

An event is taken only once its call can start. Until then it stays in the buffer, where it uses no
attempt and can move to an idle member. A slow handler has no buffer, and asks its nodes for an event
when a turn becomes free (`demand.py`). The lanes behind it wait for the answer.
"""

from collections.abc import AsyncIterator
from itertools import count
from typing import Final, Self

import anyio

from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.subscription import Subscription, settlement_of
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.worker.handler import Handler

#: How long a lane waits before it tries again to take a buffered event that could not start, such
#: as one that must run alone.
_BLOCKED_S: Final = 0.05
#: If a timer's event is sent this late, those of the same moment have arrived already.
_LATE_MS: Final = 50


class Turns:
    """The state that all lanes share: the number of free turns, and the line for them."""

    def __init__(self, limit: int, gather_s: float) -> None:
        self.limit = self.free = limit
        self.gather_s = gather_s
        #: The lanes that have a buffered event, with their places.
        self.line: dict[HandlerLane, tuple[int, int]] = {}
        self.numbers = count()
        self.changed = Signal()
        self.lanes: list[HandlerLane] = []


class HandlerLane:
    """An iterator of one handler's events that takes a turn for each event that it yields.

    The caller gives the turn back with `end_turn`. Only one task at a time may wait for an event,
    which `Intake` ensures.
    """

    def __init__(self, turns: Turns, handler: Handler, events: Subscription) -> None:
        self._turns = turns
        self.handler = handler
        self._events = events
        settlement = settlement_of(events)
        self.inbox = settlement.inbox
        self._running = 0
        self.inbox.has_free_slot = lambda: turns.free > 0
        self._windows = settlement.membership.windows
        #: The lowest is first: by priority, and then by when the lane last took a turn.
        self._place = -handler.priority, next(turns.numbers)
        self.is_taking = self.is_blocked = False
        turns.lanes.append(self)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        turns = self._turns
        inbox = self.inbox
        while True:
            was_empty = not inbox.credits.buffered
            if self not in turns.line:
                while not (inbox.credits.buffered or inbox.closed):
                    await inbox.wait()
                self._join_line()
            try:
                if was_empty and turns.gather_s and self._may_be_outranked():
                    await anyio.sleep(turns.gather_s)
                event = await self._take() if await self._wait_for_turn() else None
            finally:
                del turns.line[self]
                turns.changed.fire()
            if event is not None:
                self._place = -self.handler.priority, next(turns.numbers)
                self._keep_place()
                return event
            if inbox.closed:
                raise StopAsyncIteration
            if inbox.credits.buffered:
                self.is_blocked = True
                try:
                    await anyio.sleep(_BLOCKED_S)
                finally:
                    self.is_blocked = False

    def end_turn(self) -> None:
        """Give back the turn of a finished call.

        The waiting lanes wake only when the calling task yields, so it can first join the line
        again and keep the advantage of its priority.
        """
        self._running -= 1
        self._turns.free += 1
        self._turns.changed.fire()
        if self._turns.free == 1:
            for lane in self._turns.lanes:
                if not lane.inbox.is_shut:
                    lane.inbox.maybe_idle.set()

    def _may_be_outranked(self) -> bool:
        """Tell whether the worker is idle, and a more urgent timer may have fired with this lane's."""
        turns = self._turns
        if turns.free < turns.limit or not self.inbox.has_new_timer(_LATE_MS):
            return False
        return any(lane.handler.priority > self.handler.priority for lane in turns.lanes)

    async def _wait_for_turn(self) -> bool:
        """Wait until this lane is first in line and a turn is free, or the subscription closes.

        Return False instead if its events have been handed back.
        """
        turns = self._turns
        inbox = self.inbox
        inbox.waiting += 1  # Otherwise a long wait would look like a stalled application.
        try:
            while not (inbox.closed or (turns.free > 0 and self._is_first())):
                if not inbox.credits.buffered:
                    return False
                await turns.changed.wait()
        finally:
            inbox.waiting -= 1
        return True

    def _is_first(self) -> bool:
        turns = self._turns
        if self._place != min(turns.line.values()):
            return False
        return not any(lane.precedes(self._place) for lane in turns.lanes)

    def precedes(self, place: tuple[int, int]) -> bool:
        """Tell whether this lane is slow, and about to join the line ahead of `place`."""
        if self.inbox.is_shut or self.inbox.outdated is None or self._place >= place:
            return False
        has_task = self._running < self.handler.concurrency and not self.inbox.closed
        return (
            has_task
            and not self.is_blocked
            and (self.inbox.credits.buffered > 0 or self._windows.is_asking)
        )

    async def _take(self) -> Delivery | None:
        """Take a turn and a buffered event. If no event can start, give the turn back.

        The turn is taken first, because `receive` can yield to a lane of higher priority, which
        would otherwise take the same turn.
        """
        self._running += 1
        self._turns.free -= 1
        self.is_taking = True
        event = None
        try:
            event = await self._events.receive(0)
        finally:
            self.is_taking = False
            if event is None:
                self.end_turn()
        return event

    def _keep_place(self) -> None:
        """Join the line again at once if the handler has another event and a task free for it.

        That task has yet to wake up, and a handler of lower priority must not get ahead meanwhile.
        """
        has_task = self._running < self.handler.concurrency and self.handler.rate is None
        if has_task and self.inbox.credits.buffered:
            self._join_line()

    def _join_line(self) -> None:
        self._turns.line[self] = self._place


class Seat:
    """One task's iterator of events. It holds an event's turn until the task asks for the next."""

    def __init__(self, lane: HandlerLane, events: AsyncIterator[Delivery]) -> None:
        self._lane = lane
        self._events = events
        self._has_turn = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        self.close()
        event = await anext(self._events)
        self._has_turn = True
        return event

    def close(self) -> None:
        """End the task's turn, if it has one."""
        if self._has_turn:
            self._has_turn = False
            self._lane.end_turn()
