"""Tells a node which events are about to start, and checks that it still serves this consumer.

A node takes back the unannounced events of a consumer that falls silent. So an event starts only
after a `Starting` message that covers it is written, and only if the node was heard just before: the
process may have been frozen, and what it has read may be long out of date (guarantee I30).

A node's events are numbered from 0 in the order of their arrival.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from chronosdb.client.consuming.node_clock import NodeClock
from chronosdb.client.network.connection import Connection
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.wire import messages as m

#: How long a sign of life from the node lets events start. A node keeps the events of a lost
#: connection for this long, and those of a silent one for longer.
FRESH_S: Final = 0.5
#: One announcement covers the events that are likely to start within this time.
_AHEAD_S: Final = 0.02
#: It covers at most this many times as many as the previous one did.
_GROWTH: Final = 4
#: From this many on, it also covers events that have not arrived yet, which saves most messages.
_MANY: Final = 64


class Starts:
    """The starts of the events from one node. `on_ready` is called when more of them may start."""

    def __init__(
        self,
        connection: Connection,
        subscription: int,
        clock: NodeClock,
        on_ready: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._subscription = subscription
        self._clock = clock
        self._on_ready = on_ready
        self.now_s = loop_clock()
        self.received = 0
        #: No event from this number on has started. Other threads may raise it.
        self.started = 0
        #: The events below this number may start, until `fresh_until_s`.
        self.announced = 0
        self.fresh_until_s = -math.inf
        #: When the present wait for a write or for the node began, if there is one.
        self.waiting_since_s: float | None = None
        self._is_pinging = False
        #: The `announced` of the latest message, which may not be written yet.
        self._wanted = 0
        #: The time and `started` of the latest announcement.
        self._last_s = -math.inf
        self._last_started = 0

    def note_delivery(self, age_s: float) -> None:
        """Count a delivery that the node sent `age_s` before it was read as a sign of life."""
        self.fresh_until_s = max(self.fresh_until_s, self._connection.received_s - age_s + FRESH_S)

    def try_start(self, number: int) -> bool:
        """Tell whether an event may start now, and if so keep it announced. Thread-safe."""
        if number >= self.announced or self.now_s() >= self.fresh_until_s:
            return False
        if number >= self.started:  # No thread switch can separate this from the next line.
            self.started = number + 1
        return number < self.announced  # The event loop may be in `retract` just now.

    def prepare(self, number: int, count: int) -> None:
        """Do what is missing before `count` events can start, from the one with this number on."""
        now_s = self.now_s()
        if self.waiting_since_s is None:
            self.waiting_since_s = now_s
        if number >= self._wanted:
            recent = self.started - self._last_started
            likely = recent * _AHEAD_S / max(now_s - self._last_s, _AHEAD_S / _GROWTH)
            self._last_s = now_s
            self._last_started = self.started
            self._wanted = number + max(count, int(likely))
            if likely < _MANY:
                self._wanted = min(self._wanted, self.received)
            self._send()
        if now_s >= self.fresh_until_s and not self._is_pinging:
            self._ping(FRESH_S)

    @property
    def is_ahead(self) -> bool:
        """Whether some announced events have not started."""
        return self._wanted > self.started

    def retract(self, before_s: float) -> None:
        """Take back an announcement from before a time, as far as its events have not started."""
        if self.is_ahead and self._last_s <= before_s and self.waiting_since_s is None:
            self.announced = 0  # First, because another thread may be starting an event.
            self.announced = self._wanted = self.started
            self._send()

    def confirm_taken_back(self) -> None:
        """Answer `TakenBack`, once its events are dropped."""
        self._send(confirms=True)

    def _send(self, *, confirms: bool = False) -> None:
        def make() -> m.Starting:
            self._connection.after_write(partial(self._written, self._wanted))
            return m.Starting(self._subscription, self.started, self._wanted, confirms)

        self._connection.send_one_way(make)

    def _written(self, announced: int) -> None:
        self.announced = min(announced, self._wanted)
        self._end_wait()

    def _ping(self, limit_s: float) -> None:
        """Ask for a sign of life. A response that takes longer than `limit_s` may be out of date."""
        sent_s = self.now_s()

        def on_response(response: m.Answer) -> None:
            self._is_pinging = False
            now_s = self.now_s()
            if not isinstance(response, m.Pong):
                return
            if now_s - sent_s > limit_s:
                self._ping(2 * (now_s - sent_s))  # The network may just be slow.
                return
            self.fresh_until_s = now_s + FRESH_S
            self._clock.doubt()
            self._clock.observe(response.server_ms, now_s)
            self._end_wait()

        self._is_pinging = True
        self._connection.send_request(m.Ping).then(on_response)

    def _end_wait(self) -> None:
        if not self._is_pinging and self.waiting_since_s is not None:
            self.waiting_since_s = None
            self._on_ready()
