"""Builds the cluster status from the metadata, the controller and each node's own report."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.metadata import version
from typing import Final

import msgspec
import trio

from chronosdb.node.health.availability import (
    metadata_problems,
    node_problems,
    shared_addresses,
    single_points_of_failure,
    slow_notices,
    survey_partitions,
    two_replica_notices,
)
from chronosdb.node.health.hot_partition import if_useful
from chronosdb.node.health.report import (
    Check,
    bounded,
    notice_metrics,
    problem_metric,
    worst_first,
)
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.errors import no_topic
from chronosdb.raft import ClusterView, NodeInfo, TopicInfo
from chronosdb.raft import NodeState as State
from chronosdb.raft.machine.by_machine import MachineOf
from chronosdb.raft.machine.sites import count_machines, sites_of
from chronosdb.sched import TZDATA_RELEASE
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.problems import NOTICE, ProblemKind

#: How long a status request waits for unresponsive nodes.
_WITHIN_MS: Final = 1_500
#: A node counts as up for this long after a heartbeat.
_HEARD_MS: Final = 1_000
#: An answer to a ping that arrives this soon after a request may have been sent before it.
_IN_FLIGHT_S: Final = 0.25

_version = cache(version)


@dataclass(frozen=True, slots=True)
class LocalStatus:
    """Sources of the status information that only this node has."""

    #: Each node's heartbeat status, if this node is the controller.
    heard: Callable[[], Sequence[f.HeartbeatStatus]] = tuple
    #: The lag of each replica of a topic's partitions that this node leads.
    lags: Callable[[TopicInfo], Sequence[f.Lag]] = lambda _topic: ()
    #: See `NodeReading.unserved`; None on a standalone node.
    unserved: Callable[[], Awaitable[Sequence[tuple[int, int]]]] | None = None
    disk_bytes: Callable[[], tuple[int, int] | None] = lambda: None
    #: Whether a peer has answered a ping after a time.
    has_answered: Callable[[str, float], bool] = lambda _node, _since_s: False


@dataclass(slots=True)
class _Reports:
    """The merged status reports of the nodes that responded."""

    readings: dict[str, f.NodeReading] = field(default_factory=dict)
    heard: dict[str, f.HeartbeatStatus] = field(default_factory=dict)
    #: Replica lag in bytes, by (partition, node).
    lags: dict[tuple[int, str], int] = field(default_factory=dict)
    #: The nodes that gave no report in time, although they were running meanwhile.
    slow: set[str] = field(default_factory=set)


class Overview:
    """Reports the status of the whole cluster from any node."""

    def __init__(
        self,
        cluster_id: str,
        node_id: str,
        *,
        metadata: Metadata,
        readings: LocalStatus,
        fanout: Fanout,
        one_machine: bool,
        requires_redundancy: bool = False,
    ) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._metadata = metadata
        self._readings = readings
        self._fanout = fanout
        #: On one machine a single replica is no problem: a second would share its disk.
        self._one_machine = one_machine
        #: Whether a single point of failure is a problem, and not only a notice.
        self._requires_redundancy = requires_redundancy
        self._checks: list[Check] = []
        #: Returns the busy share of this node's event loop, if it is known.
        self.busy: Callable[[], float | None] = lambda: None
        # Read at the start: an upgrade may replace the files under a running node.
        self._version = _version("chronosdb")
        self._calendar = f"tzdata {TZDATA_RELEASE}, cronsim {_version('cronsim')}"
        fanout.serve(f.ReadNode, self._serve)

    def add_check(self, check: Check) -> None:
        """Register a health check whose problems appear in status, metrics and alerts."""
        self._checks.append(check)

    async def metrics(self) -> list[Metric]:
        """Return the cluster's problems and notices, and this node's disk space, as metrics."""
        cluster, _ = await self.describe(None)
        problems = cluster.problems or []
        metrics = [problem_metric(problems), *notice_metrics([*problems, *(cluster.notices or ())])]
        if (sizes := self._readings.disk_bytes()) is not None:
            free, logs = sizes
            metrics += [
                single_metric("disk_free_bytes", "Free space on the data volume.", free),
                single_metric("log_bytes", "Size of this node's logs, followers included.", logs),
            ]
        return metrics

    async def describe(self, topic: str | None) -> tuple[m.ClusterState, list[m.PartitionState]]:
        """Return the cluster's status, and the status of `topic`'s partitions if given.

        Raises:
            NotFound: the topic does not exist.
        """
        reports = await self._collect(topic)
        view = self._metadata.view
        partitions: list[m.PartitionState] = []
        if topic is not None:
            info = view.topics.get(topic)
            if info is None:
                raise no_topic(topic)
            machine_of = view.machine_of()
            partitions = [
                _partition(info, p, reports.lags, machine_of) for p in range(info.partitions)
            ]
        return await self._cluster(view, reports), partitions

    async def _collect(self, topic: str | None) -> _Reports:
        """Collect status reports, omitting nodes that do not respond."""
        since_s = trio.current_time() + _IN_FLIGHT_S
        responses: Mapping[str, f.NodeReading | ChronosError]
        if not self._fanout.has_peers:  # It may not be registered in the metadata yet.
            responses = {self._node_id: await self._read(topic)}
        else:
            nodes = self._metadata.view.nodes.values()
            names = [node.node for node in nodes if node.state is not State.LEFT]
            request = f.ReadNode(topic)
            responses = await self._fanout.each(names, request, f.NodeReading, within_ms=_WITHIN_MS)
        reports = _Reports()
        for name, response in responses.items():
            if isinstance(response, f.NodeReading):
                reports.readings[name] = response
                reports.heard.update({one.node: one for one in response.heard})
                reports.lags.update(
                    {(lag.partition, lag.node): lag.nbytes for lag in response.lags}
                )
            elif name == self._node_id or self._readings.has_answered(name, since_s):
                reports.slow.add(name)
        return reports

    async def _cluster(self, view: ClusterView, reports: _Reports) -> m.ClusterState:
        members = {name: info for name, info in sorted(view.nodes.items()) if not info.has_left}
        machines = count_machines(sites_of(members.values()))
        expect_replicas = machines > 1 and not self._one_machine
        # A node that the controller hears from is serving, even if this node cannot reach it.
        heard = {name for name, one in reports.heard.items() if one.silent_ms < _HEARD_MS}
        heard |= reports.slow
        answering = {*reports.readings, *reports.slow}
        survey = await survey_partitions(
            view, reports.readings, expect_replicas=expect_replicas, heard=heard
        )
        voters = view.voters or (self._node_id,)
        nodes = [
            _node(info, name in voters, reports, survey.led[name], survey.replicas[name])
            for name, info in members.items()
        ]
        leader = self._metadata.leader or ""
        if leader not in answering:
            leader = ""
        shared = [
            *metadata_problems(voters, leader, answering),
            *node_problems(nodes, is_standalone=self._one_machine, slow=reports.slow),
        ]
        reported = [problem for one in reports.readings.values() for problem in one.problems]
        reported += bounded(slow_notices(reports.slow))
        if not self._one_machine:
            reported += bounded(shared_addresses(nodes))
            reported += bounded(two_replica_notices(view, machines))
            running = {*reports.readings, *heard}
            found = single_points_of_failure(view, running, is_problem=self._requires_redundancy)
            reported += bounded(found)
        local = [one for one in reported if one.severity != NOTICE]
        notices = [one for one in reported if one.severity == NOTICE]
        return m.ClusterState(
            cluster_id=self._cluster_id,
            answered_by=self._node_id,
            leader=leader,
            nodes=nodes,
            partitions=survey.total,
            leaderless=survey.affected[ProblemKind.NO_LEADER],
            behind=survey.affected[ProblemKind.UNDER_REPLICATED],
            moving=survey.moving,
            problems=worst_first([*shared, *bounded(survey.problems), *local]),
            notices=if_useful(notices, (node.busy for node in nodes)),
        )

    async def _serve(self, _peer: str, request: f.ReadNode) -> f.NodeReading:
        return await self._read(request.topic)

    async def _run_checks(self) -> list[m.Problem]:
        """Run the checks together, because each wait takes a pass of a loop that may be busy."""
        found: list[list[m.Problem]] = [[] for _ in self._checks]

        async def run(index: int) -> None:
            found[index] += await self._checks[index]()

        await run_each(range(len(found)), run, limit=len(found))
        return [problem for own in found for problem in own]

    async def _read(self, topic: str | None) -> f.NodeReading:
        readings = self._readings
        info = self._metadata.view.topics.get(topic) if topic is not None else None
        lags = [] if info is None else list(readings.lags(info))
        problems = bounded(await self._run_checks())
        return f.NodeReading(
            self._version,
            list(readings.heard()),
            lags,
            problems=tuple(
                msgspec.structs.replace(one, node=one.node or self._node_id) for one in problems
            ),
            unserved=() if readings.unserved is None else tuple(await readings.unserved()),
            calendar=self._calendar,
            disk_bytes=readings.disk_bytes(),
            busy=self.busy(),
        )


def _node(info: NodeInfo, votes: bool, reports: _Reports, led: int, copies: int) -> m.NodeState:
    heard = reports.heard.get(info.node)
    reading = reports.readings.get(info.node)
    free_bytes, log_bytes = (reading and reading.disk_bytes) or (None, None)
    return m.NodeState(
        name=info.node,
        address=info.address,
        peer_address=info.peer_address,
        rack=info.rack,
        state=info.state.value,
        votes=votes,
        reached=reading is not None,
        silent_ms=None if heard is None else heard.silent_ms,
        ahead_ms=None if heard is None else heard.ahead_ms,
        version="" if reading is None else reading.version,
        led=led,
        copies=copies,
        calendar="" if reading is None else reading.calendar,
        free_bytes=free_bytes,
        log_bytes=log_bytes,
        busy=None if reading is None else reading.busy,
        machine=info.machine,
    )


def _partition(
    info: TopicInfo, partition: int, lags: Mapping[tuple[int, str], int], machine_of: MachineOf
) -> m.PartitionState:
    leaving = info.leaving(partition, machine_of)
    copies = [
        m.CopyState(
            node,
            in_sync=node in info.isrs[partition],
            leaving=node in leaving,
            lag_bytes=lags.get((partition, node)),
        )
        for node in info.replicas[partition]
    ]
    return m.PartitionState(partition, info.leaders[partition], info.epochs[partition], copies)
