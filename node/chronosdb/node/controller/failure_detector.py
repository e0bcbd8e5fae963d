"""Failure detection (no I/O): heartbeat timeouts, clock skew and leader eligibility.

Times are monotonic seconds supplied by the caller. A node with a skewed clock must not lead,
because it would fire events early or late (guarantee I17).
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from statistics import median_low
from types import MappingProxyType

from chronosdb.node.controller.messages import ClockReading, Heartbeat
from chronosdb.node.replication.quorum import has_quorum
from chronosdb.raft import ClusterView, NodeInfo, NodeState
from chronosdb.raft.machine.by_machine import SEPARATE, MachineOf, by_machine


@dataclass(frozen=True, slots=True)
class LastHeartbeat:
    """A node's last heartbeat."""

    at_s: float
    heartbeat: Heartbeat
    #: The start of the current run of heartbeats without a timeout.
    since_s: float
    #: The start of the timeout: `at_s` plus the length of local stalls since.
    silent_s: float
    #: The first heartbeat that this process received from the node.
    first_s: float


class FailureDetector:
    """Tracks the heartbeats that this node receives, even while it is not the controller."""

    def __init__(self, fence_s: float, now_s: float) -> None:
        self._fence_s = fence_s
        self._heartbeats: dict[str, LastHeartbeat] = {}
        #: The start of the timeout for nodes that never sent a heartbeat.
        self._in_charge_s = now_s

    def record_heartbeat(self, node: str, heartbeat: Heartbeat, now_s: float) -> None:
        """Record a heartbeat, unless it is a delayed one from before the sender's last stop."""
        last = self._heartbeats.get(node)
        if last is not None and _order(heartbeat) < _order(last.heartbeat):
            return
        incarnations = (
            last is not None
            and last.heartbeat.incarnation == heartbeat.incarnation
            and now_s - last.at_s <= self._fence_s
        )
        since_s = last.since_s if last is not None and incarnations else now_s
        first_s = now_s if last is None else last.first_s
        self._heartbeats[node] = LastHeartbeat(now_s, heartbeat, since_s, now_s, first_s)

    def became_controller(self, now_s: float) -> None:
        """Record the time at which this node became the controller.

        For a node that has sent no heartbeat yet, the heartbeat timeout counts from this time.
        """
        self._in_charge_s = now_s

    def exclude_stall(self, since_s: float, now_s: float) -> None:
        """Extend all heartbeat timeouts by the time for which this node itself was stalled.

        The timeouts are not restarted, or a node that stalls often would never detect a failure.
        """

        def later(silent_s: float) -> float:
            return now_s - max(0.0, since_s - silent_s)

        self._in_charge_s = later(self._in_charge_s)
        self._heartbeats = {
            node: replace(last, silent_s=later(last.silent_s))
            for node, last in self._heartbeats.items()
        }

    def last(self, node: str) -> LastHeartbeat | None:
        """Return a node's last heartbeat, if any."""
        return self._heartbeats.get(node)

    def forget(self, node: str) -> None:
        """Stop tracking a removed node."""
        self._heartbeats.pop(node, None)

    def has_timed_out(self, node: str, now_s: float) -> bool:
        """Return whether a node's heartbeats have timed out or ended, so that it must be fenced."""
        last = self._heartbeats.get(node)
        has_left = last is not None and last.heartbeat.leaves
        return has_left or self.heartbeat_age_s(node, now_s) > self._fence_s

    def misses_responses(self, node: str) -> bool:
        """Return whether `node` reports that its heartbeats have gone unanswered for too long.

        This reveals a one-way network failure: heartbeats arrive, but the responses are lost. The
        time before the first heartbeat arrived does not count, because this node may have been down.
        """
        if (last := self._heartbeats.get(node)) is None:
            return False
        return min(last.heartbeat.unanswered_ms / 1000, last.at_s - last.first_s) > self._fence_s

    def heartbeat_age_s(self, node: str, now_s: float) -> float:
        """Return the seconds since the last heartbeat from `node`.

        Time during which the local process was stalled does not count.
        """
        last = self._heartbeats.get(node)
        return now_s - (self._in_charge_s if last is None else last.silent_s)

    def followed_until_s(
        self, leader: str, voters: Sequence[str], lease_s: float, now_s: float
    ) -> float:
        """Return the time until which `leader` is certain to be the only active controller.

        Each heartbeat names the Raft leader that its sender follows. The result is the last time at
        which a majority of voters named this leader, plus the lease duration. Electing another
        leader would need a vote from that majority.
        """
        times = sorted((self._followed_s(leader, voter, now_s) for voter in voters), reverse=True)
        return times[len(times) // 2] + lease_s if times else now_s + lease_s

    def _followed_s(self, leader: str, voter: str, now_s: float) -> float:
        if voter == leader:
            return now_s
        last = self._heartbeats.get(voter)
        if last is None or last.heartbeat.follows != leader:
            return float("-inf")
        return last.at_s

    def current(self, now_s: float) -> dict[str, Heartbeat]:
        """Return the last heartbeat of each node that has not timed out."""
        return {
            node: last.heartbeat
            for node, last in self._heartbeats.items()
            if not self.has_timed_out(node, now_s)
        }

    def readings(self, now_s: float) -> dict[str, ClockReading]:
        """Return the measured clock offset of each node whose heartbeats have not timed out."""
        current = self.current(now_s).items()
        return {node: one.reading for node, one in current if one.reading is not None}


def _order(heartbeat: Heartbeat) -> tuple[int, bool]:
    return heartbeat.incarnation, heartbeat.leaves


def skewed_clocks(
    readings: Mapping[str, ClockReading],
    max_ms: int,
    before: Collection[str],
    machine_of: MachineOf = SEPARATE,
) -> dict[str, int]:
    """Find the nodes whose clocks differ from the median clock by more than `max_ms`.

    Returns each such node's difference in ms. A machine has one clock, however many nodes read it.
    With an even number of clocks, any time between the two middle ones counts as the median.

    `before` lists the nodes that the previous check found. If a measurement is too imprecise to
    decide, the previous result for that node is kept.
    """
    ahead = {node: -reading.ahead_ms for node, reading in readings.items()}
    if not ahead:
        return {}
    machines = by_machine(ahead, machine_of).values()
    times = sorted(median_low(ahead[node] for node in nodes) for nodes in machines)
    low, high = times[(len(times) - 1) // 2], times[len(times) // 2]
    off = {node: ms - min(max(ms, low), high) for node, ms in ahead.items()}
    return {
        node: ms
        for node, ms in off.items()
        if abs(ms) + (1 if node in before else -1) * readings[node].error_ms > max_ms
    }


@dataclass(frozen=True, slots=True)
class LeaderEligibility:
    """A snapshot of which nodes may lead partitions."""

    #: Nodes that may keep leading, and may be elected if there is no better candidate.
    electable: frozenset[str]
    #: The able nodes that accept more leaderships.
    assignable: frozenset[str]
    #: Unhealthy nodes that the metadata shows as alive.
    lost: tuple[NodeInfo, ...]
    #: Healthy nodes that the metadata shows as fenced.
    back: tuple[NodeInfo, ...]
    #: Healthy nodes that the metadata shows as lost.
    found: tuple[NodeInfo, ...] = ()
    #: Nodes whose disks hang or are slow. None of them is assignable.
    slow: frozenset[str] = frozenset()
    #: Nodes that keep failing, and have not been well for long enough.
    unsteady: frozenset[str] = frozenset()
    machine_of: MachineOf = field(default_factory=dict)
    #: Nodes that have sent no heartbeat since their start. A node opens its replicas first.
    unheard: frozenset[str] = frozenset()
    #: For each electable node with a broken path, the electable nodes at the other end.
    unreached: Mapping[str, frozenset[str]] = field(default_factory=dict)
    #: Until this time, a node that was fenced may still have its lease.
    old_leases_end_s: float = -inf

    @property
    def preferred(self) -> frozenset[str]:
        """The nodes that should lead wherever one of them can."""
        return self.assignable - self.unsteady

    def can_commit(self, node: str, *groups: Collection[str]) -> bool:
        """Return False if broken paths keep `node` from a quorum of each of some groups of nodes.

        For a partition, pass its replicas as well as its ISR, which a leader can grow.
        """
        if node not in self.unreached:
            return True
        reached = self.electable - self.unreached[node]
        return any(has_quorum(group, reached) for group in groups)


def assess_eligibility(
    view: ClusterView,
    detector: FailureDetector,
    skewed: Collection[str],
    now_s: float,
    *,
    slow: frozenset[str] = frozenset(),
    unsteady: frozenset[str] = frozenset(),
    crashed: Collection[str] = (),
    old_leases_s: Mapping[str, float] = MappingProxyType({}),
) -> LeaderEligibility:
    """Decide which nodes may lead partitions, from their state, heartbeats and clock skew.

    A `crashed` node is only reported as lost. It must be fenced in the metadata before it is
    replaced, so that every later controller knows of its lease.
    """
    nodes = [node for node in view.nodes.values() if not node.has_left]
    healthy = {
        node.node
        for node in nodes
        if node.node not in skewed
        and not detector.has_timed_out(node.node, now_s)
        and not detector.misses_responses(node.node)
    }
    reporting = {
        node.node for node in nodes if node.node in healthy and _has_heartbeat(detector, node)
    }
    electable = {
        node.node
        for node in nodes
        if node.node in healthy
        and node.state is not NodeState.FENCED
        # A node never heard from gets a grace period; a restarted one must send a heartbeat.
        and (node.node in reporting or detector.last(node.node) is None)
    }
    assignable = {
        node.node
        for node in nodes
        if node.node in electable and node.state is NodeState.ALIVE and not _resigns(detector, node)
    }
    heartbeats = detector.current(now_s)
    staying = healthy.difference(crashed)
    # A node that renewed its old lease would not have to catch up on the metadata first.
    leased = (node for node, heartbeat in heartbeats.items() if heartbeat.has_lease)
    returning = reporting.difference(leased, old_leases_s, crashed)
    return LeaderEligibility(
        electable=frozenset(electable),
        assignable=frozenset(assignable) - slow,
        lost=tuple(n for n in nodes if n.state is NodeState.ALIVE and n.node not in staying),
        back=tuple(n for n in nodes if n.state is NodeState.FENCED and n.node in returning),
        found=tuple(n for n in nodes if n.state is NodeState.LOST and n.node in reporting),
        slow=slow,
        unsteady=unsteady,
        machine_of=view.machine_of(),
        unheard=frozenset(n.node for n in nodes if not _has_heartbeat(detector, n)),
        unreached=_broken_paths(heartbeats, electable),
        old_leases_end_s=max(old_leases_s.values(), default=-inf),
    )


def _broken_paths(
    heartbeats: Mapping[str, Heartbeat], nodes: set[str]
) -> dict[str, frozenset[str]]:
    """Find the paths between `nodes` that either end reports as broken."""
    ends: dict[str, frozenset[str]] = {}
    for node in nodes.intersection(heartbeats):
        for peer in nodes.intersection(heartbeats[node].unreached):
            ends[node] = ends.get(node, frozenset()) | {peer}
            ends[peer] = ends.get(peer, frozenset()) | {node}
    return ends


def _has_heartbeat(detector: FailureDetector, node: NodeInfo) -> bool:
    """Return whether a node has sent a heartbeat since the metadata last recorded it starting."""
    last = detector.last(node.node)
    return last is not None and last.heartbeat.incarnation == node.incarnation


def _resigns(detector: FailureDetector, node: NodeInfo) -> bool:
    last = detector.last(node.node)
    return last is not None and last.heartbeat.resigns
