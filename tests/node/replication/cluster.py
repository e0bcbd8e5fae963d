"""An in-process cluster of real replicas, peers and logs, on in-memory disks and network.

The metadata is a plain dictionary, and the test acts as the controller by calling `elect`.
"""

import errno
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any, Final

import trio
from trio.testing import MockClock

from chronosdb.node.integrity.journal import JournalKeeper
from chronosdb.node.integrity.watermarks import Watermarks
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.trimming.trimmer import KEEP_FOREVER
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.replication.assignment import Assignment
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.messages import (
    AppendItem,
    AppendRequest,
    AppendResponse,
    AppendResult,
    FenceRequest,
    FenceResponse,
    decode,
    encode,
)
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.replication.quorum import quorum
from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.wal import DataDir, Log, LogOptions, MemoryKV, Record, with_journal
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import Row, encode_batch
from chronosdb.wire.errors import ChronosError
from tests.support.machines import START_MS, Life, Machines, PartialNode
from tests.support.partition_context import bare_context
from tests.support.partition_log import empty_journal
from tests.support.searching import searchable
from tests.support.seeded_trio import schedule_by
from tests.support.waiting import until

FIRST: Final = PartitionId("t", 1, 0)
SMALL: Final[dict[str, Any]] = {
    "log_options": LogOptions(
        segment_bytes=4096,
        max_record_bytes=2048,
        allocate_min_bytes=4096,
        allocate_max_bytes=4096,
        disk_reserve_bytes=0,
    ),
    "commit": CommitOptions(dedup_window_ms=1000, checkpoint_interval_ms=500, group_bytes=1024),
    "retention": RetentionLimits(nbytes=8192),
}


class Lease:
    """A node lease that the test controls."""

    def __init__(self) -> None:
        self.held = True
        self.refusals: list[tuple[int, int, int]] = []
        self._watchers: list[Any] = []

    def watch(self, on_change: Any) -> None:
        self._watchers.append(on_change)

    def may_ack_alone(self, _when_allowed: Any) -> bool:
        return True

    def refused(self, topic_id: int, partition: int, epoch: int) -> None:
        self.refusals.append((topic_id, partition, epoch))

    def set(self, *, held: bool) -> None:
        self.held = held
        for watcher in self._watchers:
            watcher(held)


DATA = DataDir("/d")


class ReplicaLife(Life):
    """One process of a node."""

    def __init__(self, host: Host) -> None:
        world = host.world
        super().__init__(host, f"birth-{host.name}")
        self.lease = Lease()
        others = [name for name in world.nodes if name != host.name]
        self.peers.set_peers({name: PeerInfo(f"{name}:1") for name in others})
        self.loop = CommitLoop(self.env, DiskCounters())
        self._fences = Fences(host.disk, "/d/fences")
        self._watermarks = Watermarks(host.disk, DATA.watermarks)
        self.replica_manager = ReplicaManager(
            self.env,
            host.name,
            loop=self.loop,
            calls=self.calls,
            peers=self.peers,
            fences=self._fences,
            watermarks=self._watermarks,
            propose=world.propose,
            lease=self.lease,
            options=world.options,
        )
        self._host = host

    async def serve(self) -> None:
        try:
            self._host.disk.mkdir(DATA.partitions)
            self.keeper = JournalKeeper(self._host.disk, DATA, self._watermarks)
            self.keeper.replay(lambda logs, _why: self._fences.mark_incomplete(*logs))
            self.journal = self.keeper.create(self._host.world.log_options)
            if self._host.world.journaled:
                self.loop.use(self.journal)
            listeners = await self.network.listen(self._host.name, 1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.loop.run)
                await nursery.start(self.calls.run)
                nursery.start_soon(self.peers.run, listeners)
                await nursery.start(self.replica_manager.run)
                for identity, one in self._host.world.assignments.items():
                    if self._host.name in one.replicas:
                        await self.replica_manager.add(identity, one, self._host.plan(identity))
                self.ready.set()
        finally:
            self.ready.set()


