"""Notices that the machine was suspended, so that no event starts on a lease that has ended (I30).

Leases are counted on the monotonic clock, which stands still during a suspend. The wall clock goes
on, so the difference between the two grows. An event must then be claimed if it may have been sent
before the suspend, which holds for all that arrive until the node has answered a new ping. A step of
the wall clock looks the same, and costs only those claims.
"""

from collections.abc import Callable
from typing import Final

from chronosdb.client.network.connection import Connection
from chronosdb.wire import messages as m

#: A shorter suspend is within the margin by which a node keeps leases.
_GAP_S: Final = 0.25


class Suspends:
    """Watches for suspends on behalf of one connection. `uncounted_s` is that of `Seams`."""

    def __init__(self, connection: Connection, uncounted_s: Callable[[], float]) -> None:
        self._connection = connection
        self.uncounted_s = uncounted_s
        #: The reading at a moment before the node sent what arrives now.
        self._known_s = uncounted_s()
        self._is_pinging = False

    def has_occurred_since(self, reading_s: float) -> bool:
        """Tell whether there was a suspend after a reading of `uncounted_s`. Thread-safe."""
        return self.uncounted_s() - reading_s > _GAP_S

    def before_delivery(self) -> float:
        """Return a reading from before the node sent the delivery that has just arrived."""
        reading_s = self.uncounted_s()
        self._known_s = min(self._known_s, reading_s)  # The wall clock may have been set back.
        if reading_s - self._known_s > _GAP_S and not self._is_pinging:

            def on_response(response: m.Answer) -> None:
                self._is_pinging = False
                if isinstance(response, m.Pong):
                    self._known_s = reading_s

            self._is_pinging = True
            self._connection.send_request(m.Ping).then(on_response)
        return self._known_s
