"""Manages this node's replicas and serves the replication RPCs."""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from chronosdb.node.integrity.watermarks import LogWatermarks, Watermarks
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import Method, Respond, RpcEndpoint
from chronosdb.node.replication.assignment import Assignment, LeaseView, Propose
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.replication.leader import LeaderContext, LeaderHooks, no_hook
from chronosdb.node.replication.messages import (
    AppendItem,
    AppendRequest,
    AppendResponse,
    AppendResult,
    BadMessage,
    BeginItem,
    BeginRequest,
    BeginResponse,
    BeginResult,
    FenceRequest,
    FenceResponse,
    RecordRequest,
    RecordResponse,
    Status,
    TransferRequest,
    Trust,
    decode,
    encode,
)
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.replication.readiness import could_lead
from chronosdb.node.replication.repair import RepairCounters, Repairer, serve_record
from chronosdb.node.replication.replica import Replica, ReplicaContext
from chronosdb.node.replication.sender import Sender
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DiskFull, Log

logger = logging.getLogger(__name__)


#: Appends that write to their logs at the same time, bypassing the journal.
_CONCURRENCY: Final = 32
#: Timeout for a busy replica, e.g. one that is reopening, so that it does not delay a whole
#: request. Both values are below the fence timeout in controller/elections.py.
_TIMEOUT_S: Final = 0.3
_PER_REPLICA_S: Final = 0.001
#: A replica with more unapplied log than this is not ready to lead. The limit allows for a normal
#: restart from a checkpoint, and for appends in flight.
_UNAPPLIED_BYTES: Final = 16 * 1024 * 1024
#: Interval between checks for corruption that readers have found.
_REPAIR_INTERVAL_S: Final = 1.0
#: A power cut can lose the watermarks of this interval.
_WATERMARK_SYNC_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A snapshot of one replica's role, epoch, high watermark, log size and follower lag."""

    #: "leader", "follower", "opening" (changing role) or "damaged" (awaiting repair).
    role: str
    #: The newest epoch that the replica knows of.
    epoch: int
    high_watermark: int
    end_lsn: int
    #: Leaders only: each follower's lag in bytes.
    lag: dict[str, int] = field(default_factory=dict)
    log_bytes: int = 0


