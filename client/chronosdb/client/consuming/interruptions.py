"""Events whose `with` block or transaction was cancelled.

A timeout around the block is a failed attempt, and a shutdown is not. Both arrive as the same
exception, so we hold the event until the application shows which it was. If it goes on consuming,
the event is nacked. If it ends its subscription, the event is released.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.chunk import OPEN, Slice
from chronosdb.client.consuming.delivery import Settler
from chronosdb.client.consuming.inbox import Inbox

#: We assume that a shutdown cancels all tasks within this time. Until it has passed, another task's
#: request for an event does not prove that the application goes on; only the cancelled task's does.
SHUTDOWN_S: Final = 1.0
_REASON: Final = "the handler timed out or was cancelled"


class _Held(NamedTuple):
    slices: Sequence[Slice]
    task: int
    shutdown_by_s: float


class Interruptions:
    """The cancelled events of one subscription that are neither nacked nor released yet."""

    def __init__(self, settler: Settler, inbox: Inbox, tasks: TaskGroup) -> None:
        self._settler = settler
        self._inbox = inbox
        self._tasks = tasks
        self.held: list[_Held] = []

    def add(self, slices: Sequence[Slice], error: BaseException) -> None:
        """Hold the events of a block that `error` ended, or release them if it is a shutdown."""
        if self._inbox.closed or isinstance(error, SystemExit | KeyboardInterrupt | GeneratorExit):
            self._settle(slices, failed=False)
            return
        by_s = anyio.current_time() + SHUTDOWN_S
        self.held.append(_Held(slices, anyio.get_current_task().id, by_s))
        self._tasks.start_soon(self._check_at, by_s)

    def resume(self) -> None:
        """Nack the held events that have failed, now that the current task asks for more events.

        An event has failed if this same task was cancelled with it, or if a shutdown would have
        ended the subscription by now.
        """
        task = anyio.get_current_task().id
        now_s = anyio.current_time()
        held, self.held = self.held, []
        for entry in held:
            if entry.task == task or entry.shutdown_by_s <= now_s:
                self._settle(entry.slices, failed=True)
            else:
                self.held.append(entry)

    def end(self, error: BaseException | None) -> None:
        """Settle all held events, because the subscription ends with `error`.

        They are nacked if that is a timeout, and otherwise released.
        """
        timed_out = isinstance(error, TimeoutError) or type(error).__name__ == "TooSlowError"
        held, self.held = self.held, []
        for entry in held:
            self._settle(entry.slices, failed=timed_out)

    async def _check_at(self, time_s: float) -> None:
        """At `time_s`, release the held events if the subscription is closed.

        If a task is waiting for events instead, the application goes on, so treat that as `resume`.
        """
        while anyio.current_time() < time_s:  # noqa: ASYNC110 - asyncio may wake a task early
            await anyio.sleep_until(time_s)
        if self._inbox.closed:
            self.end(None)
        elif self._inbox.waiting:
            self.resume()

    def _settle(self, slices: Sequence[Slice], *, failed: bool) -> None:
        """Nack the events if they `failed` and the subscription is open, or else release them."""
        for part in slices:
            for event in part.events():
                if failed and event.chunk.marks[event.start] == OPEN and not self._inbox.closed:
                    self._settler.nack_soon((event,), _REASON)
                else:
                    self._settler.release(event)
