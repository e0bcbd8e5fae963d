"""Election rules (no I/O): which partitions need a leader, when to wait, and which replica wins.

At cluster startup, elections wait briefly for preferred leaders. Otherwise the fastest node would
win every partition and then transfer most of them, each at the cost of an election and a reopen.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from chronosdb.node.controller.failure_detector import FailureDetector, LeaderEligibility
from chronosdb.node.replication.messages import Trust
from chronosdb.node.replication.quorum import meets_every_quorum, quorum
from chronosdb.raft import NO_LEADER, ClusterView, PartitionChange, TopicInfo
from chronosdb.raft.machine.by_machine import SEPARATE, MachineOf, by_machine

#: (topic id, partition).
Key: TypeAlias = tuple[int, int]

#: The cluster is starting while all eligible nodes have appeared within this time.
_STARTS_S: Final = 30.0
#: The longest wait after the most recent node appeared.
_ARRIVAL_WAIT_S: Final = 5.0


class ReplicaPosition(NamedTuple):
    """The end of a replica's log, as reported to the controller during a leader election."""

    #: The epoch of the last record.
    last_epoch: int
    #: The synced LSN.
    end_lsn: int
    trust: Trust = Trust.WITNESS


def winner(
    isr: Sequence[str],
    positions: Mapping[str, ReplicaPosition],
    fit: Sequence[str],
    machine_of: MachineOf = SEPARATE,
) -> str | None:
    """Choose the new leader. Return None if no candidate is sure to have all committed records.

    `fit` lists the candidates in order of preference. The most up-to-date log wins.

    Every committed record is on a majority of the in-sync replicas (ISR). Let k be the size of a
    majority minus the number of replicas that did not respond. At least k responders then have all
    committed records. A candidate is safe if its log is among the k most up to date.

    A replica whose disk may have been restored from an old copy is treated as not responding
    (guarantee I18). If this leaves k below 1 although the whole ISR responded, such replicas do
    count. In that case, only the most up-to-date log is safe.

    The nodes of a machine share a disk. They are one witness, and a doubt about one's disk is a
    doubt about all.
    """
    positions = _with_shared_doubts(positions, machine_of)
    responded = _logs(isr, positions, Trust.WITNESS)
    overlap = _overlap(isr, responded, machine_of)
    if overlap < 1 and all(node in positions for node in isr):
        responded = _logs(isr, positions, Trust.UNVERIFIED)
        overlap = min(1, _overlap(isr, responded, machine_of))
    if overlap < 1:
        return None
    least = sorted(responded.values(), reverse=True)[overlap - 1]
    electable = [node for node in fit if node in responded and responded[node] >= least]
    # `max` takes the first of equals.
    return max(electable, key=responded.__getitem__, default=None)


def _overlap(isr: Sequence[str], responded: Collection[str], machine_of: MachineOf) -> int:
    """Return how many of the responders are sure to have all committed records."""
    if not meets_every_quorum(isr, responded, machine_of):
        return 0
    return quorum(len(isr)) - (len(isr) - len(responded))


def _with_shared_doubts(
    positions: Mapping[str, ReplicaPosition], machine_of: MachineOf
) -> dict[str, ReplicaPosition]:
    judged = dict(positions)
    for nodes in by_machine(positions, machine_of).values():
        if any(positions[node].trust is Trust.UNVERIFIED for node in nodes):
            for node in nodes:
                trust = max(positions[node].trust, Trust.UNVERIFIED)
                judged[node] = positions[node]._replace(trust=trust)
    return judged


def _logs(
    isr: Sequence[str], positions: Mapping[str, ReplicaPosition], worst: Trust
) -> dict[str, tuple[int, int]]:
    return {
        node: (one.last_epoch, one.end_lsn)
        for node, one in positions.items()
        if node in isr and one.trust <= worst
    }


@dataclass(frozen=True, slots=True)
class PartitionLeadership:
    """One partition's leader, epoch and replicas, from the metadata."""

    topic: str
    topic_id: int
    partition: int
    version: int
    leader: str
    epoch: int
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    #: The desired leader; empty means the first replica.
    wanted: str = ""

    @property
    def key(self) -> Key:
        """The topic id and partition index."""
        return self.topic_id, self.partition

    @property
    def next_epoch(self) -> int:
        """The leader epoch that the partition's next leader will have."""
        return self.epoch + 1