class ReplicaManager:
    """Owns all replicas on one node."""

    def __init__(
        self,
        env: Environment,
        me: str,
        *,
        loop: CommitLoop,
        calls: RpcEndpoint,
        peers: Peers,
        fences: Fences,
        watermarks: Watermarks,
        propose: Propose,
        lease: LeaseView,
        options: ReplicationOptions | None = None,
    ) -> None:
        self._env = env
        self._loop = loop
        self._calls = calls
        self._peers = peers
        self._lease = lease
        self._options = options or ReplicationOptions()
        self._fences = fences
        self._watermarks = watermarks
        self._fences_lock = trio.Lock()
        #: Held while a thread writes the watermarks of many replicas.
        self._recording = trio.Lock()
        self._replicas: dict[tuple[int, int], Replica] = {}
        self._senders: dict[str, Sender] = {}
        self._nursery: trio.Nursery | None = None
        #: The same nursery, but still set once it is cancelled, because a leader's last write may
        #: end after that.
        self._sender_tasks: trio.Nursery
        self._appending = trio.CapacityLimiter(_CONCURRENCY)
        self._stopping = trio.Event()
        #: Awaited before a partition is served. All committed records are applied, and no more are
        #: until it returns.
        self.on_opened: Callable[[Partition], Awaitable[None]] = no_hook
        #: Called when this node starts serving a partition.
        self.on_led: Callable[[Partition], None] = lambda _partition: None
        #: Called once when a served partition stops accepting and delivering events.
        self.on_deposed: Callable[[Partition], None] = lambda _partition: None
        #: Awaited when a dropped replica is closed, while its watermarks still exist.
        self.on_dropped: Callable[[PartitionId], Awaitable[None]] | None = None
        #: Tells whether a node has announced its stop, and has not returned since.
        self.has_stopped: Callable[[str], bool] = lambda _node: False
        # Late binding: the callbacks are assigned after construction.
        hooks = LeaderHooks(
            lambda partition: self.on_opened(partition),  # noqa: PLW0108
            lambda partition: self.on_led(partition),  # noqa: PLW0108
            lambda partition: self.on_deposed(partition),  # noqa: PLW0108
        )
        leader = LeaderContext(me, lease, self._sender, self._options.piece_bytes, hooks)
        self._context = ReplicaContext(
            env.threads,
            leader,
            propose,
            self._options.lag_max_ms / 1000,
            self._fences,
            self._fences_lock,
            {},
            Repairer(me, calls, env.threads),
            watermarks,
            loop.senders,
            lambda node: self.has_stopped(node),  # noqa: PLW0108
        )
        lease.watch(self._lease_changed)
        peers.watch(self._link_changed, self._link_changed)
        calls.serve("begin", _method(BeginRequest, self._serve_begin))
        calls.serve_without_task("append", self._serve_append)
        calls.serve("fence", _method(FenceRequest, self.fence))
        calls.serve("handover", _method(TransferRequest, self.prepare_transfer))
        calls.serve("ready", _method(TransferRequest, self.ready))
        calls.serve("record", _method(RecordRequest, self._record))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the replicas until `stop` is called.

        Raises:
            LogFailed: the disk failed.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = self._sender_tasks = nursery
            nursery.start_soon(self._repair_reported)
            nursery.start_soon(self._sync_watermarks)
            task_status.started()
            try:
                await self._stopping.wait()
            finally:
                self._nursery = None
            nursery.cancel_scope.cancel()

    async def stop(self) -> None:
        """Shut down gracefully: finish queued writes, then checkpoint and close all replicas."""
        replicas = list(self._replicas.values())
        for replica in replicas:
            replica.stop()
        for replica in replicas:
            await replica.closed.wait()
        self._stopping.set()

    async def add(
        self, identity: PartitionId, assignment: Assignment, opened: OpenPartition
    ) -> None:
        """Add a replica. Returns once its log is open or has failed to open."""
        key = _key(identity)
        assert key not in self._replicas, identity
        replica = Replica(self._context, opened, assignment)
        await replica.open()
        # Opening cannot be interrupted, so startup may have been cancelled meanwhile.
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._nursery is None:  # A disk error has ended `run`, and is stopping the node.
            await trio.sleep_forever()
        self._replicas[key] = replica
        self._nursery.start_soon(replica.run)

    def assign(self, identity: PartitionId, assignment: Assignment) -> None:
        """Pass a new assignment to a local replica."""
        self._replicas[_key(identity)].assign(assignment)

    async def drop(self, identity: PartitionId) -> None:
        """Remove a replica and wait until its log is closed. The caller deletes its files."""
        replica = self._replicas.pop(_key(identity))
        replica.drop()
        await replica.closed.wait()
        if self.on_dropped is not None:
            await self.on_dropped(identity)
        async with self._recording:
            self._watermarks.release(identity.log_id)
        # On a full disk the entries stay, which is harmless.
        async with self._fences_lock:
            with suppress(DiskFull):
                await self._env.threads.run(self._fences.forget, identity.directory)

    def held(self) -> list[PartitionId]:
        """List the partitions that have a replica here, by topic id and partition."""
        return [self._replicas[key].identity for key in sorted(self._replicas)]

    def replicas(self) -> list[Replica]:
        """List this node's replicas, by topic id and partition."""
        return [self._replicas[key] for key in sorted(self._replicas)]

    @property
    def has_lease(self) -> bool:
        """Whether this node holds the lease without which it serves no partition."""
        return self._lease.held

    def leading(self, identity: PartitionId) -> Partition | None:
        """Return a partition if this node serves it and holds the node lease."""
        replica = self._replicas.get(_key(identity))
        return replica.partition if replica is not None and self._lease.held else None

    def accepting(self, identity: PartitionId) -> Partition | None:
        """Like `leading`, but also while the partition takes nothing but publishes."""
        replica = self._replicas.get(_key(identity))
        leader = None if replica is None else replica.leadership
        return leader.accepting if leader is not None and self._lease.held else None

    def following(self, identity: PartitionId) -> FollowerReads | None:
        """Return read access to a partition if this node is one of its followers."""
        replica = self._replicas.get(_key(identity))
        return None if replica is None else replica.follower_reads

    def committed(self, identity: PartitionId) -> tuple[Log, int] | None:
        """Return a replica's log and the end of its committed records, for a split to copy.

        Return None if the log is not open, or if it knows of a newer epoch than this node's metadata.
        The split may then have been committed, and the later records belong to this partition alone.
        """
        replica = self._replicas.get(_key(identity))
        if replica is None or replica.opened is None or replica.is_corrupt:
            return None
        if replica.floor > replica.assignment.epoch:
            return None
        return replica.opened.log, replica.opened.state.applied_lsn

    def status(self, identity: PartitionId) -> ReplicaStatus | None:
        """Return a replica's status, or None if this node does not hold it."""
        replica = self._replicas.get(_key(identity))
        if replica is None:
            return None
        leader = replica.leadership
        log = replica.log
        role = "leader" if replica.partition else "opening" if leader or log is None else "follower"
        role = "damaged" if replica.is_corrupt else role
        end_lsn = 0 if log is None else log.end_lsn
        lag = {} if leader is None else leader.lag()
        log_bytes = 0 if log is None else log.stored_bytes
        return ReplicaStatus(role, replica.floor, replica.high_watermark, end_lsn, lag, log_bytes)

    def rebuilt_percent(self, topic_id: int, index: int) -> int | None:
        """Return the progress of a replica that is rebuilding its views, or else None."""
        replica = self._replicas.get((topic_id, index))
        opened = None if replica is None else replica.opened
        return None if opened is None else opened.state.rebuilt_percent

    def rebuilding(self) -> Iterator[tuple[PartitionId, int]]:
        """Yield the replicas that are rebuilding their views, with their progress in percent."""
        for key, replica in self._replicas.items():
            if (percent := self.rebuilt_percent(*key)) is not None:
                yield replica.identity, percent

    async def fence(self, fence: FenceRequest) -> FenceResponse:
        """Persist the requested fencing epochs, and return the replicas' log positions.

        Raises:
            LogFailed: the disk failed.
        """
        held = [
            (replica, epoch)
            for topic_id, index, epoch in fence.wants
            if (replica := self._replicas.get((topic_id, index))) is not None
        ]
        lease_end_s = trio.current_time() + fence.lease_ms / 1000
        for replica, epoch in held:
            replica.old_lease_end_s = max(replica.old_lease_end_s, lease_end_s)
            replica.see(epoch)
        if self._env.disk_watch.is_stalled():
            return FenceResponse([])
        async with self._fences_lock:
            wants = {replica.identity.directory: epoch for replica, epoch in held}
            try:
                await self._env.threads.run(self._fences.persist_epochs, wants)
            except DiskFull:
                return FenceResponse([])
        rows = [row for row in await _each_with_timeout(_position, held, None) if row is not None]
        return FenceResponse(
            [row[:4] for row in rows if row[4] is Trust.WITNESS],
            [row for row in rows if row[4] is not Trust.WITNESS],
        )

    async def prepare_transfer(self, request: TransferRequest) -> bool:
        """Pause writes briefly so that the transfer target can catch up.

        Return False if the target is not ready in time, or if this node is not the leader. With
        `force`, step down instead of pausing.
        """
        replica = self._replicas.get((request.topic_id, request.partition))
        if request.force:
            is_ready = await could_lead(self._calls, request)
            if is_ready and replica is not None:
                replica.see(request.epoch + 1)
            return is_ready
        leader = None if replica is None else replica.leadership
        if replica is None or leader is None or leader.epoch != request.epoch:
            return False
        is_ready = await could_lead(self._calls, request)
        if not (is_ready and await leader.transfer_leadership(request.to)):
            return False
        replica.stops_with_leadership = self._env.life.is_stopping and leader.is_dispensable()
        return True

    async def ready(self, request: TransferRequest) -> bool:
        """Return whether the local replica has applied enough of its log to lead promptly.

        The backlog is measured to the log end, because the high watermark is stale after a restart.
        """
        replica = self._replicas.get((request.topic_id, request.partition))
        if replica is None or replica.opened is None:
            return False
        return replica.opened.log.end_lsn - replica.opened.state.applied_lsn <= _UNAPPLIED_BYTES

    @property
    def repairs(self) -> RepairCounters:
        """The counts of records repaired and logs quarantined on this node."""
        return self._context.repairer.repairs

    async def _record(self, item: RecordRequest) -> RecordResponse:
        """Serve a peer's request for a copy of a record, with which it repairs its log."""
        replica = self._replicas.get((item.topic_id, item.partition))
        if replica is None or replica.opened is None:
            return RecordResponse(0, 0, [], 0, True, b"")
        committed_lsn = replica.high_watermark
        piece_bytes = self._options.piece_bytes
        run = self._env.threads.run
        return await run(serve_record, replica.opened, item, committed_lsn, piece_bytes)

    async def _repair_reported(self) -> None:
        """Repair the corrupt records that readers have found, until cancelled."""
        while True:
            await wait_until(next_tick_s(_REPAIR_INTERVAL_S))
            for replica in list(self._replicas.values()):
                opened = replica.opened
                if opened is not None and opened.log.corruption is not None:
                    await replica.repair_record(opened, opened.log.corruption.lsn)
                    # If the repair failed, the next reader reports the record again.
                    opened.log.clear_corruption()

    async def _sync_watermarks(self) -> None:
        """Periodically save each replica's high watermark to disk, until cancelled."""
        while True:
            await trio.sleep(_WATERMARK_SYNC_S)
            async with self._recording:
                behind = [c.watermarks for c in self._replicas.values() if c.watermarks.is_behind]
                if behind or self._watermarks.is_dirty:
                    await self._env.threads.run(self._write_watermarks, behind)

    def _write_watermarks(self, behind: Sequence[LogWatermarks]) -> None:
        for watermarks in behind:
            watermarks.record_committed()
        self._watermarks.sync()

    async def _begin(self, item: BeginItem) -> BeginResult:
        replica = self._replicas.get((item.topic_id, item.partition))
        return BeginResult(Status.ABSENT, 0) if replica is None else await replica.begin(item)

    async def _serve_begin(self, begin: BeginRequest) -> BeginResponse:
        return BeginResponse(
            await _each_with_timeout(self._begin, begin.items, BeginResult(Status.AGAIN, 0))
        )

    def _serve_append(self, peer: str, body: bytes, respond: Respond) -> None:
        """Queue a peer's append request for the commit loop. This is a callback, not a task."""
        try:
            items = decode(body, AppendRequest).items
        except BadMessage as error:
            logger.warning("peer %s sent a bad request: %s", peer, error)
            respond(b"")
            return
        if self._env.disk_watch.is_stalled():
            # Refuse at once. Otherwise requests would pile up, and finally crowd out the peer's
            # heartbeats.
            respond(encode(AppendResponse([AppendResult(Status.AGAIN, 0)] * len(items))))
        else:
            self._loop.writers.soon(partial(self._append_all, items, respond))

    def _append_all(self, items: Sequence[AppendItem], respond: Respond) -> None:
        """Store a request's records in a turn of the commit loop; respond when all are durable."""
        results: dict[int, AppendResult] = {}

        def done(number: int, result: AppendResult) -> None:
            results[number] = result
            if len(results) == len(items):
                respond(encode(AppendResponse([results[n] for n in range(len(items))])))

        if not items:
            respond(encode(AppendResponse([])))
        for number, item in enumerate(items):
            replica = self._replicas.get((item.topic_id, item.partition))
            if replica is None or self._nursery is None:
                done(number, AppendResult(Status.ABSENT, 0))
            elif not replica.append_now(item, partial(done, number)):
                self._nursery.start_soon(self._append, replica, item, partial(done, number))

    async def _append(
        self, replica: Replica, item: AppendItem, done: Callable[[AppendResult], None]
    ) -> None:
        async with self._appending:
            done(await replica.append(item))

    def _sender(self, node: str) -> Sender:
        """Return the sender of records to a peer node, creating it on first use."""
        if node not in self._senders:
            self._senders[node] = Sender(
                self._env.threads,
                self._loop.senders,
                self._sender_tasks,
                node,
                calls=self._calls,
                peers=self._peers,
                options=self._options,
                senders=self._senders,
            )
        return self._senders[node]

    def _link_changed(self, node: str) -> None:
        if node in self._senders:
            self._senders[node].restart_sessions()

    def _lease_changed(self, _held: bool) -> None:
        for replica in self._replicas.values():
            if replica.leadership is not None:
                replica.leadership.lease_changed()


