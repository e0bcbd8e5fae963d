"""Problems of the whole cluster, found by comparing the metadata with the nodes' responses.

The metadata alone is not enough: without a majority it cannot change, and goes on showing a healthy cluster.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from chronosdb.node.configuration.worker_addresses import start_order
from chronosdb.node.controller.failure_domains import outages
from chronosdb.node.health.report import abbreviated
from chronosdb.node.peers.fanout_messages import NodeReading
from chronosdb.node.replication.quorum import default_min_insync
from chronosdb.node.runtime.scheduling.yielder import Yielder
from chronosdb.raft import ClusterView, NodeState, TopicInfo
from chronosdb.raft.machine.by_machine import MachineOf, machine_count
from chronosdb.raft.machine.sites import sites_of
from chronosdb.wire import messages as m
from chronosdb.wire.problems import NODE_SLOW, NOTICE, ProblemKind


@dataclass(slots=True)
class PartitionSurvey:
    """Cluster-wide counts of partitions, leaders and replicas, and the problems found in them."""

    total: int = 0
    moving: int = 0
    #: Partitions by node.
    led: Counter[str] = field(default_factory=Counter)
    replicas: Counter[str] = field(default_factory=Counter)
    #: Partitions by kind of problem.
    affected: Counter[ProblemKind] = field(default_factory=Counter)
    problems: list[m.Problem] = field(default_factory=list)


async def survey_partitions(
    view: ClusterView,
    readings: Mapping[str, NodeReading],
    *,
    expect_replicas: bool,
    heard: Collection[str] = (),
) -> PartitionSurvey:
    """Check each partition's leader and replicas against the nodes' status reports, `readings`.

    The nodes in `heard` are known to be running, with or without a report.
    """
    survey = PartitionSurvey()
    yielder = Yielder()
    running = {*readings, *heard}
    up = {
        name
        for name, node in view.nodes.items()
        if name in running and node.state in {NodeState.ALIVE, NodeState.DRAINING}
    }
    machine_of = view.machine_of()
    unserved = {(name, *one) for name, reading in readings.items() for one in reading.unserved}
    for topic in view.topics.values():
        affected: dict[ProblemKind, list[int]] = {}
        for index, leader in enumerate(topic.leaders):
            survey.total += 1
            if topic.target(index):
                survey.moving += 1
            survey.led[leader] += 1
            survey.replicas.update(topic.replicas[index])
            served = leader in running and (leader, topic.id, index) not in unserved
            for kind in _faults(
                topic, index, up, machine_of, served=served, expect_replicas=expect_replicas
            ):
                survey.affected[kind] += 1
                affected.setdefault(kind, []).append(index)
            await yielder.step()
        survey.problems += [_topic_problem(topic.name, *one) for one in affected.items()]
    return survey


def _faults(
    topic: TopicInfo,
    index: int,
    up: set[str],
    machine_of: MachineOf,
    *,
    served: bool,
    expect_replicas: bool,
) -> Iterator[ProblemKind]:
    isr = topic.isrs[index]
    running = up.intersection(isr)
    in_sync = len(running)
    machines = machine_count(running, machine_of)
    bound_for = topic.target(index) or topic.replicas[index]
    wanted = len(topic.target(index)) or max(
        len(topic.replicas[index]), topic.settings.get("replication", 1)
    )
    min_insync = topic.settings.get("min_insync") or default_min_insync(wanted)
    machines_needed = min(machine_count(isr, machine_of), min_insync)
    if not served:
        yield ProblemKind.NO_LEADER
    elif in_sync < min(len(isr), min_insync) or machines < machines_needed:
        yield ProblemKind.NO_QUORUM
    if in_sync < wanted or machines < machine_count(bound_for, machine_of):
        yield ProblemKind.UNDER_REPLICATED
    if expect_replicas and wanted == 1:
        yield ProblemKind.SINGLE_REPLICA


def _topic_problem(topic: str, kind: ProblemKind, partitions: Sequence[int]) -> m.Problem:
    if kind is ProblemKind.SINGLE_REPLICA:
        return kind.problem(
            f"topic {topic} has a single replica, so one failed disk loses events; unless it is"
            f" about to follow a cluster that has just grown, add replicas with `chronos cluster set-replication {topic} COPIES`",
            topic=topic,
        )
    fault = {
        ProblemKind.NO_LEADER: "has no leader",
        ProblemKind.NO_QUORUM: "has too few replicas to commit",
        ProblemKind.UNDER_REPLICATED: "is under-replicated",
    }[kind]
    noun = "partition" if len(partitions) == 1 else "partitions"
    return kind.problem(
        f"topic {topic} {fault} in {noun} {abbreviated(partitions)}; see"
        f" `chronos cluster status --topic {topic}`",
        topic=topic,
    )


def two_replica_notices(view: ClusterView, machines: int) -> Iterator[m.Problem]:
    """Give a notice for each topic that has two replicas, although there are machines for three."""
    for topic in view.topics.values() if machines > 2 else ():
        if topic.settings.get("replication") == 2:
            message = (
                f"topic {topic.name} has two replicas, so while one is down, it stops or"
                " acknowledges events on one disk; add a third with"
                f" `chronos cluster set-replication {topic.name} 3`"
            )
            yield m.Problem("two_replicas", NOTICE, "", topic.name, message)


def metadata_problems(
    voters: Sequence[str], leader: str, answering: Collection[str]
) -> Iterator[m.Problem]:
    """Report a problem if no majority of Raft voters responds, or if there is no Raft leader."""
    missing = [voter for voter in voters if voter not in answering]
    if 2 * len(missing) >= len(voters):
        yield ProblemKind.NO_MAJORITY.problem(
            f"no majority: {len(voters) - len(missing)} of {len(voters)} voters responded; start or"
            f" reconnect {abbreviated(missing)}"
        )
    elif not leader:
        yield ProblemKind.NO_METADATA_LEADER.problem(
            "the metadata has no leader; if this lasts, check the network between the voters"
        )


def single_points_of_failure(
    view: ClusterView, running: Collection[str], *, is_problem: bool
) -> Iterator[m.Problem]:
    """Report each machine and rack whose loss would stop the metadata or a partition (I32)."""
    members = [info for info in view.nodes.values() if not info.has_left]
    down = {*view.nodes, *view.voters}.difference(running)
    partitions = ((topic, isr) for topic in view.topics.values() for isr in topic.isrs)
    for outage in outages(sites_of(members), view.voters, partitions, down):
        problem = ProblemKind.SINGLE_POINT_OF_FAILURE.problem(outage.describe())
        yield problem if is_problem else replace(problem, severity=NOTICE)


def node_problems(
    nodes: Sequence[m.NodeState], *, is_standalone: bool = False, slow: Collection[str] = ()
) -> Iterator[m.Problem]:
    """Report nodes that are down, and differing time zone data or cron library versions."""
    machines: dict[str, list[m.NodeState]] = {}
    for node in nodes:
        judged = replace(node, reached=True) if node.name in slow else node
        machines.setdefault(node.machine_name, []).append(judged)
    for name, members in machines.items():
        yield from _machine_problems(name, members, is_standalone=is_standalone)
    calendars: dict[str, list[str]] = {}
    for node in nodes:
        if node.calendar:
            calendars.setdefault(node.calendar, []).append(node.name)
    if len(calendars) > 1:
        found = "; ".join(f"{abbreviated(names)}: {one}" for one, names in calendars.items())
        yield ProblemKind.CALENDAR_MISMATCH.problem(
            f"nodes may compute schedules differently ({found}); install the same releases on all"
        )


def _machine_problems(
    name: str, nodes: Sequence[m.NodeState], *, is_standalone: bool
) -> Iterator[m.Problem]:
    """Report a machine's nodes that are down. If all of them are, that is one problem."""
    missing = [node for node in nodes if not node.reached and not _is_retired(node)]
    if missing and not is_standalone and not any(node.reached for node in nodes):
        message = (
            f"{'machine' if nodes[1:] else 'node'} {name} does not respond; start it, or replace it:"
            " after the loss of its disk, run `chronos cluster replace` on it, and if it is gone for"
            f" good, `chronos cluster remove {name} --force`, which gives up any data that has no"
            " other replica"
        )
        yield ProblemKind.NODE_DOWN.problem(message, node=name)
        return
    for node in nodes:
        if node in missing:
            message = f"node {node.name} does not respond; see its machine's log"
            if is_standalone:
                message += (
                    ". If its files are lost, run `chronos backup restore`, which returns all workers"
                    " to the time of the backup"
                )
            elif node is not min(nodes, key=lambda one: start_order(one.name, one.peer_address)):
                message += (
                    f". If its files are lost, run `chronos cluster remove {node.name} --force`"
                )
            yield ProblemKind.NODE_DOWN.problem(message, node=node.name)
        elif node.state == NodeState.FENCED:
            message = f"node {node.name} is fenced and leads nothing; check its log and its clock"
            yield ProblemKind.NODE_DOWN.problem(message, node=node.name)


def slow_notices(nodes: Collection[str]) -> Iterator[m.Problem]:
    """Give a notice for each node that is running, but did not report in time."""
    for node in sorted(nodes):
        message = (
            f"node {node} is running, but too slow to report, so its own problems are not listed;"
            " check its load and its network"
        )
        yield m.Problem(NODE_SLOW, NOTICE, node, "", message)


def shared_addresses(nodes: Sequence[m.NodeState]) -> Iterator[m.Problem]:
    """Give a notice for each client address that several nodes advertise."""
    holders: dict[str, list[str]] = {}
    for node in nodes:
        if node.address and node.reached:
            holders.setdefault(node.address, []).append(node.name)
    for address, names in holders.items():
        if names[1:]:
            message = (
                f"nodes {abbreviated(names)} are all advertised at {address}, so clients reach only"
                " one of them; give each machine its own `advertise` host, or its own `workers_port`"
            )
            yield m.Problem("address_shared", NOTICE, "", "", message)


def _is_retired(node: m.NodeState) -> bool:
    """Tell whether nothing depends on a node, such as a drained worker that is no longer started."""
    return node.state == NodeState.DRAINING and not node.copies and not node.votes
