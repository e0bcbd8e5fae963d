"""The distribution of a subscription's events to a handler's tasks, at a limited rate."""

import math
from collections.abc import AsyncIterator, Callable
from typing import Final, Self

import anyio

from chronosdb.client.consuming.delivery import Delivery

#: If a start is late by up to this long, the next ones catch up. Otherwise coarse timers would
#: lower the rate.
_CATCH_UP_S: Final = 0.02


class Intake:
    """An iterator of deliveries that all tasks of one handler share.

    Only one task at a time waits for the subscription, and the others are *parked*, so an event
    does not wake every idle task. Unlike a fair lock, this lets a running task take the next event
    without a task switch.
    """

    def __init__(
        self, events: AsyncIterator[Delivery], rate: float | None, stopping: anyio.Event
    ) -> None:
        self._events = events
        self._rate = rate
        self._stopping = stopping
        self._next_s = -math.inf
        #: Invariant: while tasks are parked, another one is receiving or waking.
        self._parked: dict[anyio.Event, None] = {}
        self._receiving = self._waking = False
        #: The number of tasks that wait for an event, and how often any has asked for one.
        self.waiting = self.asked = 0
        #: These are called for one in `stride` events: when a task begins to wait, and has got it.
        self.stride = 1
        self.on_free: Callable[[], None] = lambda: None
        self.on_start: Callable[[], None] = lambda: None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        self.waiting += 1
        self.asked += 1
        if is_reported := not self.asked % self.stride:
            self.on_free()
        try:
            while self._receiving:
                await self._park()
            self._receiving = True
            try:
                rate = self._rate
                return await (anext(self._events) if rate is None else self._paced(rate))
            finally:
                self._receiving = False
        finally:
            self.waiting -= 1
            if is_reported or self.stride == 1:
                self.on_start()
            if self._parked and not (self._waking or self._receiving):
                self._waking = True
                turn, _ = self._parked.popitem()
                turn.set()

    async def _park(self) -> None:
        """Wait until another task wakes this one."""
        turn = anyio.Event()
        self._parked[turn] = None
        try:
            await turn.wait()
        finally:
            if turn.is_set():
                self._waking = False
            else:
                del self._parked[turn]

    async def _paced(self, rate: float) -> Delivery:
        """Return the next event once `rate` allows another start. A stop ends the wait."""
        # Wait before taking the event, so that waiting uses neither an attempt nor the timeout.
        with anyio.CancelScope(deadline=self._next_s):
            await self._stopping.wait()
        event = await anext(self._events)
        if (now_s := anyio.current_time()) > self._next_s + _CATCH_UP_S:
            self._next_s = now_s
        self._next_s += 1 / rate
        return event
