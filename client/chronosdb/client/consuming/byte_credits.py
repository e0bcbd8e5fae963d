"""Limits the bytes that a node may deliver: to the room in the buffer, and to the link's window.

The window keeps the responses to pings, acks and a handler's own calls from waiting behind a whole
buffer of deliveries (guarantee I42).
"""


class ByteCredits:
    """One subscription's bytes on one node, which may send `first` of them without a grant.

    Invariant: the granted, the spare and the buffered bytes total `buffer_bytes`.
    """

    def __init__(self, buffer_bytes: int = 0, first: int = 0) -> None:
        self._buffer_bytes = buffer_bytes
        self._window = first
        #: On their way, or still the node's to send. The last delivery can overdraw them.
        self._granted = first
        self._spare = buffer_bytes - first

    @property
    def is_due(self) -> bool:
        """Whether a grant is worth a message of its own."""
        return 0 < self._window <= 2 * min(self._spare, self._window - self._granted)

    def receive(self, nbytes: int, window: int) -> None:
        """Record a delivery, and the link's present window."""
        self._granted -= nbytes
        self._window = min(window, self._buffer_bytes)

    def free(self, nbytes: int) -> None:
        """Record that a delivery has left the buffer."""
        self._spare += nbytes

    def grant(self) -> int:
        """Return the bytes to grant now."""
        nbytes = max(0, min(self._spare, self._window - self._granted))
        self._spare -= nbytes
        self._granted += nbytes
        return nbytes
