"""The limit of `Worker(concurrency=...)` on the calls of all handlers together.

A *turn* is the permission to run one call. Each handler has a `HandlerLane`, which stands in line for a
turn while it has a buffered event. Each of the handler's tasks has a `Seat`, which holds the turn
during the call.

An event is taken only once its call can start. Until then it stays in the buffer, where it uses no
attempt and can move to an idle member.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from typing import Final, Self

import anyio

from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.worker.handler import Handler

#: How long a lane waits before it tries again to take a buffered event that could not start, such
#: as one that must run alone.
_BLOCKED_S: Final = 0.05


class Turns:
    """The state that all lanes share: the number of free turns, and the line for them."""

    def __init__(self, limit: int) -> None:
        self.free = limit
        #: The place of each waiting lane, as (negated priority, arrival number). The lowest is
        #: first.
        self.line: dict[HandlerLane, tuple[int, int]] = {}
        self.arrivals = count()
        self.changed = Signal()
        #: The buffers of all lanes.
        self.inboxes: list[Inbox] = []


class HandlerLane:
    """An iterator of one handler's events that takes a turn for each event that it yields.

    The caller gives the turn back with `end_turn`. Only one task at a time may wait for an event,
    which `Intake` ensures.
    """

    def __init__(self, turns: Turns, handler: Handler, events: Subscription) -> None:
        self._turns = turns
        self._handler = handler
        self._events = events
        self._inbox = events._inbox  # noqa: SLF001 - not part of the public API
        self._running = 0
        self._inbox.has_free_slot = lambda: turns.free > 0
        turns.inboxes.append(self._inbox)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        turns = self._turns
        inbox = self._inbox
        while True:
            if self not in turns.line:
                while not (inbox.credits.buffered or inbox.closed):
                    await inbox.wait()
                self._join_line()
            try:
                await self._wait_for_turn()
                event = await self._take()
            finally:
                del turns.line[self]
                turns.changed.fire()
            if event is not None:
                self._keep_place()
                return event
            if inbox.closed:
                raise StopAsyncIteration
            if inbox.credits.buffered:
                await anyio.sleep(_BLOCKED_S)

    def end_turn(self) -> None:
        """Give back the turn of a finished call.

        The waiting lanes wake only when the calling task yields, so it can first join the line
        again and keep the advantage of its priority.
        """
        self._running -= 1
        self._turns.free += 1
        self._turns.changed.fire()
        if self._turns.free == 1:
            for inbox in self._turns.inboxes:
                inbox.maybe_idle.set()

    async def _wait_for_turn(self) -> None:
        """Wait until this lane is first in line and a turn is free, or the subscription closes."""
        turns = self._turns
        inbox = self._inbox
        inbox.waiting += 1  # Otherwise a long wait would look like a stalled application.
        try:
            while not (
                inbox.closed or (turns.free > 0 and turns.line[self] == min(turns.line.values()))
            ):
                await turns.changed.wait()
        finally:
            inbox.waiting -= 1

    async def _take(self) -> Delivery | None:
        """Take a turn and a buffered event. If no event can start, give the turn back.

        The turn is taken first, because `receive` can yield to a lane of higher priority, which
        would otherwise take the same turn.
        """
        self._running += 1
        self._turns.free -= 1
        event = None
        try:
            event = await self._events.receive(0)
        finally:
            if event is None:
                self.end_turn()
        return event

    def _keep_place(self) -> None:
        """Join the line again at once if the handler has another event and a task free for it.

        That task has yet to wake up, and a handler of lower priority must not get ahead meanwhile.
        """
        has_task = self._running < self._handler.concurrency and self._handler.rate is None
        if has_task and self._inbox.credits.buffered:
            self._join_line()

    def _join_line(self) -> None:
        self._turns.line[self] = -self._handler.priority, next(self._turns.arrivals)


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
