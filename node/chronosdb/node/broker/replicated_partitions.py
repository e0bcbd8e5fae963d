"""Opens, updates and removes a cluster node's replicas so that they match the metadata.

One task watches the metadata and records each replica's desired state. A separate task is started
for each replica that is not in that state. If a replica has moved to another node, deleting the
local files is the last step.
"""

import logging
from collections.abc import Collection, Sequence
from typing import Final, override

import trio

from chronosdb.common.advice import SEE_STATUS
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.partition_manager import PartitionHooks, PartitionManager
from chronosdb.node.broker.readiness import LeaderReadiness
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import has_replica
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.replication.assignment import Assignment
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.replication.quorum import default_min_insync
from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import TopicInfo
from chronosdb.raft.machine.by_machine import SEPARATE, MachineOf, machine_count
from chronosdb.wal import Log
from chronosdb.wire.errors import ChronosError, NotLeader, Overloaded

logger = logging.getLogger(__name__)

_CONCURRENT_OPENS: Final = 4


class _ReplicaState:
    """The desired and actual state of one replica on this node."""

    def __init__(self, identity: PartitionId) -> None:
        self.identity = identity
        #: The topic, while the metadata assigns this node a replica.
        self.desired: TopicInfo | None = None
        #: Whether the replica is open. Invariant: only its reconciliation task changes this.
        self.held = False
        #: Whether that task is running.
        self.busy = False
        #: Shared with the replica, once it is being opened.
        self.plan: OpenPartition | None = None

    @property
    def is_reconciled(self) -> bool:
        """Whether the actual state matches the desired state."""
        return not self.busy and self.held == (self.desired is not None)


