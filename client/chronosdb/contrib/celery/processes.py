"""Holds each task back until a process of the prefork pool can take it.

A slot of the worker's semaphore does not mean that. billiard frees one more for each child that
exits, a larger pool gets two for each new child, and a child has its slot before it has started.
So we count the pool's idle processes against the tasks that are on their way to one.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from chronosdb.contrib.celery.internals import has_idle_processes, write_queued_jobs


class Line:
    """The tasks that have a slot, and wait for a process. Only the worker's event loop uses it."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[Any, Any, Callable[[], None]]] = deque()
        #: The requests that have been given a process, and whose early acks are in flight.
        self._promised: list[Any] = []
        self._is_moving = False

    def join(self, request: Any, pool: Any, start: Callable[[], None]) -> None:
        """Call `start` once a process is free for a request, in the order of arrival."""
        self._waiting.append((request, pool, start))
        self.move()

    def promise(self, request: Any) -> None:
        """Keep a process for a request that is not in the pool yet."""
        self._promised.append(request)

    def redeem(self, request: Any) -> None:
        """Stop keeping a process for a request."""
        self._promised = [one for one in self._promised if one is not request]

    def move(self) -> None:
        """Start the tasks for which there are processes. The event loop calls this in each turn."""
        if self._is_moving or not self._waiting:
            return
        self._is_moving = True  # A task that may not start frees its slot, and so another joins.
        try:
            self._promised = [one for one in self._promised if _is_current(one)]
            while self._waiting and self._move_first():
                pass
        finally:
            self._is_moving = False

    def _move_first(self) -> bool:
        request, pool, start = self._waiting[0]
        if request.message.channel.connection is None:  # Its message is back in the queue.
            self._waiting.popleft()
            return True
        if not has_idle_processes(pool, len(self._promised) + 1):
            return False
        self._waiting.popleft()
        start()
        write_queued_jobs(pool)
        return True


def _is_current(request: Any) -> bool:
    """Tell whether a request's early ack will still be answered."""
    return request.message.channel.connection is not None and not request.acknowledged
