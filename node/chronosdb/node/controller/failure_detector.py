"""Failure detection (pure): heartbeat timeouts, clock skew and leader eligibility.

Who was heard when (pure). Times are seconds of one monotonic clock, given by the caller.

Whose clock is too far from the others' (pure): it would fire early, or late (I17).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from chronosdb.node.controller.messages import ClockReading, Heartbeat
from chronosdb.raft import ClusterView, NodeInfo, NodeState


@dataclass(frozen=True, slots=True)
class LastHeartbeat:
    """A node's last heartbeat."""

    at_s: float
    beat: Heartbeat
    #: Since when it has been heard without a gap that would have fenced it.
    since_s: float
    #: From when on its silence counts: from `at_s`, and as much later as this node stood still since.
    silent_s: float


class FailureDetector:
    """The heartbeats that one node received, whether it is the controller or may be one day."""

    def __init__(self, fence_s: float, now_s: float) -> None:
        self._fence_s = fence_s
        self._heard: dict[str, LastHeartbeat] = {}
        #: From when on the silence of those counts who were never heard.
        self._in_charge_s = now_s

    def hear(self, node: str, beat: Heartbeat, now_s: float) -> None:
        """A heartbeat came. Those of an earlier life, late on their way, are not heard."""
        last = self._heard.get(node)
        if last is not None and beat.incarnation < last.beat.incarnation:
            return
        lives = (
            last is not None
            and last.beat.incarnation == beat.incarnation
            and now_s - last.at_s <= self._fence_s
        )
        since_s = last.since_s if last is not None and lives else now_s
        self._heard[node] = LastHeartbeat(now_s, beat, since_s, now_s)

    def became_controller(self, now_s: float) -> None:
        """Who was never heard has its time from now on; of the others it is known how silent they are."""
        self._in_charge_s = now_s

    def forgive(self, since_s: float, now_s: float) -> None:
        """This node stood still from then to now: nobody's silence meanwhile proves anything.

        What came before does, else a node that stands still often would never find anybody dead.
        """

        def later(silent_s: float) -> float:
            return now_s - max(0.0, since_s - silent_s)

        self._in_charge_s = later(self._in_charge_s)
        self._heard = {
            node: replace(heard, silent_s=later(heard.silent_s))
            for node, heard in self._heard.items()
        }

    def last(self, node: str) -> LastHeartbeat | None:
        """A node's last heartbeat, or None."""
        return self._heard.get(node)

    def forget(self, node: str) -> None:
        """It was removed."""
        self._heard.pop(node, None)

    def has_timed_out(self, node: str, now_s: float) -> bool:
        """Whether a node was not heard for so long that it is to be fenced."""
        return self.heartbeat_age_s(node, now_s) > self._fence_s

    def misses_responses(self, node: str) -> bool:
        """Whether a node speaks, and has not heard this one for so long that it can have no lease."""
        heard = self._heard.get(node)
        return heard is not None and heard.beat.unanswered_ms > 1000 * self._fence_s

    def heartbeat_age_s(self, node: str, now_s: float) -> float:
        """How long a node has not been heard."""
        heard = self._heard.get(node)
        return now_s - (self._in_charge_s if heard is None else heard.silent_s)

    def followed_until_s(
        self, leader: str, voters: Sequence[str], lease_s: float, now_s: float
    ) -> float:
        """Up to when `leader` surely is the only one: a majority of voters followed it a lease ago.

        Whoever leads next was elected by a majority, one of whom had stopped to follow before.
        """
        times = sorted((self._followed_s(leader, voter, now_s) for voter in voters), reverse=True)
        return times[len(times) // 2] + lease_s if times else now_s + lease_s

    def _followed_s(self, leader: str, voter: str, now_s: float) -> float:
        if voter == leader:
            return now_s
        heard = self._heard.get(voter)
        if heard is None or heard.beat.follows != leader:
            return float("-inf")
        return heard.at_s

    def readings(self, now_s: float) -> dict[str, ClockReading]:
        """What the nodes that are heard say of their clocks."""
        return {
            node: heard.beat.reading
            for node, heard in self._heard.items()
            if heard.beat.reading is not None and not self.has_timed_out(node, now_s)
        }


def skewed_clocks(
    readings: Mapping[str, ClockReading], max_ms: int, before: Collection[str]
) -> dict[str, int]:
    """The nodes whose clock is more than `max_ms` off, and how far it is ahead (milliseconds).

    Off from the median. Where there are two of them, an even number of clocks, anything between
    counts as right: of two clocks nobody knows which is wrong. A reading is believed as far as its
    round trip allows; who was found far off `before` must be surely right again.
    """
    ahead = {node: -reading.ahead_ms for node, reading in readings.items()}
    if not ahead:
        return {}
    times = sorted(ahead.values())
    low, high = times[(len(times) - 1) // 2], times[len(times) // 2]
    off = {node: ms - min(max(ms, low), high) for node, ms in ahead.items()}
    return {
        node: ms
        for node, ms in off.items()
        if abs(ms) + (1 if node in before else -1) * readings[node].error_ms > max_ms
    }


@dataclass(frozen=True, slots=True)
class LeaderEligibility:
    """The nodes, at one moment."""

    #: Whoever may go on leading, and may be elected where nobody better can.
    able: frozenset[str]
    #: Of them, whoever should be given more.
    willing: frozenset[str]
    #: Alive as the metadata says, and not so.
    lost: tuple[NodeInfo, ...]
    #: Fenced as the metadata says, and well.
    back: tuple[NodeInfo, ...]
    #: Given up as the metadata says, and well.
    found: tuple[NodeInfo, ...] = ()


def assess_eligibility(
    view: ClusterView, liveness: FailureDetector, skewed: Collection[str], now_s: float
) -> LeaderEligibility:
    """By what was heard of each, and by whose clock is wrong."""
    nodes = [node for node in view.nodes.values() if not node.has_left]
    well = {
        node.node
        for node in nodes
        if node.node not in skewed
        and not liveness.has_timed_out(node.node, now_s)
        and not liveness.misses_responses(node.node)
    }
    heard = {node.node for node in nodes if node.node in well and _is_heard(liveness, node)}
    able = {
        node.node
        for node in nodes
        if node.node in well
        and node.state is not NodeState.FENCED
        # One that nobody could hear yet has its time; one that began a new life must show itself.
        and (node.node in heard or liveness.last(node.node) is None)
    }
    willing = {
        node.node
        for node in nodes
        if node.node in able and node.state is NodeState.ALIVE and not _resigns(liveness, node)
    }
    return LeaderEligibility(
        able=frozenset(able),
        willing=frozenset(willing),
        lost=tuple(n for n in nodes if n.state is NodeState.ALIVE and n.node not in well),
        back=tuple(n for n in nodes if n.state is NodeState.FENCED and n.node in heard),
        found=tuple(n for n in nodes if n.state is NodeState.LOST and n.node in heard),
    )


def _is_heard(liveness: FailureDetector, node: NodeInfo) -> bool:
    """In the life that the metadata knows."""
    last = liveness.last(node.node)
    return last is not None and last.beat.incarnation == node.incarnation


def _resigns(liveness: FailureDetector, node: NodeInfo) -> bool:
    last = liveness.last(node.node)
    return last is not None and last.beat.resigns
