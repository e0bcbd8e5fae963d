"""A subscription's limit on the deliveries of one node; see `windows.py`."""

import math
from collections.abc import Callable
from typing import Final

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.wire import messages as m

#: Nothing waits longer than this for a node to answer a window that has opened.
_ANSWER_S: Final = 0.5
#: After this time, the slot is offered to other nodes too.
_LEAD_S: Final = 0.25
#: A node is taken to have a backlog after this many deliveries in a row that were asked for.
_STREAK: Final = 2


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
        self.may_have_events = True
        #: The events that have arrived, and the deliveries since a request last went unfilled.
        self._received = self._streak = 0
        self._until: int | None = None
        self._is_idle = False
        #: The request that is not encoded yet, and the one whose response ends `is_asking`.
        self._queued: ResponseFuture | None = None
        self._awaited: ResponseFuture | None = None
        self._asked_s = math.inf

    @property
    def is_closed(self) -> bool:
        """Whether the node may send nothing more."""
        return self._until is not None and self._until <= self._received

    @property
    def is_asking(self) -> bool:
        """Whether the window has just opened, so that waiting events may be on their way."""
        is_pending = self._awaited is not None and self._now_s() < self._asked_s + _ANSWER_S
        return is_pending and self.may_have_events and not self.is_closed

    @property
    def will_fill(self) -> bool:
        """Whether the node can be expected to send at once what it is asked for."""
        if self._streak < _STREAK or not self.may_have_events:
            return False
        return self.is_closed if self._awaited is None else self._now_s() < self._asked_s + _LEAD_S

    def note_sharing(self, message: m.Sharing) -> None:
        """Record what the node says of the group."""
        self.is_shared = message.is_shared
        self.may_have_events = message.has_events is not False
        self._streak = _STREAK if message.has_events else 0

    def note_delivery(self, received: int) -> None:
        """Record a delivery, after which `received` events have arrived in all."""
        self._received = received
        self._streak += 1

    def set(self, room: int | None, *, is_idle: bool) -> bool:
        """Let the node send `room` more events, or decide itself. Return whether that is news."""
        until = None if room is None else self._received + room
        was_closed = self.is_closed
        if until == self._until or (was_closed and room == 0):
            return False
        self._until = until
        self._is_idle = is_idle
        if self._queued is None or self._queued.resolved:
            reply = self._queued = self._connection.send_deferred(self._make)
            reply.then(lambda _response: self._answered(reply))
        if room and (was_closed or self._awaited is not None) and not self._queued.resolved:
            self._awaited = self._queued
            self._asked_s = min(self._asked_s, self._now_s())
        return True

    def _make(self, request: int) -> m.Window:
        self._queued = None
        return m.Window(request, self._subscription, self._until, self._is_idle)

    def _answered(self, reply: ResponseFuture) -> None:
        if reply is self._awaited:
            self._awaited = None
            self._asked_s = math.inf
            if not self.is_closed:
                self._streak = 0
                self._on_answer()
        elif self._awaited is not None:  # The node responds, so the later request is worth a wait.
            self._asked_s = self._now_s()
