"""Finds crashed nodes before their heartbeats time out, and tracks their leases (no I/O).

A node *looks crashed* if a majority of the voters finds its connections closed and its port
refusing, or if its supervisor has seen it exit. A firewall can make a living node look so. Epochs
keep that node from committing, but it may deliver events until its lease ends. Its successors
therefore only take publishes until then, and the node itself stays fenced.

Epochs do not keep it from acknowledging with `acks=leader`, and a failover would lose those events.
A node therefore announces such acks before the first, and a refusing port is then not enough.

A heartbeat timeout proves only that this controller has granted no lease. The former controller may
have heard the node until it was replaced, so its last grants are awaited in the same way.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from math import inf
from typing import Final

from chronosdb.node.controller.messages import Heartbeat
from chronosdb.raft import NodeInfo, NodeState

#: A lease is taken to last this many times its length, for clocks that run at different rates.
_MARGIN: Final = 1.25


def look_crashed(heartbeats: Mapping[str, Heartbeat], voters: Collection[str]) -> set[str]:
    """Return the nodes that look crashed, given the nodes' current heartbeats."""
    witnesses = Counter(
        node for voter in voters if voter in heartbeats for node in heartbeats[voter].refusing
    )
    refusing = {node for node, count in witnesses.items() if 2 * count > len(voters)}
    refusing -= {node for node, heartbeat in heartbeats.items() if heartbeat.acks_alone}
    return refusing.union(*(heartbeat.exited for heartbeat in heartbeats.values()))


class OldLeases:
    """The leases that may outlast their nodes' fencing.

    Every voter tracks them, since it may become the controller meanwhile. The metadata does not say
    why a node was fenced, so only the controller that did it can rule such a lease out.
    """

    def __init__(self, lease_s: float, now_s: float) -> None:
        self._wait_s = _MARGIN * lease_s
        self._started_s = now_s
        self._nodes: Mapping[str, NodeInfo] | None = None
        #: By node, the incarnation that may have a lease, and the latest time for its end.
        self._leases: dict[str, tuple[int, float]] = {}
        #: The nodes that this controller is fencing for another reason than a crash.
        self.explained: Collection[str] = ()
        #: When another controller is last known to have granted a lease, to any node.
        self._foreign_s = -inf

    def add(self, nodes: Iterable[NodeInfo], granted_s: float) -> None:
        """Note that some nodes may have been granted a lease as late as `granted_s`."""
        for node in nodes:
            lease = node.incarnation, granted_s + self._wait_s
            self._leases[node.node] = max(lease, self._leases.get(node.node, lease))

    def note_foreign_grant(self, granted_s: float) -> None:
        """Note that another controller has granted some node a lease at `granted_s`."""
        self._foreign_s = max(self._foreign_s, granted_s)

    def add_unheard(self, nodes: Iterable[NodeInfo], now_s: float) -> None:
        """Note the leases that another controller may have granted to nodes that are silent here."""
        if self._foreign_s + self._wait_s > now_s:
            self.add(nodes, self._foreign_s)

    def end(self, node: str) -> None:
        """Note that a node has reported having no lease."""
        self._leases.pop(node, None)

    def follow(
        self, nodes: Mapping[str, NodeInfo], has_left: Collection[str], now_s: float
    ) -> None:
        """Note the nodes that were fenced since the last call, except those that `has_left` names."""
        before, self._nodes = self._nodes, nodes
        if nodes is before:
            return
        fenced = [one for one in nodes.values() if one.state is NodeState.FENCED]
        if before is None:
            self.add((one for one in fenced if one.incarnation), self._started_s)
            return
        for node in fenced:
            old = before.get(node.node)
            is_new = old is not None and old.state is not NodeState.FENCED
            if is_new and node.node not in self.explained and node.node not in has_left:
                self.add([node], now_s)

    def ends_s(self, now_s: float) -> dict[str, float]:
        """Return when each lease that may still run has ended. A restart ends one at once."""
        nodes = self._nodes or {}
        self._leases = {
            name: (incarnation, end_s)
            for name, (incarnation, end_s) in self._leases.items()
            if end_s > now_s and name in nodes and nodes[name].incarnation == incarnation
        }
        return {name: end_s for name, (_, end_s) in self._leases.items()}