class ReplicatedPartitions(PartitionManager):
    """Opens, updates and drops replicas as the cluster metadata assigns them."""

    def __init__(
        self,
        env: Environment,
        node_id: str,
        *,
        metadata: Metadata,
        opener: PartitionOpener,
        replica_manager: ReplicaManager,
        calls: RpcEndpoint,
    ) -> None:
        self.hooks = PartitionHooks()
        #: How many times this node became a partition leader.
        self.leaderships = 0
        self._env = env
        self._node_id = node_id
        self._metadata = metadata
        self._opener = opener
        self._replica_manager = replica_manager
        self._readiness = LeaderReadiness(node_id, metadata, calls, self._serves)
        #: By topic id and index. Invariant: includes every open replica.
        self._states: dict[tuple[int, int], _ReplicaState] = {}
        #: Topics by id, and node addresses, as of the last reconciliation.
        self._topics: dict[int, TopicInfo] = {}
        self._addresses: dict[str, str] = {}
        self._machine_of = SEPARATE
        self._opening = trio.CapacityLimiter(_CONCURRENT_OPENS)
        self._nursery: trio.Nursery | None = None
        #: Set and replaced whenever a replica has been reconciled.
        self._reconciled = trio.Event()
        self._stopping = trio.Event()

    @override
    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Host replicas until stopped; signal startup once all assigned replicas are open."""
        replica_manager = self._replica_manager
        replica_manager.on_opened = self.hooks.on_opened
        replica_manager.on_deposed = self.hooks.on_deposed
        replica_manager.on_led = self._led
        await self._env.threads.run(self._opener.remove_orphans, self._metadata.view, self._node_id)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._follow)
            await self._wait_reconciled()
            logger.info("replicas of %d partitions are open", len(self._states))
            task_status.started()
            await self._stopping.wait()
            await self._wait_idle()
            await self._replica_manager.stop()
            nursery.cancel_scope.cancel()

    @override
    def stop(self) -> None:
        self._stopping.set()

    @override
    def leading(self, info: TopicInfo, index: int) -> Partition | None:
        state = self._states.get((info.id, index))
        return None if state is None else self._replica_manager.leading(state.identity)

    @override
    def accepting(self, info: TopicInfo, index: int) -> Partition | None:
        state = self._states.get((info.id, index))
        return None if state is None else self._replica_manager.accepting(state.identity)

    def _serves(self, topic_id: int, index: int) -> bool:
        state = self._states.get((topic_id, index))
        return state is not None and self._replica_manager.leading(state.identity) is not None

    @override
    def following(self, info: TopicInfo, index: int) -> FollowerReads | None:
        state = self._states.get((info.id, index))
        return None if state is None else self._replica_manager.following(state.identity)

    @override
    def is_removing(self, info: TopicInfo, index: int) -> bool:
        state = self._states.get((info.id, index))
        return state is not None and state.desired is None

    @override
    def committed(self, info: TopicInfo, index: int) -> tuple[Log, int] | None:
        state = self._states.get((info.id, index))
        return None if state is None else self._replica_manager.committed(state.identity)

    @override
    def followers(self, info: TopicInfo, index: int) -> list[str]:
        nodes = [node for node in info.isrs[index] if node != info.leaders[index]]
        self._env.random.shuffle(nodes)
        return [address for node in nodes if (address := self._address(node))]

    @override
    def not_leader_error(self, info: TopicInfo, index: int) -> ChronosError:
        where = f"partition {index} of topic {info.name!r}"
        leader = info.leaders[index]
        if leader != self._node_id and (address := self._address(leader)):
            return NotLeader(f"{where} is led by node {leader}", details={"leader": address})
        # Without a lease, the metadata may be stale: it cannot change without a majority.
        if not self._replica_manager.has_lease:
            why = f"node {self._node_id} has no lease from a majority of the cluster"
        elif self.accepting(info, index) is not None:
            why = f"node {leader} was elected, and waits for the former leader's lease to end"
        elif leader == self._node_id:
            why = f"node {leader} was elected, and is not serving it yet"
            if (percent := self._replica_manager.rebuilt_percent(info.id, index)) is not None:
                why += f": it is rebuilding its views, {percent}% done"
        else:
            why = f"it waits for its in-sync replicas on {', '.join(info.isrs[index])}"
        message = f"{where} has no leader now: {why}; {SEE_STATUS}"
        return Overloaded(message, details={"leader": ""})

    @override
    def open_partitions(self) -> list[Partition]:
        led = (
            self._replica_manager.leading(self._states[key].identity)
            for key in sorted(self._states)
        )
        return [partition for partition in led if partition is not None]

    @override
    def leaders(self, info: TopicInfo) -> list[str]:
        return [self._address(leader) for leader in info.leaders]

    @override
    def addresses(self) -> list[str]:
        nodes = self._metadata.view.nodes.values()
        return [n.address for n in nodes if n.address and not n.has_left]

    @override
    def unopened(self, _info: TopicInfo, _index: int | None = None, /) -> Sequence[int]:
        """Return an empty sequence, because a cluster node never defers opening a replica."""
        return ()

    @override
    def deferred(self) -> Collection[tuple[int, int]]:
        return ()

    @override
    async def wait_for_deferred(self) -> None:
        pass

    @override
    async def ensure_open(self, info: TopicInfo, indices: Sequence[int]) -> None:
        pass

    @override
    async def created(self, info: TopicInfo) -> None:
        await self._readiness.wait(info.name)

    @override
    async def split(self, info: TopicInfo) -> None:
        pass

    @override
    async def deleted(self, info: TopicInfo) -> None:
        """Wait until this node has removed its replicas of a deleted topic. Ignores other nodes."""
        await self._wait_reconciled(info.id)

    def _address(self, node: str) -> str:
        known = self._metadata.view.nodes.get(node)
        return "" if known is None else known.address

    def _led(self, partition: Partition) -> None:
        self.leaderships += 1
        self.hooks.on_led(partition)

    async def _follow(self) -> None:
        while True:
            changed = self._metadata.changed
            self._reconcile()
            await changed.wait()

    async def _wait_reconciled(self, topic_id: int | None = None) -> None:
        """Wait until all local replicas, or those of one topic, match the current metadata."""
        self._reconcile()
        while any(
            not state.is_reconciled
            for (of, _), state in self._states.items()
            if topic_id is None or of == topic_id
        ):
            await self._reconciled.wait()

    async def _wait_idle(self) -> None:
        """Wait until no replica is being opened or removed. Shutdown can then stop them all."""
        while any(state.busy for state in self._states.values()):
            await self._reconciled.wait()

    def _reconcile(self) -> None:
        """Start opening, updating and removing local replicas to match the metadata.

        Also call the `on_leaders_changed` hook if the leaders of any topic have changed.
        """
        if self._stopping.is_set():
            return
        view = self._metadata.view
        topics = {info.id: info for info in view.topics.values()}
        addresses = {name: node.address for name, node in view.nodes.items()}
        moved = addresses != self._addresses
        machine_of = view.machine_of()
        is_regrouped = machine_of != self._machine_of
        self._machine_of = machine_of
        leaders_changed = set()
        for info in topics.values():
            before = self._topics.get(info.id)
            if is_regrouped or before is not info:
                self._reconcile_topic(info, before, in_full=is_regrouped)
            if moved or before is None or _leadership(before) != _leadership(info):
                leaders_changed.add(info.name)
        for state in [state for (of, _), state in self._states.items() if of not in topics]:
            state.desired = None
            self._reconcile_replica(state)
        self._topics = topics
        self._addresses = addresses
        if leaders_changed:
            self.hooks.on_leaders_changed(frozenset(leaders_changed))

    def _reconcile_topic(self, info: TopicInfo, before: TopicInfo | None, *, in_full: bool) -> None:
        """Start updating this node's replicas of one topic to match the topic's metadata.

        To save work, a partition whose metadata is unchanged is skipped, unless `in_full` is set.
        """
        for index in range(info.partitions):
            key = info.id, index
            held = has_replica(info, index, self._node_id)
            if held and key not in self._states:
                self._states[key] = _ReplicaState(PartitionId(info.name, info.id, index))
            if key in self._states:
                state = self._states[key]
                state.desired = info if held else None
                if state.plan is not None and (
                    before is None or before.settings is not info.settings
                ):
                    self._opener.reconfigure(state.plan, info)
                if in_full or before is None or _is_changed(before, info, index):
                    self._reconcile_replica(state)

    def _reconcile_replica(self, state: _ReplicaState) -> None:
        """Start bringing one replica to its desired state, unless a task is already doing so."""
        assert self._nursery is not None
        if state.busy:
            return
        if state.held and state.desired is not None:
            self._replica_manager.assign(state.identity, self._assignment(state, state.desired))
        elif not state.is_reconciled:
            state.busy = True
            self._nursery.start_soon(self._open_or_drop, state)

    async def _open_or_drop(self, state: _ReplicaState) -> None:
        while state.held != (state.desired is not None) and not self._stopping.is_set():
            if state.held:
                await self._replica_manager.drop(state.identity)
                await self._opener.remove(state.identity)
                if state.identity.topic_id in self._topics:
                    # The journal has copies of its records, which no erasure will find here (I25).
                    await self._opener.loop.wait_for_trim()
                state.held = False
            else:
                async with self._opening:
                    await self._open(state)
        state.busy = False
        if state.held == (state.desired is None):
            logger.debug("not opening or removing replica %s: the node is stopping", state.identity)
        elif state.desired is None:
            del self._states[state.identity.topic_id, state.identity.partition]
        else:  # The assignment may have changed while the replica was opening.
            self._replica_manager.assign(state.identity, self._assignment(state, state.desired))
        self._reconciled.set()
        self._reconciled = trio.Event()

    async def _open(self, state: _ReplicaState) -> None:
        info = state.desired
        if info is None or self._stopping.is_set():
            return  # The replica became unnecessary while it waited for the limiter.
        await self.hooks.before_open(state.identity)
        assignment = self._assignment(state, info)
        state.plan = self._opener.opening(state.identity, info)
        await self._replica_manager.add(state.identity, assignment, state.plan)
        state.held = True

    def _assignment(self, state: _ReplicaState, info: TopicInfo) -> Assignment:
        return assignment_of(info, state.identity.partition, self._machine_of)


def assignment_of(info: TopicInfo, partition: int, machine_of: MachineOf) -> Assignment:
    """Return a partition's leader, epoch and replica sets from the topic's metadata."""
    replicas = info.replicas[partition]
    is_shared = machine_count(replicas, machine_of) < len(replicas)
    return Assignment(
        info.leaders[partition],
        info.epochs[partition],
        replicas,
        info.isrs[partition],
        info.versions[partition],
        info.leaving(partition, machine_of),
        info.settings.get("min_insync") or default_min_insync(info.settings.get("replication", 1)),
        machine_of if is_shared else SEPARATE,
    )


def _is_changed(before: TopicInfo, info: TopicInfo, partition: int) -> bool:
    """Return whether a partition's assignment or settings differ between two topic versions."""
    return (
        partition >= before.partitions
        or before.versions[partition] != info.versions[partition]
        or before.target(partition) != info.target(partition)
        or before.settings != info.settings
    )


def _leadership(info: TopicInfo) -> tuple[tuple[str, ...], tuple[int, ...]]:
    return info.leaders, info.epochs
