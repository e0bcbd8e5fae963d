"""Suspension of all tasks of a simulated process, like SIGSTOP.

Timers keep running and take effect when the process resumes. This uses trio internals;
tests/simulation/test_stopped_tasks.py checks our assumptions about them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, final

from trio._core._run import Runner, Task


@final
class Process:
    """A set of tasks, including their children, that can be suspended together."""

    def __init__(self) -> None:
        self._stopped = False
        #: Runnable tasks that are held back. Empty unless the process is stopped.
        self._held: list[tuple[Runner, Task]] = []

    @contextmanager
    def bearing(self) -> Iterator[None]:
        """Assign tasks started inside this block to the process."""
        token = _PROCESS.set(self)
        try:
            yield
        finally:
            _PROCESS.reset(token)

    def stop(self) -> None:
        """Suspend the process. A task that is already scheduled runs one more step."""
        self._stopped = True

    def go_on(self) -> None:
        """Resume the process and schedule the tasks that were held back."""
        self._stopped = False
        held, self._held = self._held, []
        for runner, task in held:
            runner.runq.append(task)

    def holds_back(self, runner: Runner, task: Task) -> bool:
        """Hold the task back if the process is stopped, and return whether it was held."""
        if self._stopped:
            self._held.append((runner, task))
        return self._stopped


_PROCESS: Final[ContextVar[Process]] = ContextVar("process")
_reschedule: Final = Runner.reschedule


def _hold_or_reschedule(runner: Runner, task: Task, *outcome: Any) -> None:
    _reschedule(runner, task, *outcome)
    process = task.context.get(_PROCESS)
    if process is not None and process.holds_back(runner, task):
        runner.runq.pop()


Runner.reschedule = _hold_or_reschedule  # type: ignore[method-assign, assignment]