class Host(PartialNode):
    """One node's machine. Disk and views outlive the processes."""

    def __init__(self, world: ReplicaCluster, name: str) -> None:
        super().__init__(world, name)
        self.views = MemoryKV()

    @property
    def replica_manager(self) -> ReplicaManager:
        assert self.life is not None, f"{self.name} does not run"
        return self.life.replica_manager

    def plan(self, identity: PartitionId) -> OpenPartition:
        assert self.life is not None
        world = self.world
        return OpenPartition(
            env=self.life.env,
            loop=self.life.loop,
            identity=identity,
            directory=DATA.partition(identity.directory),
            views=self.views,
            reads=ReadResources(1024 * 1024),
            log_options=world.log_options,
            options=world.commit,
            on_dead_letters=lambda _partition, _letters: None,
            context=bare_context,
            retention=world.retention,
        )

    async def start(self) -> None:
        assert self.life is None
        self.life = ReplicaLife(self)
        self.world.nursery.start_soon(self.life.run, self.life.serve)
        await self.life.ready.wait()

    async def stop(self) -> None:
        """Shut down cleanly."""
        assert self.life is not None
        await self.life.replica_manager.stop()
        await self.life.loop.close()
        await self.end_process()

    def log(self, identity: PartitionId = FIRST) -> Log:
        """Open the host's log read-only."""
        return Log.open(
            with_journal(self.disk),
            f"/d/partitions/{identity.directory}",
            self.world.log_options,
            log_id=identity.log_id,
            writable=False,
        )

    async def append(self, item: AppendItem) -> AppendResult:
        """Hand the node a leader's request with one item."""
        response = Future[bytes]()
        self.replica_manager._serve_append("leader", encode(AppendRequest([item])), response.set)
        return decode(await response.get(), AppendResponse).answers[0]

    def empty_journal(self) -> None:
        """Make the logs' files the only copy of their records, where no write is under way."""
        if self.life is None:
            empty_journal(self.disk, DATA.path)
            return
        for replica in self.replica_manager.replicas():
            if replica.log is not None and not replica.log_lock.is_held:
                replica.log.write_back()
                replica.log.free_written()
                self.life.loop.void(replica.log.directory)

    def records(self, identity: PartitionId = FIRST) -> list[Record]:
        return list(self.log(identity).scan())

    def flip(self, record: Record, at: int) -> bool:
        """Flip a bit in a record of the first partition. Return False if it is not synced yet."""
        self.empty_journal()
        if self.life is not None and any(
            r.log_lock.is_held for r in self.replica_manager.replicas()
        ):
            return False
        base = max(s.start.lsn for s in self.log().segments() if s.start.lsn <= record.lsn)
        path = f"/d/partitions/{FIRST.directory}/{base:020d}.log"
        pos = 64 + record.lsn - base + at
        byte = searchable(self.disk.read_file(path))[pos]
        if not self.disk.is_durable(path):
            return False
        self.disk.damage(path, pos, bytes([byte ^ 0x10]))
        return True


class ReplicaCluster(Machines):
    """The hosts, their network and the partition assignments."""

    def __init__(
        self, nursery: trio.Nursery, names: Sequence[str], seed: int, **set_up: Any
    ) -> None:
        super().__init__(nursery, seed)
        self.log_options: LogOptions = set_up.get("log_options", LogOptions())
        self.commit: CommitOptions = set_up.get("commit", CommitOptions())
        self.retention: RetentionLimits = set_up.get("retention", KEEP_FOREVER)
        self.options: ReplicationOptions = set_up.get("options", ReplicationOptions())
        self.min_insync: int = set_up.get("min_insync", 1)
        self.journaled: bool = set_up.get("journaled", True)
        self.assignments: dict[PartitionId, Assignment] = {}
        #: The fate of ISR proposals: "decided", "unknown" (applied, response lost), "lost" or
        #: "refused".
        self.proposals = "decided"
        #: Nodes that the controller cannot reach, and nodes that get no metadata updates.
        self.unheard: frozenset[str] = frozenset()
        self.deaf: frozenset[str] = frozenset()
        for name in names:
            self.nodes[name] = Host(self, name)

    def place(self, identity: PartitionId, *replicas: str, leader: str = "") -> None:
        """Create a partition's first assignment."""
        self.assignments[identity] = Assignment(
            leader or replicas[0],
            1,
            tuple(replicas),
            tuple(replicas),
            1,
            min_insync=self.min_insync,
        )

    def change(self, identity: PartitionId, **what: Any) -> Assignment:
        """Change a partition's assignment and notify its replicas."""
        old = self.assignments[identity]
        new = self.assignments[identity] = replace(old, version=old.version + 1, **what)
        self.tell(identity)
        return new

    def tell(self, identity: PartitionId) -> None:
        """Send a partition's assignment to its running replicas."""
        for host in self.running:
            if identity in host.replica_manager.held() and host.name not in self.deaf:
                host.replica_manager.assign(identity, self.assignments[identity])

    async def propose(
        self, identity: PartitionId, base: Assignment, isr: tuple[str, ...]
    ) -> Assignment | None:
        await trio.sleep(0.01)
        fits = self.assignments[identity].version == base.version
        if self.proposals in {"decided", "unknown"} and fits:
            assert set(isr) <= set(base.replicas)
            self.change(identity, isr=isr)
        return None if self.proposals in {"unknown", "lost"} else self.assignments[identity]

    async def fence(self, identity: PartitionId, epoch: int) -> dict[str, tuple[int, int]]:
        """Fence the ISR at `epoch`, and return the witnesses' log positions."""
        answers: dict[str, tuple[int, int]] = {}
        fence = FenceRequest([(identity.topic_id, identity.partition, epoch)])

        async def ask(name: str) -> None:
            asked = self.nodes[name].life
            if asked is None:
                return
            with trio.move_on_after(2):
                fenced = await asked.replica_manager.fence(decode(encode(fence), FenceRequest))
                for _, _, last, end in decode(encode(fenced), FenceResponse).positions:
                    answers[name] = last, end

        async with trio.open_nursery() as nursery:
            for name in self.assignments[identity].isr:
                if name not in self.unheard:
                    nursery.start_soon(ask, name)
        return answers

    async def elect(self, identity: PartitionId = FIRST, *, prefer: str = "") -> str:
        """Hold an election, and return the new leader, or an empty string if none wins."""
        before = self.assignments[identity]
        answers = await self.fence(identity, before.epoch + 1)
        needed = len(before.isr) - quorum(len(before.isr)) + 1
        if len(answers) < needed or self.assignments[identity].version != before.version:
            return ""
        winner = max(answers, key=lambda name: (answers[name], name == prefer, name))
        self.change(identity, leader=winner, epoch=before.epoch + 1)
        return winner

    def leading(self, identity: PartitionId = FIRST) -> list[tuple[Host, Partition]]:
        """List the hosts that serve a partition, each with its Partition object."""
        found = [(host, host.replica_manager.leading(identity)) for host in self.running]
        return [(host, partition) for host, partition in found if partition is not None]

    async def leader(self, identity: PartitionId = FIRST, *, within_s: float = 30) -> Partition:
        """Wait until exactly one node serves a partition."""
        await until(lambda: len(self.leading(identity)) == 1, within_s, every_s=0.01)
        return self.leading(identity)[0][1]

    async def settled(self, identity: PartitionId = FIRST, *, within_s: float = 60) -> int:
        """Wait until all running replicas have the same fully committed log; return its end."""
        with trio.fail_after(within_s):
            while True:
                held = [h for h in self.running if identity in h.replica_manager.held()]
                status = [host.replica_manager.status(identity) for host in held]
                ends = {(s.end_lsn, s.high_watermark) for s in status if s is not None}
                if len(ends) == 1 and (only := ends.pop())[0] == only[1]:
                    return only[0]
                await trio.sleep(0.05)

    def check(self) -> None:
        """Raise the errors of any node that has crashed."""
        for host in self.running:
            if host.life is not None and host.life.errors:
                raise ExceptionGroup(f"node {host.name} ended", host.life.errors)


