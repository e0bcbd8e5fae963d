"""A cancel scope that cancels as asyncio does: once, so that the code inside can clean up."""

import asyncio
from collections.abc import Awaitable
from itertools import takewhile
from typing import Any, override

import anyio

from chronosdb.client.runtime.contexts import drive
from chronosdb.client.worker import internals
from chronosdb.client.worker.endings import CAUGHT, CUT_SHORT, RETURNED, WAITED
from chronosdb.client.worker.slot import UNWIND_S


class CallScope:
    """Cancels a call on asyncio. It can enclose one call after another, until it is cancelled.

    anyio's cancellation is raised at every `await`, so code that was written for asyncio cannot
    clean up. `Task.cancel` is raised once, but breaks through anyio's shields. So this class nests
    two of anyio's scopes:

    1. The task is cancelled as soon as the call is outside any shield. Until then, the outer scope
       is cancelled, which the call's threads and subtasks can see.
    2. The inner one then becomes a shield, which keeps the outer one's cancellation away.
    3. `UNWIND_S` later, the inner one is cancelled, and every `await` raises.

    A task must be in `outer` and `inner`, as after `enter`, and make its call through `run`.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.outer = anyio.CancelScope()
        self.inner = anyio.CancelScope()
        self._is_open = False
        #: Whether `cancel` or `insist_at` was called.
        self.cancel_called = False
        self._task = task
        #: The number of other requests to cancel the task, when ours reached it.
        self.other_requests = 0
        #: How often we have cancelled the task ourselves. anyio does not take those requests back.
        self._own_requests = 0
        #: The scopes that the call was in when we cancelled its task.
        self._scopes: list[anyio.CancelScope] = []
        #: Whether the call has been cancelled, and now waits outside any shield.
        self._is_lingering = False
        #: How the call has ended if it returns now.
        self.ending = RETURNED

    def enter(self, task: asyncio.Task[Any]) -> None:
        """Put the running task, which is new, inside the scopes until it calls `leave`.

        They stay open from one task to the next, because new ones cost as much as an empty call.
        """
        self._task = task
        if self._is_open:
            internals.move_scopes(self.outer, self.inner, task)
        else:
            self.outer.__enter__()
            self.inner.__enter__()
            self._is_open = True

    def leave(self) -> None:
        """Take the running task out of the scopes."""
        if self.cancel_called:
            self._close()
        else:
            internals.forget_task(self._task)

    def _close(self) -> None:
        self._is_open = False
        self.inner.__exit__(None, None, None)
        self.outer.__exit__(None, None, None)

    async def run(self, call: Awaitable[object]) -> object:
        """Await a call."""
        steps = call.__await__()
        try:
            request = next(steps)
        except StopIteration as end:
            return end.value
        try:
            return await drive(self._step, steps, request)
        finally:
            while self._own_requests:
                self._own_requests -= 1
                self._task.uncancel()
            if self._scopes and any(scope.cancelled_caught for scope in self._scopes):
                self.ending = max(self.ending, WAITED)  # A task group has caught it, not the call.

    def cancel(self) -> None:
        """Cancel the running call once. If it is inside a shield, that happens when it has left it."""
        if self.cancel_called:
            return
        self.cancel_called = True
        waiter = internals.waiter_of(self._task)
        if self._is_exposed() and not (waiter and waiter.done()):
            self._cancel_task()
        self.outer.cancel()

    def insist_at(self, at_s: float) -> None:
        """Cancel every `await` of the call from a time on."""
        self.cancel_called = True
        self.inner.deadline = min(self.inner.deadline, at_s)

    def let_unwind(self) -> None:
        """Give a call that has just been cancelled its time to clean up."""
        self.inner.shield = self._is_lingering = True
        self.ending = max(self.ending, CAUGHT)
        self.insist_at(anyio.current_time() + UNWIND_S)

    def _step(self, resume: Any, value: object) -> object:
        """Run the call up to its next wait, and cancel that wait if a cancellation is due."""
        if isinstance(value, asyncio.CancelledError):
            self.ending = CUT_SHORT if self.inner.cancel_called else self.ending
        elif self._is_lingering:
            self.ending = max(self.ending, WAITED)
        try:
            request = resume(value)
        finally:
            del value  # The traceback of an exception has this frame.
        if not self.cancel_called:
            return request
        if self.inner.shield:
            self._is_lingering = anyio.current_effective_deadline() <= self.inner.deadline
            if self._is_lingering and internals.awaits_process(resume.__self__):
                self._own_requests += self._task.cancel()
        elif self.outer.cancel_called and (self._is_exposed() or self._ends_group(resume.__self__)):
            self._cancel_task()
        return request

    def _cancel_task(self) -> None:
        """Cancel the task itself. A task group could mistake a scope's cancellation for its own."""
        self._scopes = self._open_scopes()
        self.other_requests = self._task.cancelling()
        self._own_requests += self._task.cancel()
        self.let_unwind()

    def _open_scopes(self) -> list[anyio.CancelScope]:
        """Return the scopes that the call is in, from `inner` on."""
        return internals.open_scopes(self.inner, self._task)

    def _is_exposed(self) -> bool:
        """Tell whether the call is neither shielded nor being cancelled by a scope of its own."""
        return not any(scope.shield or scope.cancel_called for scope in self._open_scopes())

    def _ends_group(self, call: object) -> bool:
        """Tell whether the call is leaving a task group whose tasks the outer scope has reached.

        If they have all ended, anyio shields that wait, and the call would go on as if they had finished.
        """
        unshielded = takewhile(lambda scope: not scope.shield, self._open_scopes())
        return internals.ending_group(call) in list(unshielded)


class PlainScope(CallScope):
    """Stands in for `CallScope` if that cannot look into anyio and asyncio; see `internals.py`.

    It cancels every `await`, as anyio does. It cannot tell whether a cancelled call has done all of
    its work, so none counts as finished.
    """

    @override
    def enter(self, task: asyncio.Task[Any]) -> None:
        self.outer = anyio.CancelScope()
        self.inner = anyio.CancelScope()
        super().enter(task)

    @override
    def leave(self) -> None:
        self._close()

    @override
    async def run(self, call: Awaitable[object]) -> object:
        try:
            return await call
        finally:
            if self.cancel_called:
                self.ending = max(self.ending, WAITED)

    @override
    def cancel(self) -> None:
        self.cancel_called = True
        self.outer.cancel()
