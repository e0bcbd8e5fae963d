"""All copies of partitions on this node, and what other nodes may ask of them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, TypeVar

import trio

from chronosdb.node.integrity.watermarks import LogWatermarks, Watermarks
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import Method, RpcEndpoint
from chronosdb.node.replication.assignment import Assignment, LeaseView, Propose
from chronosdb.node.replication.fences import Fences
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
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DiskFull

logger = logging.getLogger(__name__)

Q = TypeVar("Q")
A = TypeVar("A")

#: Partitions of one call that are worked at at a time.
_AT_ONCE: Final = 16
#: A copy that is busy for longer, as while its log is opened anew, is not waited for where others would
#: have to wait with it. Both are less than the controller's patience with a node (controller/elections.py).
_PATIENCE_S: Final = 0.3
_PER_COPY_S: Final = 0.001
#: Who has more than this of its log to apply could not lead at once. As much as any copy may have after a
#: start, since its last checkpoint; what is just on its way to all of them is less.
_UNAPPLIED_BYTES: Final = 16 * 1024 * 1024
#: So often it is looked whether damage was met.
_MEND_S: Final = 1.0
#: A power cut can take back the watermarks of this long.
_WATERMARK_SYNC_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One copy, now."""

    #: "leader", "follower", or "opening" while it becomes one or the other; "damaged" until it is mended.
    role: str
    #: The newest that it knows of.
    epoch: int
    high_watermark: int
    end_lsn: int
    #: Of a leader: how many bytes each follower is behind.
    lag: dict[str, int] = field(default_factory=dict)
    log_bytes: int = 0


