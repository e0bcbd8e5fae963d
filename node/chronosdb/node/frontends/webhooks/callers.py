"""The tasks that make a webhook's calls. They are reused, which costs less than one for each call."""

from collections import deque
from collections.abc import Awaitable, Callable

import trio

from chronosdb.node.frontends.webhooks.request import Delivery


class Callers:
    """Runs `deliver` for every event at once. The nursery can end only after `close`.

    `deliver` also gets the scope of its task, which may be cancelled only until it returns.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        deliver: Callable[[Delivery, trio.CancelScope], Awaitable[None]],
    ) -> None:
        self._nursery = nursery
        self._deliver = deliver
        #: Invariant: for each of these, a task is about to run.
        self._events = deque[Delivery]()
        self._idle: list[trio.lowlevel.Task] = []
        self._is_closed = False

    def start(self, event: Delivery) -> None:
        """Begin a delivery, even in a cancelled nursery, so that it can hand its event back."""
        self._events.append(event)
        if self._idle:
            trio.lowlevel.reschedule(self._idle.pop())
        else:
            self._nursery.start_soon(self._serve)

    def end_idle(self) -> None:
        """End the tasks that have no call."""
        while self._idle:
            trio.lowlevel.reschedule(self._idle.pop())

    def close(self) -> None:
        """Let every task end with its call."""
        self._is_closed = True
        self.end_idle()

    async def _serve(self) -> None:
        with trio.CancelScope() as scope:
            while self._events:
                await self._deliver(self._events.popleft(), scope)
                if self._is_closed or scope.cancel_called:
                    return
                self._idle.append(trio.lowlevel.current_task())
                await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
