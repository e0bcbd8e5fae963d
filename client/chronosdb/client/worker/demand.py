"""How many events each handler can start soon, for the windows of `consuming/windows.py`.

A handler is *slow* once all the slots that it could use are taken, and calls last over two ticks. It then
wants an event for each free slot, plus as many as have ended in the last moments. When calls end
quickly again, the nodes' estimate is good enough, and saves the messages.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

import anyio

from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.subscription import Subscription
from chronosdb.client.consuming.windows import Windows
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.worker.handler import Handler
from chronosdb.client.worker.intake import Intake
from chronosdb.client.worker.turns import HandlerLane

_TICK_S: Final = 0.1
#: The ticks in which ended calls count towards a handler's speed. An urgent handler looks back less,
#: because other workers start less urgent events while one of its own waits in a buffer.
_TICKS: Final = 4
_URGENT_TICKS: Final = 2
#: A handler stops being slow when it has not been found so for this many calls, or 4 for each slot.
_FORGET: Final = 32


@dataclass(slots=True)
class _Share:
    """One handler's part of the slots. The numbers count the calls whose slots it could have had."""

    handler: Handler
    intake: Intake
    lane: HandlerLane | None
    inbox: Inbox
    windows: Windows
    #: The count at the last ticks, and when the handler was last found slow.
    at_ticks: deque[int] = field(default_factory=lambda: deque([0] * _TICKS, _TICKS))
    when_slow: int | None = None

    @property
    def free(self) -> int:
        """How many calls the handler could start now."""
        waiting = self.intake.waiting
        return waiting if self.lane is None else min(waiting, self.lane.free_turns)


class Demand:
    """Sets the windows of handlers that share their slots. `changed` fires when a slot changes hands."""

    def __init__(self, changed: Signal) -> None:
        self._changed = changed
        self._active = Signal()
        self._ticked = Signal()
        self._shares: list[_Share] = []
        self._has_slow = False

    def add(
        self, handler: Handler, events: Subscription, intake: Intake, lane: HandlerLane | None
    ) -> None:
        """Add a handler, before its tasks start."""
        intake.on_free = self._update
        intake.on_start = self._note_start
        windows = events._membership.windows  # noqa: SLF001 - not public
        self._shares.append(_Share(handler, intake, lane, events._inbox, windows))  # noqa: SLF001

    async def run(self) -> None:
        """Keep the windows up to date until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._tick_while_active)
            while True:
                await (self._changed if self._has_slow else self._ticked).wait()
                self._update()

    async def _tick_while_active(self) -> None:
        while True:
            await self._active.wait()
            await anyio.sleep(_TICK_S)
            while self._tick():  # noqa: ASYNC110 - measures
                await anyio.sleep(_TICK_S)

    def _tick(self) -> bool:
        """Find the slow handlers, and return whether the next tick could change anything."""
        is_active = False
        for share in self._shares:
            ended = self._ended(share)
            slots = share.handler.concurrency
            # A handler with a rate of its own waits for that, and not for a slot.
            if not share.free and ended < share.at_ticks[-2] + slots and not share.handler.rate:
                share.when_slow = ended
                share.inbox.outdated = self._changed
            elif share.when_slow is not None and ended >= share.when_slow + max(_FORGET, 4 * slots):
                share.when_slow = share.inbox.outdated = None
                share.windows.set(None, is_idle=False)
            share.at_ticks.append(ended)
            is_active |= ended > share.at_ticks[0] or share.windows.is_asking
        if self._has_slow:
            self._changed.fire()
        self._has_slow = any(share.when_slow is not None for share in self._shares)
        self._ticked.fire()
        return is_active

    def _note_start(self) -> None:
        self._active.fire()
        if self._has_slow:
            self._changed.fire()

    def _update(self) -> None:
        """Set the windows of the slow handlers.

        After a call, this runs before any task can take the slot, which may then wait for an answer.
        """
        if not self._has_slow:
            return
        lowest = min(share.handler.priority for share in self._shares)
        for share in self._shares:
            if share.when_slow is not None and not share.inbox.closed:
                ticks = _TICKS if share.handler.priority == lowest else _URGENT_TICKS
                # One call that has ended says nothing of the handler's speed.
                ahead = max(0, self._ended(share) - share.at_ticks[-ticks] - 1)
                share.windows.set(share.free + ahead, is_idle=share.free > 0)
                if ahead or share.windows.is_asking:
                    self._active.fire()  # A tick must end this.

    def _ended(self, share: _Share) -> int:
        """Count the ended calls of the handlers that are not more urgent than this one."""
        return sum(
            max(0, other.intake.asked - other.handler.concurrency)
            for other in self._shares
            if other.handler.priority <= share.handler.priority
        )