class ReplicaManager:
    """One node's."""

    def __init__(
        self,
        env: Environment,
        me: str,
        *,
        calls: RpcEndpoint,
        peers: Peers,
        fences: Fences,
        watermarks: Watermarks,
        propose: Propose,
        lease: LeaseView,
        options: ReplicationOptions | None = None,
    ) -> None:
        self._env = env
        self._calls = calls
        self._peers = peers
        self._lease = lease
        self._options = options or ReplicationOptions()
        self._fences = fences
        self._watermarks = watermarks
        self._promising = trio.Lock()
        #: Held while a thread writes the watermarks of many replicas.
        self._recording = trio.Lock()
        self._copies: dict[tuple[int, int], Replica] = {}
        self._senders: dict[str, Sender] = {}
        self._nursery: trio.Nursery | None = None
        self._stopping = trio.Event()
        #: Told of a partition that is about to be served: all that is committed is applied, and
        #: nothing new is before this returns.
        self.on_opened: Callable[[Partition], Awaitable[None]] = no_hook
        #: Told of a partition that this node serves from now on.
        self.on_led: Callable[[Partition], None] = lambda _partition: None
        #: Told of each of those once, when it takes in and delivers nothing more.
        self.on_deposed: Callable[[Partition], None] = lambda _partition: None
        # They are set after this.
        hooks = LeaderHooks(
            lambda partition: self.on_opened(partition),  # noqa: PLW0108
            lambda partition: self.on_led(partition),  # noqa: PLW0108
            lambda partition: self.on_deposed(partition),  # noqa: PLW0108
        )
        term = LeaderContext(me, lease, self._sender, self._options.piece_bytes, hooks)
        self._owner = ReplicaContext(
            env.threads,
            term,
            propose,
            self._options.lag_max_ms / 1000,
            self._fences,
            self._promising,
            {},
            Repairer(me, calls, env.threads),
            watermarks,
        )
        lease.watch(self._lease_changed)
        peers.watch(self._peer_is_up, lambda _peer: None)
        calls.serve("begin", _method(BeginRequest, self._answer_begin))
        calls.serve("append", _method(AppendRequest, self._answer_append))
        calls.serve("fence", _method(FenceRequest, self.fence))
        calls.serve("handover", _method(TransferRequest, self.prepare_transfer))
        calls.serve("ready", _method(TransferRequest, self.ready))
        calls.serve("record", _method(RecordRequest, self._record))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep what is held, until `stop`.

        Raises:
            LogFailed: the disk failed.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._mend_noticed)
            nursery.start_soon(self._sync_watermarks)
            task_status.started()
            await self._stopping.wait()
            nursery.cancel_scope.cancel()

    async def stop(self) -> None:
        """Let leaders finish what is queued, save all views, close all logs; `run` returns then."""
        copies = list(self._copies.values())
        for copy in copies:
            copy.stop()
        for copy in copies:
            await copy.closed.wait()
        self._stopping.set()

    async def hold(
        self, identity: PartitionId, assignment: Assignment, opened: OpenPartition
    ) -> None:
        """Hold a copy from now on; returns when it is open, or found to be damaged."""
        key = _key(identity)
        assert key not in self._copies, identity
        assert self._nursery is not None
        copy = Replica(self._owner, opened, assignment)
        await copy.open()
        # A file that is being opened is opened to the end, also if the node gives up its start meanwhile.
        await trio.lowlevel.checkpoint_if_cancelled()
        self._copies[key] = copy
        self._nursery.start_soon(copy.run)

    def assign(self, identity: PartitionId, assignment: Assignment) -> None:
        """The metadata say something new of a partition that is held."""
        self._copies[_key(identity)].assign(assignment)

    async def drop(self, identity: PartitionId) -> None:
        """Hold it no more; returns when its log is closed. Its files are the caller's."""
        copy = self._copies.pop(_key(identity))
        copy.drop()
        await copy.closed.wait()
        async with self._recording:
            self._watermarks.release(identity.log_id)
        # What cannot be written now is remembered for nothing.
        async with self._promising:
            with suppress(DiskFull):
                await self._env.threads.run(self._fences.forget, identity.directory)

    def held(self) -> list[PartitionId]:
        """All that is held, in order."""
        return [self._copies[key].identity for key in sorted(self._copies)]

    def replicas(self) -> list[Replica]:
        """List this node's replicas, by topic id and partition."""
        return [self._copies[key] for key in sorted(self._copies)]

    def leading(self, identity: PartitionId) -> Partition | None:
        """The partition, if this node serves it, and may just now."""
        copy = self._copies.get(_key(identity))
        return copy.partition if copy is not None and self._lease.held else None

    def status(self, identity: PartitionId) -> ReplicaStatus | None:
        """How a copy does; None: it is not held."""
        copy = self._copies.get(_key(identity))
        if copy is None:
            return None
        term, log = copy.leadership, copy.log
        role = "leader" if copy.partition else "opening" if term or log is None else "follower"
        role = "damaged" if copy.is_corrupt else role
        end_lsn = 0 if log is None else log.end_lsn
        lag = {} if term is None else term.lag()
        log_bytes = 0 if log is None else end_lsn - log.start_lsn
        return ReplicaStatus(role, copy.floor, copy.high_watermark, end_lsn, lag, log_bytes)

    async def fence(self, fence: FenceRequest) -> FenceResponse:
        """Refuse everything below these epochs from now on, and say how far the copies are.

        Raises:
            LogFailed: the disk failed.
        """
        held = [
            (copy, epoch)
            for topic_id, index, epoch in fence.wants
            if (copy := self._copies.get((topic_id, index))) is not None
        ]
        for copy, epoch in held:
            copy.see(epoch)
        async with self._promising:
            wants = {copy.identity.directory: epoch for copy, epoch in held}
            try:
                await self._env.threads.run(self._fences.persist_epochs, wants)
            except DiskFull:
                return FenceResponse([])
        rows = [row for row in await _promptly(_standing, held, None) if row is not None]
        return FenceResponse(
            [row[:4] for row in rows if row[4] is Trust.WITNESS],
            [row for row in rows if row[4] is not Trust.WITNESS],
        )

    async def prepare_transfer(self, prepare_transfer: TransferRequest) -> bool:
        """Let another node become level with this leader, and write nothing more for a second.

        True: it is. False: this node leads on, or does not lead.
        """
        copy = self._copies.get((prepare_transfer.topic_id, prepare_transfer.partition))
        term = None if copy is None else copy.leadership
        if term is None or term.epoch != prepare_transfer.epoch:
            return False
        is_ready = await could_lead(self._calls, prepare_transfer)
        return is_ready and await term.transfer_leadership(prepare_transfer.to)

    async def ready(self, prepare_transfer: TransferRequest) -> bool:
        """Whether this copy has applied about all of its log: nobody would lead before it has.

        Not only what it knows to be committed: after a start that is what it has applied, however little.
        """
        copy = self._copies.get((prepare_transfer.topic_id, prepare_transfer.partition))
        if copy is None or copy.opened is None:
            return False
        return copy.opened.log.end_lsn - copy.opened.state.applied_lsn <= _UNAPPLIED_BYTES

    @property
    def repairs(self) -> RepairCounters:
        """What became of damage on this node since it was started."""
        return self._owner.repairer.repairs

    async def _record(self, item: RecordRequest) -> RecordResponse:
        copy = self._copies.get((item.topic_id, item.partition))
        if copy is None or copy.opened is None:
            return RecordResponse(0, 0, [], 0, True, b"")
        committed_lsn, piece_bytes = copy.high_watermark, self._options.piece_bytes
        run = self._env.threads.run
        return await run(serve_record, copy.opened, item, committed_lsn, piece_bytes)

    async def _mend_noticed(self) -> None:
        """See to what was met while reading, by whomever, until cancelled."""
        while True:
            await trio.sleep(_MEND_S)
            for copy in list(self._copies.values()):
                opened = copy.opened
                if opened is not None and opened.log.damage is not None:
                    await copy.repair_record(opened, opened.log.damage.lsn)
                    # In vain or not: whoever meets it again will make it known.
                    opened.log.clear_corruption()

    async def _sync_watermarks(self) -> None:
        """Record the last commits of idle replicas and sync the watermarks, until cancelled."""
        while True:
            await trio.sleep(_WATERMARK_SYNC_S)
            async with self._recording:
                behind = [c.watermarks for c in self._copies.values() if c.watermarks.is_behind]
                if behind or self._watermarks.is_dirty:
                    await self._env.threads.run(self._write_watermarks, behind)

    def _write_watermarks(self, behind: Sequence[LogWatermarks]) -> None:
        for watermarks in behind:
            watermarks.record_committed()
        self._watermarks.sync()

    async def _begin(self, item: BeginItem) -> BeginResult:
        copy = self._copies.get((item.topic_id, item.partition))
        return BeginResult(Status.ABSENT, 0) if copy is None else await copy.begin(item)

    async def _append(self, item: AppendItem) -> AppendResult:
        copy = self._copies.get((item.topic_id, item.partition))
        return AppendResult(Status.ABSENT, 0) if copy is None else await copy.append(item)

    async def _answer_begin(self, begin: BeginRequest) -> BeginResponse:
        return BeginResponse(
            await _promptly(self._begin, begin.items, BeginResult(Status.AGAIN, 0))
        )

    async def _answer_append(self, append: AppendRequest) -> AppendResponse:
        return AppendResponse(await _each(self._append, append.items))

    def _sender(self, node: str) -> Sender:
        """What sends to a node; made when it is first needed."""
        if node not in self._senders:
            sender = Sender(self._env.threads, node, self._calls, self._peers, self._options)
            self._senders[node] = sender
            assert self._nursery is not None
            self._nursery.start_soon(sender.run)
        return self._senders[node]

    def _peer_is_up(self, node: str) -> None:
        if node in self._senders:
            self._senders[node].peer_is_up()

    def _lease_changed(self, _held: bool) -> None:
        for copy in self._copies.values():
            if copy.leadership is not None:
                copy.leadership.lease_changed()