def _method[Q, A](kind: type[Q], work: Callable[[Q], Awaitable[A]]) -> Method:
    """Wrap a typed handler as an RPC method. An invalid request gets an empty response."""

    async def method(peer: str, body: bytes) -> bytes:
        try:
            request = decode(body, kind)
        except BadMessage as error:
            logger.warning("peer %s sent a bad request: %s", peer, error)
            return b""
        return encode(await work(request))

    return method


async def _position(want: tuple[Replica, int]) -> tuple[int, int, int, int, Trust] | None:
    """Return a replica's row for a `FenceResponse`, or None if its log is unusable."""
    replica, epoch = want
    found = await replica.position(epoch)
    return (
        None if found is None else (replica.identity.topic_id, replica.identity.partition, *found)
    )


async def _each_with_timeout[Q, A](
    work: Callable[[Q], Awaitable[A]], requests: Sequence[Q], late: A
) -> list[A]:
    """Run `work` on all requests concurrently, and return the results in order.

    Each call that times out gets the fallback result `late`.
    """
    results = [late] * len(requests)

    async def one(number: int, request: Q) -> None:
        results[number] = await work(request)

    with trio.move_on_after(_TIMEOUT_S + _PER_REPLICA_S * len(requests)):
        async with trio.open_nursery() as nursery:
            for number, request in enumerate(requests):
                nursery.start_soon(one, number, request)
    return results


def _key(identity: PartitionId) -> tuple[int, int]:
    return identity.topic_id, identity.partition
