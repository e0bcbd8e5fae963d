"""Remembers recent failures, so that a node that keeps failing waits longer to lead (no I/O).

Failures are read from the metadata, so all voters count the same ones, and none mistakes its own
pause or isolation for a failure of the others.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final

from chronosdb.raft import NodeInfo, NodeState

#: How long a failure counts.
_MEMORY_S: Final = 3600.0
#: Each further failure multiplies the delay, up to a limit.
_GROWTH: Final = 3
_DELAY_MAX_S: Final = 600.0
_FAILURES_MAX: Final = 1000


class FailureHistory:
    """The times of each node's recent failures."""

    def __init__(self, settled_s: float) -> None:
        self._settled_s = settled_s
        self._nodes: Mapping[str, NodeInfo] = {}
        self._failed_s: dict[str, list[float]] = {}

    def follow(
        self, nodes: Mapping[str, NodeInfo], was_serving: Callable[[str], bool], now_s: float
    ) -> None:
        """Count the nodes that were fenced or restarted since the last call.

        `was_serving` tells whether a node was sending heartbeats and had not announced a stop.
        """
        before, self._nodes = self._nodes, nodes
        if nodes is before:
            return
        for name, node in nodes.items():
            old = before.get(name)
            if node.has_left:
                self._failed_s.pop(name, None)
            elif old is not None and _has_failed(old, node) and was_serving(name):
                self.add(name, now_s)

    def add(self, node: str, now_s: float) -> None:
        """Count a failure."""
        self._failed_s[node] = [*self._recent(node, now_s)[-_FAILURES_MAX:], now_s]

    def count(self, node: str, now_s: float) -> int:
        """Return the number of a node's recent failures."""
        return len(self._recent(node, now_s))

    def delays_s(self, nodes: Collection[str], now_s: float) -> dict[str, float]:
        """Return how long each repeatedly failing one of `nodes` must be well before it leads.

        Failures count only beyond those of the steadiest node, since some node has to lead.
        """
        if not self._failed_s:
            return {}
        counts = {node: self.count(node, now_s) for node in nodes}
        usual = min(counts.values(), default=0) + 1
        return {
            node: min(_DELAY_MAX_S, self._settled_s * _GROWTH ** min(count - usual, 32))
            for node, count in counts.items()
            if count > usual
        }

    def _recent(self, node: str, now_s: float) -> list[float]:
        return [at_s for at_s in self._failed_s.get(node, ()) if now_s - at_s < _MEMORY_S]


def _has_failed(old: NodeInfo, new: NodeInfo) -> bool:
    is_gone = new.state is NodeState.FENCED or new.incarnation != old.incarnation
    return old.state is NodeState.ALIVE and is_gone
