"""A limit on the calls of all handlers together, and the order in which they get their turns.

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

#: How soon to try again for a buffered event that cannot start, because it must run alone.
_BLOCKED_S: Final = 0.05


class Turns:
    """The free calls of a worker, and the line of handlers that have an event for one."""

    def __init__(self, limit: int) -> None:
        self.free = limit
        #: Each lane's place: by priority, and then by arrival.
        self.line: dict[Lane, tuple[int, int]] = {}
        self.arrivals = count()
        self.changed = Signal()
        #: The buffers of all lanes.
        self.inboxes: list[Inbox] = []


class Lane:
    """A subscription's events, each with a turn that `end_turn` returns. One task at a time waits."""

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
        """Free a call. The line moves only after this task has had the chance to join it."""
        self._running -= 1
        self._turns.free += 1
        self._turns.changed.fire()
        if self._turns.free == 1:
            for inbox in self._turns.inboxes:
                inbox.maybe_idle.set()

    async def _wait_for_turn(self) -> None:
        """Wait until this lane is first and a call is free, or the subscription is closed."""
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
        """Reserve a call first, because `receive` can yield to a lane of a higher priority."""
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
        """Stand in line for the handler's next task, so that no lower priority slips in first."""
        has_task = self._running < self._handler.concurrency and self._handler.rate is None
        if has_task and self._inbox.credits.buffered:
            self._join_line()

    def _join_line(self) -> None:
        self._turns.line[self] = -self._handler.priority, next(self._turns.arrivals)


class Seat:
    """The events of one task, which holds each one's turn until it asks for the next."""

    def __init__(self, lane: Lane, events: AsyncIterator[Delivery]) -> None:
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
