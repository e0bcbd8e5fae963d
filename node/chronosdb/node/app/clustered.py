"""The wiring of a clustered node: peers, controller and replication."""

import logging
from collections.abc import Collection, Sequence
from functools import partial
from itertools import count
from typing import Final

import msgspec
import trio

from chronosdb.node.api.backend import Administration
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.replicated_partitions import ReplicatedPartitions, assignment_of
from chronosdb.node.configuration.config import Config
from chronosdb.node.controller.controller import Controller
from chronosdb.node.controller.disk_space import DiskSpaceMonitor
from chronosdb.node.controller.isr_proposer import IsrProposer
from chronosdb.node.controller.lifecycle import HeartbeatSender, register_incarnation
from chronosdb.node.controller.operations import Operations
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.controller.slow_disks import DiskProbe
from chronosdb.node.datadir.bootstrap import (
    bootstrap_record_path,
    peer_addresses,
    read_previous_secret,
    read_secret,
)
from chronosdb.node.datadir.bootstrap_record import BootstrapRecord
from chronosdb.node.datadir.worker_identity import is_further_worker, is_worker
from chronosdb.node.groups.assigner import Assigner
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.lease_notices import notify_while_without_lease
from chronosdb.node.groups.owners import ClusterOwners
from chronosdb.node.groups.reporter import Reporter
from chronosdb.node.health.overview import LocalStatus, Overview
from chronosdb.node.health.replicas import (
    corrupt_replicas,
    rebuilding_replicas,
    replica_sizes,
    unserved_partitions,
)
from chronosdb.node.health.sick_nodes import sick_nodes
from chronosdb.node.health.storage import StorageCheck
from chronosdb.node.integrity.journal import JournalKeeper
from chronosdb.node.integrity.monitor import QuarantineMonitor
from chronosdb.node.integrity.watermarks import Watermarks
from chronosdb.node.metadata.founding import Founding
from chronosdb.node.metadata.metadata import Cluster, Metadata
from chronosdb.node.metadata.migration import ClusterMigration, unmarked_starts
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.monitoring.cluster_metrics import count_replicas, node_metrics, replica_metrics
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.handshake import LocalNode
from chronosdb.node.peers.listener import TLS_REQUIRED
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.replication.assignment import Assignment
from chronosdb.node.replication.departure import DepartureCheck
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.replication.quorum import DEFAULT_REPLICATION
from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.node.replication.rollback import RollbackGuard
from chronosdb.node.runtime.environment import Environment, address_in_errors, advertised_address
from chronosdb.node.runtime.life_cycle import Deadline, Stage
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.scrub.targets import ScrubTarget
from chronosdb.node.tls.node_tls import NodeTls
from chronosdb.raft import NO_LEADER, AdmitNode, SetMachine, TopicInfo
from chronosdb.wal.layout import DataDir, join
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

#: The interval between warnings while startup waits for a majority.
_EXPLAIN_S: Final = 5.0
#: How long a starting node expects an answer to its first dials. That time passes in steps, so that
#: a stall of the node costs its peers only one of them.
_FIRST_DIALS_S: Final = 2.0
_MAJORITY_POLL_S: Final = 0.05
_RETRY_S: Final = 0.5
_CLOCK_POLL_S: Final = 0.02
#: How long startup waits for the node lease. A node with a skewed clock gets none; it then serves
#: clients but leads no partitions.
_LEASE_WAIT_S: Final = 3.0
#: How long a node that leaves waits for the records of its partitions' leases.
_LEASE_RECORDS_S: Final = 0.5