def leadership_of(topic: TopicInfo, p: int, wanted: str = "") -> PartitionLeadership:
    """Return the leader, epoch and replicas of partition number `p` of a topic."""
    return PartitionLeadership(
        topic.name,
        topic.id,
        p,
        topic.versions[p],
        topic.leaders[p],
        topic.epochs[p],
        topic.replicas[p],
        topic.isrs[p],
        wanted,
    )


def needed_elections(
    view: ClusterView, eligibility: LeaderEligibility, refused: Mapping[Key, int]
) -> list[PartitionLeadership]:
    """List the partitions whose leader is missing, is ineligible, or has asked to be replaced."""
    return [
        leadership_of(topic, p)
        for topic in view.topics.values()
        for p, leader in enumerate(topic.leaders)
        if topic.replicas[p]
        and (leader not in eligibility.electable or refused.get((topic.id, p)) == topic.epochs[p])
    ]


def must_step_down(leadership: PartitionLeadership, eligibility: LeaderEligibility) -> bool:
    """Tell whether a leader could not finish its writes, for a slow disk or the lack of a quorum."""
    return leadership.leader in eligibility.slow or not eligibility.can_commit(
        leadership.leader, leadership.isr, leadership.replicas
    )


def election_result(
    leadership: PartitionLeadership,
    positions: Mapping[str, ReplicaPosition],
    eligibility: LeaderEligibility,
) -> PartitionChange | None:
    """Return the metadata change that elects a leader, or None if no replica can safely win yet."""
    fit = sorted(
        (node for node in leadership.isr if node in eligibility.electable),
        key=_preference(leadership, eligibility),
    )
    able = [one for one in fit if eligibility.can_commit(one, leadership.isr, leadership.replicas)]
    choose = partial(winner, leadership.isr, positions, machine_of=eligibility.machine_of)
    leader = choose(able) or choose(fit)
    return None if leader is None else leader_change(leadership, leader)


def leader_change(leadership: PartitionLeadership, leader: str) -> PartitionChange:
    """Build the metadata change that sets or removes a partition's leader.

    The in-sync replica set stays the same, because only a leader can shrink it safely.
    """
    return PartitionChange(
        leadership.topic,
        leadership.partition,
        leadership.version,
        leader,
        leadership.replicas,
        leadership.isr,
        anew=leader != NO_LEADER,
    )


def leader_removals(
    leaderships: list[PartitionLeadership], eligibility: LeaderEligibility
) -> Iterator[PartitionChange]:
    """Yield changes that remove ineligible leaders, so that clients stop using them."""
    for leadership in leaderships:
        if leadership.leader not in {NO_LEADER, *eligibility.electable}:
            yield leader_change(leadership, NO_LEADER)


def _preference(
    leadership: PartitionLeadership, eligibility: LeaderEligibility
) -> Callable[[str], tuple[bool, bool, bool, int]]:
    def key(node: str) -> tuple[bool, bool, bool, int]:
        return (
            node != leadership.wanted,
            node not in eligibility.assignable,
            node in eligibility.unsteady,
            leadership.replicas.index(node),
        )

    return key


def awaited_nodes(
    view: ClusterView,
    eligibility: LeaderEligibility,
    detector: FailureDetector,
    reaches: Callable[[str], bool],
    now_s: float,
) -> frozenset[str]:
    """Return the nodes that leader elections should wait for while the cluster starts.

    These nodes are connected but have not sent a heartbeat yet.
    """
    ages_s = [now_s - last.since_s for n in eligibility.electable if (last := detector.last(n))]
    if not ages_s or max(ages_s) > _STARTS_S or min(ages_s) > _ARRIVAL_WAIT_S:
        return frozenset()
    return frozenset(
        node.node
        for node in view.nodes.values()
        # A node whose heartbeats stopped has failed, and is not waited for.
        if not node.has_left and not detector.last(node.node) and reaches(node.node)
    )


def can_wait(leadership: PartitionLeadership, nodes: Collection[str]) -> bool:
    """Return whether an election should wait because the preferred leader is still starting."""
    preferred = leadership.wanted or leadership.replicas[0]
    return preferred in nodes and preferred in leadership.isr
