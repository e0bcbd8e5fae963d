"""A cancel scope that cancels as asyncio does: once, so that the code inside can clean up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import anyio

from chronosdb.client.runtime.contexts import drive
from chronosdb.client.worker.slot import UNWIND_S


class CallScope:
    """Cancels a call on asyncio. It can enclose one call after another, until it is cancelled.

    anyio's cancellation is raised at every `await`, so code that was written for asyncio cannot
    clean up. `Task.cancel` is raised once, but breaks through anyio's shields. So this class nests
    two of anyio's scopes:

    1. `cancel` cancels the outer one, which reaches the call as soon as it is outside any shield.
    2. The inner one then becomes a shield, which keeps the repetitions away.
    3. `UNWIND_S` later, the inner one is cancelled, and every `await` raises.

    `task` must enter `outer`, then `inner`, and make its calls through `run`.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.outer = anyio.CancelScope()
        self.inner = anyio.CancelScope()
        #: Whether `cancel` or `insist_at` was called.
        self.cancel_called = False
        self._task = task
        #: The number of other requests to cancel the task, when ours reached it.
        self.other_requests = 0
        #: Whether we have cancelled the task ourselves. anyio does not take that request back.
        self._owes_uncancel = False
        #: Whether the call has been cancelled, and now waits outside any shield.
        self._is_lingering = False
        #: Whether such a wait has ended without a cancellation.
        self._has_lingered = False
        #: Whether a wait was cancelled because the call had used up its time to unwind.
        self.is_cut_short = False

    async def run(self, call: Awaitable[object]) -> object:
        """Await a call.

        A call that catches its cancellation and returns at once has succeeded. If it waits in
        between, this raises CancelledError, as that wait would on trio. Otherwise its cleanup would
        turn unfinished work into an ack.
        """
        steps = call.__await__()
        try:
            request = next(steps)
        except StopIteration as end:
            return end.value
        try:
            result = await drive(self._step, steps, request)
        finally:
            if self._owes_uncancel:
                self._task.uncancel()
        if self._has_lingered:
            raise asyncio.CancelledError
        return result

    def cancel(self) -> None:
        """Cancel the running call once. If it is inside a shield, that happens when it has left it."""
        if self.cancel_called:
            return
        self.cancel_called = True
        self.other_requests = self._task.cancelling()
        self.outer.cancel()
        if self._task.cancelling() > self.other_requests:
            self.let_unwind()

    def insist_at(self, at_s: float) -> None:
        """Cancel every `await` of the call from a time on."""
        self.cancel_called = True
        self.inner.deadline = min(self.inner.deadline, at_s)

    def let_unwind(self) -> None:
        """Give a call that has just been cancelled its time to clean up."""
        self.inner.shield = self._is_lingering = True
        self.insist_at(anyio.current_time() + UNWIND_S)

    def _step(self, resume: Callable[[Any], object], value: object) -> object:
        """Run the call up to its next wait, and cancel that wait if a cancellation is due."""
        if isinstance(value, asyncio.CancelledError):
            self.is_cut_short = self.inner.cancel_called
        elif self._is_lingering:
            self._has_lingered = True
        try:
            request = resume(value)
        finally:
            del value  # The traceback of an exception has this frame.
        if not self.cancel_called:
            return request
        if self.inner.shield:
            self._is_lingering = anyio.current_effective_deadline() <= self.inner.deadline
        elif self.outer.cancel_called and self._is_exposed():
            self.other_requests = self._task.cancelling()
            self._owes_uncancel = self._task.cancel()
            self.let_unwind()
        return request

    def _is_exposed(self) -> bool:
        """Tell whether the outer scope's cancellation, and no other, reaches the call now."""
        task = anyio.get_current_task()
        if not task.has_pending_cancellation():
            return False
        self.inner.shield = True
        has_own_cancellation = task.has_pending_cancellation()
        self.inner.shield = not has_own_cancellation
        return not has_own_cancellation