def _method(kind: type[Q], work: Callable[[Q], Awaitable[A]]) -> Method:
    """A call's method: what cannot be read is answered with nothing, which cannot be read either."""

    async def method(peer: str, body: bytes) -> bytes:
        try:
            question = decode(body, kind)
        except BadMessage as error:
            logger.warning("peer %s sends %s", peer, error)
            return b""
        return encode(await work(question))

    return method


async def _standing(want: tuple[Replica, int]) -> tuple[int, int, int, int, Trust] | None:
    copy, epoch = want
    found = await copy.position(epoch)
    return None if found is None else (copy.identity.topic_id, copy.identity.partition, *found)


async def _promptly(work: Callable[[Q], Awaitable[A]], questions: Sequence[Q], late: A) -> list[A]:
    """The answers to questions that cost nothing but waiting for a copy; `late` for those that are busy."""
    answers = [late] * len(questions)

    async def one(number: int, question: Q) -> None:
        answers[number] = await work(question)

    with trio.move_on_after(_PATIENCE_S + _PER_COPY_S * len(questions)):
        async with trio.open_nursery() as nursery:
            for number, question in enumerate(questions):
                nursery.start_soon(one, number, question)
    return answers


async def _each(work: Callable[[Q], Awaitable[A]], questions: list[Q]) -> list[A]:
    """The answers to all questions, in their order; some are worked at at a time."""
    if len(questions) == 1:
        return [await work(questions[0])]
    answers: dict[int, A] = {}
    limit = trio.CapacityLimiter(_AT_ONCE)

    async def one(number: int, question: Q) -> None:
        async with limit:
            answers[number] = await work(question)

    async with trio.open_nursery() as nursery:
        for number, question in enumerate(questions):
            nursery.start_soon(one, number, question)
    return [answers[number] for number in range(len(questions))]


def _key(identity: PartitionId) -> tuple[int, int]:
    return identity.topic_id, identity.partition
