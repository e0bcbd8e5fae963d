"""The resources that a node uses for a number of events."""

from bench.load import EVENT_BYTES
from bench.node_process import NodeProcess


class Usage:
    """A node's resource use since this object was created; peak memory since node start."""

    def __init__(self, node: NodeProcess) -> None:
        self._node = node
        self._cpu_s = node.cpu_s()
        self._io = node.io_counters()

    def figures(self, events: int) -> dict[str, float]:
        """Return the cost so far of sending `events` events to a client."""
        io = self._node.io_counters()
        sent_bytes = events * EVENT_BYTES
        return {
            "node CPU µs/event": (self._node.cpu_s() - self._cpu_s) / events * 1e6,
            "read B/B": (io["rchar"] - self._io["rchar"]) / sent_bytes,
            "disk B/B": (io["read_bytes"] - self._io["read_bytes"]) / sent_bytes,
            "peak RSS MB": self._node.peak_rss_bytes() / 1e6,
        }
