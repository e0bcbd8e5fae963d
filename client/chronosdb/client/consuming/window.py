"""A subscription's limit on the deliveries of one node; see `windows.py`."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.wire import messages as m

#: Nothing waits longer than this for a node to answer a window that has opened.
_ANSWER_S: Final = 0.5


class Window:
    """A subscription's window on one node. `on_answer` is called when `is_asking` ends."""

    def __init__(
        self, connection: Connection, subscription: int, on_answer: Callable[[], None]
    ) -> None:
        self._connection = connection
        self._subscription = subscription
        self._on_answer = on_answer
        self._now_s = loop_clock()
        #: As the node has last said in `Sharing`.
        self.is_shared = False
        self._until: int | None = None
        self._is_idle = False
        #: The request that is not encoded yet, and the one whose response ends `is_asking`.
        self._queued: ResponseFuture | None = None
        self._awaited: ResponseFuture | None = None
        self._deadline_s = math.inf

    def is_closed(self, received: int) -> bool:
        """Tell whether the node may send nothing beyond the `received` events."""
        return self._until is not None and self._until <= received

    def is_asking(self, received: int) -> bool:
        """Tell whether the window has just opened, so that waiting events may be on their way."""
        is_pending = self._awaited is not None and self._now_s() < self._deadline_s
        return is_pending and not self.is_closed(received)

    def set(self, room: int | None, received: int, *, is_idle: bool) -> bool:
        """Let the node send `room` more events, or decide itself. Return whether that is news."""
        until = None if room is None else received + room
        was_closed = self.is_closed(received)
        if until == self._until or (was_closed and room == 0):
            return False
        self._until = until
        self._is_idle = is_idle
        if self._queued is None or self._queued.resolved:
            reply = self._queued = self._connection.send_deferred(self._make)
            reply.then(lambda _response: self._answered(reply))
        if room and (was_closed or self._awaited is not None) and not self._queued.resolved:
            self._awaited = self._queued
            self._deadline_s = min(self._deadline_s, self._now_s() + _ANSWER_S)
        return True

    def _make(self, request: int) -> m.Window:
        self._queued = None
        return m.Window(request, self._subscription, self._until, self._is_idle)

    def _answered(self, reply: ResponseFuture) -> None:
        if reply is self._awaited:
            self._awaited = None
            self._deadline_s = math.inf
            self._on_answer()
        elif self._awaited is not None:  # The node responds, so the later request is worth a wait.
            self._deadline_s = self._now_s() + _ANSWER_S
