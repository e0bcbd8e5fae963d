"""The cheapest way for a callback to wake a task."""

import trio


class Signal:
    """An auto-resetting event with a single waiter. Repeated `set` calls coalesce."""

    def __init__(self) -> None:
        #: Whether the next wait returns at once.
        self.raised = False
        #: The waiting task. Invariant: when this is cleared, that task has been rescheduled.
        self._waiter: trio.lowlevel.Task | None = None

    def set(self) -> None:
        """Wake the waiter, or make its next wait return at once."""
        self.raised = True
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)
            self._waiter = None

    async def wait(self) -> None:
        """Wait until the signal is set, then clear it."""
        if self.raised:
            await trio.lowlevel.checkpoint()
        else:
            assert self._waiter is None, "only one task may wait on a Signal"
            self._waiter = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort_wait)
        self.raised = False

    def _abort_wait(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._waiter = None
        return trio.lowlevel.Abort.SUCCEEDED