def batch(*ids: str, due_ms: int = START_MS, payload: bytes = b"x") -> EventBatch:
    return EventBatch(encode_batch([Row(name.encode(), due_ms, b"", b"", payload) for name in ids]))


async def publish(partition: Partition, *ids: str, **how: Any) -> Placement | ChronosError:
    """Publish one batch, and return its placement or error."""
    acks = how.pop("acks", None)
    reply = Future[Placement | ChronosError]()
    try:
        partition.publish(batch(*ids, **how), reply.set, acks)
    except ChronosError as error:
        return error
    return await reply.get()


async def publish_to_all(world: ReplicaCluster) -> tuple[Partition, list[Any]]:
    """Publish with acks=all while c is unreachable. Return the leader and the outcome list."""
    leader = await world.leader()
    await world.settled()
    world.hosts.cut("a", "c")
    outcomes: list[Any] = []
    leader.publish(batch("one"), outcomes.append, Acks.ALL)
    await trio.sleep(1)
    return leader, outcomes


@asynccontextmanager
async def world(
    _clock: MockClock,
    *names: str,
    seed: int = 0,
    partitions: int = 1,
    start: bool = True,
    **set_up: Any,
) -> AsyncIterator[ReplicaCluster]:
    """Run a cluster in which every node holds all partitions and the first node leads."""
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        one = ReplicaCluster(nursery, names, seed, **set_up)
        for index in range(partitions):
            one.place(PartitionId("t", 1, index), *names)
        if start:
            for host in one.nodes.values():
                await host.start()
        try:
            yield one
        finally:
            one.check()
        nursery.cancel_scope.cancel()


async def fill(w: ReplicaCluster, prefix: str, count: int) -> None:
    leader = await w.leader()
    for n in range(count):
        placed = await publish(leader, f"{prefix}{n}", payload=bytes(200))
        assert isinstance(placed, Placement)
        await trio.sleep(0.1)


async def begin_group(partition: Partition, name: str) -> None:
    reply = Future[ChronosError | None]()
    partition.create_group(name, "earliest", reply.set)
    assert await reply.get() is None


@contextmanager
def no_space_for(host: Host, call: str, name: str) -> Iterator[None]:
    """Fail each disk call of this kind with ENOSPC, if its path contains `name`."""

    def refuse(heard: str, details: tuple[object, ...]) -> None:
        if heard == call and name in str(details[0]):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before, host.disk.overheard = host.disk.overheard, refuse
    try:
        yield
    finally:
        host.disk.overheard = before