class ClusterMode:
    """The components and the startup and shutdown steps specific to a node in a cluster."""

    def __init__(
        self,
        env: Environment,
        config: Config,
        cluster: Cluster,
        opener: PartitionOpener,
        directory: str,
    ) -> None:
        self._env = env
        self._config = config
        self._cluster = cluster
        self._me = me = cluster.bootstrap_record.node_id
        self.cluster_id = cluster.bootstrap_record.cluster_id
        calls = cluster.calls
        peers = cluster.peers
        options = _controller_options(config, of_workers=cluster.of_workers)
        data_dir = DataDir(config.data_dir)
        fences = Fences(env.disk, join(directory, "fences"))
        watermarks = Watermarks(env.disk, data_dir.watermarks)
        self._guard = _rollback_guard(env, data_dir, watermarks, fences)
        self._quarantine = QuarantineMonitor(env, data_dir.partitions)
        self.metadata = metadata = Metadata(env, directory, me, cluster, self._guard)
        self._finalizer = Finalizer(env, config, metadata, cluster)
        keeper = JournalKeeper(env.disk, data_dir, watermarks)
        keeper.replay(partial(_note_loss, fences))
        opener.loop.use(keeper.create(opener.defaults.log))
        self.controller = Controller(env, me, metadata, calls, options)
        self.heartbeats = HeartbeatSender(
            env, me, peers, self.controller, metadata=metadata, calls=calls, options=options
        )
        self._probe = DiskProbe(env, self._guard.rewrite_mark, options.lease_s)
        self.fanout = Fanout(me, lambda: metadata.view, calls)
        self._proposer = IsrProposer(metadata)
        self.replica_manager = ReplicaManager(
            env,
            me,
            loop=opener.loop,
            calls=calls,
            peers=peers,
            fences=fences,
            watermarks=watermarks,
            propose=self._propose,
            lease=self.heartbeats,
            options=ReplicationOptions(config.replica_lag_max_ms, config.catch_up_bytes),
        )
        self._departures = DepartureCheck(env, data_dir, watermarks, calls, lambda: metadata.view)
        self._connect_hooks()
        self.partition_manager = ReplicatedPartitions(
            env,
            me,
            metadata=metadata,
            opener=opener,
            replica_manager=self.replica_manager,
            calls=calls,
        )
        self._disk_space = DiskSpaceMonitor(
            env.disk, directory, config.disk_reserve_bytes, self.heartbeats.abstain
        )
        sizes = partial(replica_sizes, self.replica_manager)
        self._storage = StorageCheck(
            env, directory, opener, metadata, self.partition_manager, sizes
        )
        self._assigner = Assigner(metadata, calls, self._is_controller)
        self.owners = ClusterOwners(me, lambda: metadata.view)
        self.scheduler_leadership = SchedulerLeadership(metadata, self._is_controller)
        self._nursery: trio.Nursery | None = None
        self._incarnation = 0

    def _connect_hooks(self) -> None:
        self.replica_manager.on_dropped = self._departures.preserve
        self.replica_manager.has_stopped = self.controller.has_stopped
        self.controller.use_replicas(self.replica_manager)
        self.controller.reaches = self._cluster.peers.is_up
        self.controller.hears = self._cluster.peers.is_heard

    @classmethod
    async def open(
        cls,
        env: Environment,
        config: Config,
        bootstrap_record: BootstrapRecord,
        opener: PartitionOpener,
        directory: str,
        *,
        tls: NodeTls,
    ) -> ClusterMode:
        """Open the peer listener and build the cluster components.

        Raises:
            ConfigError: the cluster secret is unusable.
            OSError: the peer address cannot be bound.
        """
        secret = read_secret(env, config)
        previous_secret = read_previous_secret(env, config)
        listen = config.peer_listen
        with address_in_errors(str(listen)):
            listeners = await env.network.listen(listen.host, listen.port)
        # The address may have changed since the first start wrote the bootstrap record.
        address = str(config.peer_advertise or advertised_address(listeners[0], str(listen)))
        bootstrap_record = msgspec.structs.replace(bootstrap_record, address=address)
        of_workers = not config.machine and is_worker(env.disk, config.data_dir)
        remedy = _remedy(env, config, of_workers=of_workers)
        me = LocalNode(
            bootstrap_record.cluster_id,
            bootstrap_record.node_id,
            bootstrap_record.directory_id,
            secret,
            env.supported_level,
            previous_secret,
            remedy,
        )
        named = peer_addresses(config.join, bootstrap_record.node_id)
        peers = Peers(me, tls.network(workers=of_workers), env.random, named)
        calls = RpcEndpoint(peers, env.random, opener.loop.senders.soon)
        listeners = tls.wrap(listeners, TLS_REQUIRED)
        needs_all = config.bootstrap != "majority"
        founding = Founding(env.disk, directory, bootstrap_record, peers, needs_all=needs_all)
        cluster = Cluster(
            bootstrap_record,
            peers,
            calls,
            listeners,
            named=named,
            of_workers=of_workers,
            remedy=remedy,
            founding=None if of_workers else founding,
        )
        return cls(env, config, cluster, opener, directory)

    @property
    def is_standalone(self) -> bool:
        return self._cluster.of_workers

    @property
    def peers(self) -> Peers:
        return self._cluster.peers

    def administration(self) -> Administration:
        of_workers = self._cluster.of_workers
        overview = Overview(
            self.cluster_id,
            self._me,
            metadata=self.metadata,
            readings=LocalStatus(
                self._heartbeat_status,
                self._lags,
                self._unserved,
                self._storage.disk_bytes,
                self._cluster.peers.has_answered,
            ),
            fanout=self.fanout,
            one_machine=of_workers,
            requires_redundancy=self._config.require_redundancy,
        )
        overview.add_check(self._storage)
        overview.add_check(partial(corrupt_replicas, self.replica_manager))
        overview.add_check(partial(rebuilding_replicas, self.replica_manager))
        overview.add_check(self._quarantine.problems)
        overview.add_check(partial(sick_nodes, self.controller))
        return Administration(
            overview,
            Operations(self.metadata, of_workers=of_workers, voters_max=self._config.voters),
            self._finalizer,
        )

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if not self.is_standalone:  # Its workers wait only for each other.
                nursery.start_soon(self._follow_majority)
            await self._start_metadata(nursery)
            nursery.start_soon(self.controller.run)
            nursery.start_soon(self._finalizer.run)
            nursery.start_soon(self._proposer.run)
            await nursery.start(self.replica_manager.run)
            task_status.started()

    async def _start_metadata(self, nursery: trio.Nursery) -> None:
        """Start Raft, and wait until it has a majority and a feature level that this node serves."""
        migration = ClusterMigration(self.metadata, self._finalizer, self._cluster.peers)
        async with trio.open_nursery() as waiting:
            waiting.start_soon(self._explain_waiting)
            waiting.start_soon(migration.refuse_old_cluster)
            await nursery.start(self.metadata.run)
            waiting.cancel_scope.cancel()
        await migration.run(single_program=self._cluster.of_workers)

    async def register_incarnation(self, address: str) -> None:
        """Record in the metadata that this node has started a new process (an incarnation).

        The controller can then elect new leaders for the partitions that the old process led.
        """
        self._incarnation = await self._register(address)
        data_dir = DataDir(self._config.data_dir)
        await self._guard.finish(
            self._me, data_dir, self._departures.preserve, self.metadata.synced
        )

    async def start_heartbeats(self) -> None:
        """Start sending heartbeats, and wait briefly for the controller's permission to lead.

        Call this only after the local replicas are open. The controller may elect any node that
        sends heartbeats as a partition leader.
        """
        assert self._nursery is not None
        leased = trio.Event()
        self.heartbeats.watch(lambda held: leased.set() if held else None)
        self.heartbeats.on_probe = self._probe.request
        self._nursery.start_soon(self.heartbeats.run, self._incarnation)
        with trio.move_on_after(_LEASE_WAIT_S):
            await leased.wait()
        await self._wait_for_time()

    async def _wait_for_time(self) -> None:
        explain_s = trio.current_time() + _EXPLAIN_S
        while not self._env.clock.is_known:
            await trio.sleep(_CLOCK_POLL_S)
            if trio.current_time() >= explain_s:
                explain_s += _EXPLAIN_S
                logger.warning("waiting for the clocks of a majority: %s", self._waiting_reason())

    def is_cut_off(self) -> bool:
        return self.heartbeats.is_cut_off

    def is_rebuilding(self) -> bool:
        return any(self.replica_manager.rebuilding())

    def may_lead(self) -> bool:
        return self.heartbeats.held

    def has_slow_disk(self) -> bool:
        return self.heartbeats.has_slow_disk

    async def metrics(self) -> Sequence[Metric]:
        metadata = self.metadata
        peers = self._cluster.peers
        view = metadata.view
        others = [
            name for name, node in view.nodes.items() if name != self._me and not node.has_left
        ]
        details = {
            "copies_set_aside": self.replica_manager.repairs.quarantined,
            "leaderships": self.partition_manager.leaderships,
            "lease_held": self.heartbeats.held,
            "metadata_leads": metadata.is_leader,
            "metadata_term": metadata.term,
            "metadata_version": view.version,
            "partitions_leaderless": sum(t.leaders.count(NO_LEADER) for t in view.topics.values()),
            "peers": len(others),
            "peers_up": sum(map(peers.is_up, others)),
            "records_mended": self.replica_manager.repairs.records,
        }
        counts = await count_replicas(self.replica_manager, view)
        return [*replica_metrics(counts), *node_metrics(details)]

    def scrub_targets(self) -> Sequence[ScrubTarget]:
        return self.replica_manager.replicas()

    async def run_services(self, consumers: Consumers, /) -> None:
        reporter = Reporter(
            self._me,
            self.metadata,
            self._cluster.calls,
            self._env.random,
            attached=consumers.attached,
            local=self._assigner.take,
        )
        self.owners.on_members = reporter.changed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consumers.run, self.metadata)
            nursery.start_soon(notify_while_without_lease, consumers, self.heartbeats)
            nursery.start_soon(self._assigner.run)
            nursery.start_soon(reporter.run)
            nursery.start_soon(self._disk_space.run)
            nursery.start_soon(self._probe.run)
            nursery.start_soon(self._quarantine.run)

    async def transfer_leadership(self) -> None:
        """Hand leadership to other nodes. If that stalls or takes too long, have them take it."""
        with trio.move_on_at(self._env.life.deadline_s(Deadline.HANDOVER)):
            if await self.heartbeats.resign():
                return
        logger.info("leadership transfer timed out; the remaining partitions fail over now")
        await self.leave()

    async def leave(self) -> None:
        """Log the leases of the partitions that this node still leads, and have it fenced.

        The workers of a standalone node stop together, so none could take over from another.
        """
        if self.is_standalone:
            return
        with trio.move_on_after(_LEASE_RECORDS_S):
            partitions = self.partition_manager.open_partitions()
            for written in [one for each in partitions for one in each.deliveries.give_up()]:
                await written.get()
        await self.heartbeats.leave()

    async def _register(self, address: str) -> int:
        """Record in the cluster metadata that this node has started, retrying until it succeeds.

        Return the node's incarnation number, which increases with every start.
        """
        of_workers = self._cluster.of_workers
        while True:
            try:
                await self._finalizer.finalize_at_start(single_program=of_workers)
                incarnation = await register_incarnation(
                    self.metadata, self._me, address, self._guard.check_incarnation
                )
                rack = self._config.rack
                known = self.metadata.view.nodes[self._me]
                if rack not in {"", known.rack}:
                    where = self._cluster.bootstrap_record.address
                    await self.metadata.submit(AdmitNode(self._me, where, rack))
                await self._record_machine()
            except ChronosError as error:
                logger.info("cannot register with the cluster, will retry: %s", error)
                await trio.sleep(_RETRY_S)
            else:
                return incarnation

    async def _record_machine(self) -> None:
        """Record this node's machine in the metadata.

        A starting node does this before its first heartbeat, so it gets no replica or vote while
        its machine is unknown.
        """
        if self._config.machine not in {"", self.metadata.view.nodes[self._me].machine}:
            await self.metadata.submit(SetMachine(self._me, self._config.machine))

    async def _follow_majority(self) -> None:
        """Tell the life cycle whether the start can reach the nodes that it needs, until it ends."""
        life = self._env.life
        for step in count(1):
            await trio.sleep(_MAJORITY_POLL_S)
            if life.stage is not Stage.STARTING:
                return
            is_early = step * _MAJORITY_POLL_S < _FIRST_DIALS_S
            life.note_majority(is_lacking=not self._may_reach_majority(is_early=is_early))

    def _may_reach_majority(self, *, is_early: bool) -> bool:
        peers = self._cluster.peers

        def counts(name: str) -> bool:
            if name == self._me:
                return not self._guard.is_suspect
            return peers.is_up(name) or (is_early and peers.is_untried(name))

        if self._cluster.founding is not None and self._cluster.founding.awaits_all:
            return all(map(counts, self._cluster.bootstrap_record.peers))
        voters = self.metadata.voters
        return 2 * sum(map(counts, voters)) > len(voters)

    async def _explain_waiting(self) -> None:
        """Periodically log why startup is still waiting."""
        while True:
            await trio.sleep(_EXPLAIN_S)
            logger.warning(
                "waiting for a majority of the cluster's voters: %s", self._waiting_reason()
            )

    def _waiting_reason(self) -> str:
        """Describe the likely reason why this node has not joined a majority."""
        bootstrap_record = self._cluster.bootstrap_record
        missing = [
            f"{name} ({address})"
            for name, address in {**bootstrap_record.peers, **self._cluster.named}.items()
            if not self._cluster.peers.is_up(name)
        ]
        if self._cluster.founding is not None and self._cluster.founding.awaits_all:
            return (
                "this node's data directory is empty, so the setting bootstrap requires all of"
                f" initial_cluster; no connection to {', '.join(missing)}"
            )
        if missing and self._guard.is_suspect:
            return (
                "this node may have been rolled back, so it does not count towards one;"
                f" no connection to {', '.join(missing)}"
            )
        if missing:
            return f"no connection to {', '.join(missing)}"
        return (
            f"peers may be unable to reach {bootstrap_record.address}; if this address is new, run"
            f" `chronos cluster add {self._me}={bootstrap_record.address}` against a peer"
        )

    def _is_controller(self) -> bool:
        """Return whether this node is the Raft leader and its heartbeat lease has not expired."""
        return self.metadata.is_leader and self.heartbeats.held

    def _heartbeat_status(self) -> list[f.HeartbeatStatus]:
        """Return each node's heartbeat age and clock offset.

        The list is empty if this node is not the controller.
        """
        if not self._is_controller():
            return []
        health = self.controller.node_health()
        return [
            f.HeartbeatStatus(node, one.silent_ms, one.ahead_ms) for node, one in health.items()
        ]

    async def _unserved(self) -> list[tuple[int, int]]:
        return await unserved_partitions(self._me, self.metadata.view, self.partition_manager)

    def _lags(self, topic: TopicInfo) -> list[f.Lag]:
        """Return each replica's lag in bytes, for the topic's partitions that this node leads."""
        found = (
            (p, self.replica_manager.status(PartitionId(topic.name, topic.id, p)))
            for p in range(topic.partitions)
        )
        return [
            f.Lag(p, node, nbytes)
            for p, status in found
            if status is not None and status.role == "leader"
            for node, nbytes in {self._me: 0, **status.lag}.items()
        ]

    async def _propose(
        self, identity: PartitionId, base: Assignment, isr: tuple[str, ...]
    ) -> Assignment | None:
        index = identity.partition
        topic = await self._proposer.propose(
            identity.topic, identity.topic_id, index, base.version, isr
        )
        machine_of = self.metadata.view.machine_of()
        return None if topic is None else assignment_of(topic, index, machine_of)


