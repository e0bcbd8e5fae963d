"""Timing and limits of heartbeats, elections and reassignments."""

from dataclasses import dataclass

from chronosdb.node.replication.quorum import DEFAULT_REPLICATION


@dataclass(frozen=True, slots=True)
class ControllerOptions:
    """Settings for heartbeats, leader leases and reassignments.

    Every node must use the same values. Otherwise the controller could replace a partition leader
    whose lease is still valid.
    """

    heartbeat_interval_ms: int = 250
    #: How long a node may lead after its last heartbeat that was answered.
    lease_ms: int = 1_000
    #: How far a node's clock may be from the others'.
    max_clock_skew_ms: int = 1_000
    #: Partitions that may be building a new replica at the same time.
    moves_in_flight: int = 8
    #: Rate limit for transfers back to preferred leaders.
    returns_per_s: int = 16
    #: How long a node must have been alive before leaderships go back to it.
    settled_ms: int = 5_000

    #: The replicas of a topic that has no number of its own, if there are enough machines.
    replication: int = DEFAULT_REPLICATION
    #: The maximum number of Raft voters; 0: chosen from the cluster size.
    voters: int = 0

    #: Reassignments to a node are replanned after it has been down this long.
    gone_ms: int = 60_000
    #: Whether replicas move to a new node, or to spread them better, without an operator's request.
    auto_rebalance: bool = False

    #: False for the workers of a standalone node, none of which could take over from another.
    can_fail_over: bool = True

    def __post_init__(self) -> None:
        assert 0 < 2 * self.heartbeat_interval_ms <= self.lease_ms, self
        assert self.max_clock_skew_ms > 0, self
        assert self.moves_in_flight > 0, self
        assert self.returns_per_s > 0, self

    @property
    def lease_s(self) -> float:
        """The seconds for which a node may lead partitions after an acknowledged heartbeat."""
        return self.lease_ms / 1000

    @property
    def all_read_s(self) -> float:
        """The time in seconds needed to get a fresh clock reading from every live node."""
        return 3 * self.heartbeat_interval_ms / 1000

    @property
    def fence_s(self) -> float:
        """The heartbeat timeout after which a node is fenced. Its lease has expired by then."""
        return 1.5 * self.lease_s
