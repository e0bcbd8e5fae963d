"""An estimate of a node's wall clock, which tells when events expire and how old messages are."""

import math


class NodeClock:
    """A lower bound of a node's wall clock. It does not depend on the client's wall clock."""

    def __init__(self) -> None:
        #: The node's time minus the event loop's time, from the message that was delayed least.
        self._offset_ms = -math.inf
        self._doubted = False

    def observe(self, sent_ms: int, received_s: float) -> float:
        """Record that a message sent at node time `sent_ms` was read at loop time `received_s`.

        Return by how many seconds it was delayed, compared with the message that was delayed least.
        """
        offset_ms = sent_ms - received_s * 1000
        if self._doubted or offset_ms > self._offset_ms:
            self._offset_ms = offset_ms
            self._doubted = False
        return (self._offset_ms - offset_ms) / 1000

    def doubt(self) -> None:
        """Let the next message replace the estimate, in case the node's clock was set back."""
        self._doubted = True

    def at(self, loop_s: float) -> float:
        """Convert an event loop time to the node's time in epoch ms."""
        return loop_s * 1000 + self._offset_ms