def _remedy(env: Environment, config: Config, *, of_workers: bool) -> str:
    """Return the step that brings this node back after the loss of its files."""
    if of_workers:
        return "restore the whole data directory with `chronos backup restore`"
    if is_further_worker(env.disk, config.data_dir):
        return f"run `chronos cluster remove {config.node_id} --force`, and it is replaced"
    return "run `chronos cluster replace` on its machine"


def _rollback_guard(
    env: Environment, data_dir: DataDir, watermarks: Watermarks, fences: Fences
) -> RollbackGuard:
    file_identity = env.disk.file_identity(bootstrap_record_path(data_dir))
    guard = RollbackGuard(env, watermarks, fences, file_identity)
    if not fences.topics and (starts := unmarked_starts(env, data_dir)):
        guard.mark_incarnation(starts)
    return guard


def _note_loss(fences: Fences, logs: Collection[str], why: str) -> None:
    logger.warning(
        "the journal cannot be replayed in full (%s); %d replicas may have lost records, and do"
        " not count in elections until they have caught up. A partition without another replica"
        " needs `chronos cluster transfer NODE --topic T --partition P --unclean`",
        why,
        len(logs),
    )
    fences.mark_incomplete(*logs)


def _controller_options(config: Config, *, of_workers: bool) -> ControllerOptions:
    return ControllerOptions(
        heartbeat_interval_ms=config.heartbeat_interval_ms,
        lease_ms=config.lease_ms,
        max_clock_skew_ms=config.max_clock_skew_ms,
        replication=config.replication or DEFAULT_REPLICATION,
        voters=config.voters,
        auto_rebalance=config.auto_rebalance,
        can_fail_over=not of_workers,
    )
