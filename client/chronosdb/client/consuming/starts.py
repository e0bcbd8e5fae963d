"""Tells a node which events are about to start, and checks that it still serves this consumer.

A node takes back the unannounced events of a consumer that falls silent. So an event starts only
after a `Starting` message that covers it has been written, and only if the node was heard from just
before. The second condition is needed because the process may have been frozen, so that the
messages it has read are long out of date (guarantee I30).

A node's events are numbered from 0 in the order of their arrival.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from chronosdb.client.consuming.node_clock import NodeClock
from chronosdb.client.network.connection import Connection
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.wire import messages as m

#: After a sign of life from the node, events may start for this long. A node keeps the
#: unstarted events of a lost connection for the same time, and those of a silent one for longer.
FRESH_S: Final = 0.5
#: One announcement covers the events that are likely to start within this time.
_AHEAD_S: Final = 0.02
#: An announcement looks ahead by at most this many times the events started since the previous one.
_GROWTH: Final = 4
#: If at least this many events are likely to start, an announcement also covers events that have
#: not arrived yet. That saves most of the messages.
_MANY: Final = 64


class Starts:
    """Announces the starts of one node's events, and tracks which of them may start now.

    `on_ready` is called when a wait for an announcement or for a sign of life has ended.
    """

    def __init__(
        self,
        connection: Connection,
        subscription: int,
        clock: NodeClock,
        on_ready: Callable[[], None],
    ) -> None:
        self.connection = connection
        self._subscription = subscription
        self._clock = clock
        self._on_ready = on_ready
        self.now_s = loop_clock()
        #: The number of events that have arrived from the node.
        self.received = 0
        #: No event from this number on has started. Other threads may raise it.
        self.started = 0
        #: The events below this number may start, until the connection's `fresh_until_s`.
        self.announced = 0
        #: Since when an event has waited for an announcement to be written or a ping to be
        #: answered.
        self.waiting_since_s: float | None = None
        self._is_pinging = False
        #: The `announced` of the latest message, which may not be written yet.
        self._wanted = 0
        #: The time and `started` of the latest announcement.
        self._last_s = -math.inf
        self._last_started = 0

    def note_delivery(self, age_s: float) -> None:
        """Count a delivery that the node sent `age_s` before it was read as a sign of life."""
        until_s = self.connection.received_s - age_s + FRESH_S
        self.connection.fresh_until_s = max(self.connection.fresh_until_s, until_s)

    def allowed_until(self, now_s: float) -> int:
        """Return the number of the first event that may not start. A silent node allows none."""
        return self.announced if now_s < self.connection.fresh_until_s else 0

    def try_start(self, number: int) -> bool:
        """Return whether event `number` may start now. Thread-safe.

        If it may, it is counted as started, so that `retract` leaves it announced.
        """
        if number >= self.allowed_until(self.now_s()):
            return False
        if number >= self.started:  # No thread switch can separate this from the next line.
            self.started = number + 1
        return number < self.announced  # The event loop may be in `retract` just now.

    def prepare(self, number: int, count: int) -> None:
        """Prepare the start of `count` events, from event `number` on.

        Announce them unless that was done already, together with those that are likely to follow
        soon. Ping the node if it has not been heard from recently.
        """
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
        if now_s >= self.connection.fresh_until_s and not self._is_pinging:
            self._ping(FRESH_S)

    @property
    def is_ahead(self) -> bool:
        """Whether some announced events have not started."""
        return self._wanted > self.started

    def retract(self, before_s: float) -> None:
        """Withdraw the announcement of the unstarted events, if it was made by `before_s`."""
        if self.is_ahead and self._last_s <= before_s and self.waiting_since_s is None:
            # Block all starts first, because another thread may be in `try_start`.
            self.announced = 0
            self.announced = self._wanted = self.started
            self._send()

    def confirm_taken_back(self) -> None:
        """Answer `TakenBack`, once its events are dropped."""
        self._send(confirms=True)

    def _send(self, *, confirms: bool = False) -> None:
        def make() -> m.Starting:
            self.connection.after_write(partial(self._written, self._wanted))
            return m.Starting(self._subscription, self.started, self._wanted, confirms)

        self.connection.send_one_way(make)

    def _written(self, announced: int) -> None:
        """Let the announced events start, now that their `Starting` message has been written."""
        self.announced = min(announced, self._wanted)
        self._end_wait()

    def _ping(self, limit_s: float) -> None:
        """Ping the node for a sign of life.

        A response that takes longer than `limit_s` may be out of date, as after a freeze of this
        process. The node is then pinged again, with a longer limit.
        """
        sent_s = self.now_s()

        def on_response(response: m.Answer) -> None:
            self._is_pinging = False
            now_s = self.now_s()
            if not isinstance(response, m.Pong):
                return
            if now_s - sent_s > limit_s:
                self._ping(2 * (now_s - sent_s))  # The network may just be slow.
                return
            self.connection.fresh_until_s = now_s + FRESH_S
            self._clock.doubt()
            self._clock.observe(response.server_ms, now_s)
            self._end_wait()

        self._is_pinging = True
        self.connection.send_request(m.Ping).then(on_response)

    def _end_wait(self) -> None:
        if not self._is_pinging and self.waiting_since_s is not None:
            self.waiting_since_s = None
            self._on_ready()
