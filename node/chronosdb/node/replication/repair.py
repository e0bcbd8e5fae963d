"""Repairs corrupt records from other replicas.

Damaged records, put right with the bytes of another copy.

Two logs are equal up to where their epochs say so (`epochs.common_prefix_end`), and whatever is committed is equal
everywhere. So another copy's record is believed if both logs agree up to its end; or, where this log cannot be
read behind the damage, if they agree up to its beginning and the other knows that it is committed.

A copy whose log cannot be opened: mended where it lies, or set aside and copied anew.

Nothing is ever deleted: it may be the only one that has it. A folder that was set aside stays beside the
new one, under a name that no partition can have, until an operator removes it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import Extent, common_prefix_end
from chronosdb.node.partition.views.state import durable_lsn
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.replication.follower import CommittedLost, Follower, first_corrupt_lsn
from chronosdb.node.replication.messages import (
    EPOCH_STARTS_MAX,
    BadMessage,
    RecordRequest,
    RecordResponse,
    decode,
    encode,
)
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import (
    BadCopy,
    CorruptRecord,
    DiskFull,
    Log,
    LogClosed,
    LogCorrupt,
    LogMissing,
    OutOfRange,
    PartialRepair,
    UnreadableRecord,
    UnreadableTail,
)

logger = logging.getLogger(__name__)

#: A node that does not answer for so long is not asked any further.
_CALL_S: Final = 5.0

#: What keeps a copy from following and leading.
ReplicaFault: TypeAlias = LogCorrupt | CorruptRecord | CommittedLost | DiskFull
#: A log with read errors is quarantined only after they have lasted this long.
_READ_ERROR_GRACE_S: Final = 10.0


@dataclass(slots=True)
class RepairCounters:
    """What became of damage on this node. Invariant: none ever falls."""

    #: Records that were put right.
    records: int = 0
    #: Copies that were set aside, to be copied anew.
    quarantined: int = 0


class Repairer:
    """One node's: asks the others for what is damaged here."""

    def __init__(self, me: str, calls: RpcEndpoint, threads: Threads) -> None:
        self._me = me
        self._calls = calls
        self._threads = threads
        self.repairs = RepairCounters()

    async def repair(
        self,
        identity: PartitionId,
        replicas: Sequence[str],
        log: Log,
        mine: Extent,
        *,
        lsn: int,
        lock: trio.Lock,
    ) -> bool:
        """Whether the record at `lsn` is right now; `mine` is what is known of this log.

        Whoever takes records back holds the lock.

        Raises:
            UnreadableTail: a replica has the records, but the log must be closed to write them.
            LogFailed: the disk failed.
        """
        name = f"{identity.topic}/{identity.partition}"
        for node in replicas:
            if node == self._me:
                continue
            try:
                written = await self._repair(
                    log, lsn, partial(self._ask, node, identity, mine), lock
                )
            except UnreadableTail:
                raise
            except (BadCopy, CorruptRecord, OutOfRange, LogClosed, OSError) as error:
                logger.warning("%s: cannot repair from node %s: %s", name, node, error)
                continue
            if written is None:
                continue
            if not written:
                return True
            self.repairs.records += len(written)
            logger.warning(
                "%s: the record at lsn %d was damaged; %d bytes were put right as node %s has them",
                name,
                lsn,
                sum(map(len, written)),
                node,
            )
            return True
        return False

    async def _repair(
        self, log: Log, lsn: int, fetch: Callable[[int, int], Awaitable[bytes]], lock: trio.Lock
    ) -> list[bytes] | None:
        """Repair the record at `lsn`, and those that share a bad sector with it, from one replica.

        Return the records written (none if it was intact), or None if the replica lacks one.
        """
        records: list[bytes] = []
        next_lsn, stop_lsn = lsn, lsn + 1
        while True:
            while next_lsn < stop_lsn:
                if not (raw := await fetch(lsn, next_lsn)):
                    return None
                records.append(raw)
                next_lsn += len(raw)
            try:
                async with lock:
                    was_corrupt = await self._threads.run(log.repair, lsn, b"".join(records))
            except PartialRepair as needed:
                stop_lsn = needed.stop_lsn
                if needed.start_lsn < lsn:
                    records, lsn, next_lsn = [], needed.start_lsn, needed.start_lsn
            else:
                return records if was_corrupt else []

    async def _ask(
        self, node: str, identity: PartitionId, mine: Extent, first_lsn: int, lsn: int
    ) -> bytes:
        """Fetch the record at `lsn` for a repair that begins at `first_lsn`.

        Return nothing if the node lacks it, or if its log may differ from this one there.
        """
        raw = b""
        while True:
            item = RecordRequest(identity.topic_id, identity.partition, lsn, len(raw))
            answer: RecordResponse | None = None
            with trio.move_on_after(_CALL_S):
                try:
                    body = await self._calls.request(node, "record", encode(item))
                    answer = decode(body, RecordResponse)
                except RpcFailed:
                    return b""
                except BadMessage as error:
                    logger.warning("peer %s answers record with %s", node, error)
                    return b""
            if answer is None or not answer.raw:
                return b""
            raw += answer.raw
            if answer.whole:
                return raw if is_valid_source(answer, mine, first_lsn, lsn + len(raw)) else b""


def is_valid_source(answer: RecordResponse, mine: Extent, lsn: int, next_lsn: int) -> bool:
    """Whether a record from `lsn` to `next_lsn` in another log must be the one that belongs into this log."""
    theirs = Extent(answer.start_lsn, answer.end_lsn, answer.epoch_starts)
    # Neither leads: what is equal is equal, whoever is asked.
    equal_lsn = common_prefix_end(theirs, mine)
    if equal_lsn is None or equal_lsn < lsn:
        return False
    return next_lsn <= max(equal_lsn, answer.high_watermark)


def extent_around(log: Log, lsn: int) -> Extent:
    """What is known for sure of a log that is damaged at `lsn`: where a reign ends in damage, too little. Blocks.

    Raises:
        DamagedRecord: the record before it cannot be read either.
        OutOfRange: the log does not reach there.
    """
    epoch, end_lsn = log.epoch_before(lsn), lsn
    epoch_starts = [(epoch, log.start_lsn)] if epoch else []
    for record in log.valid_records_after(lsn):
        if record.epoch != epoch:
            epoch = record.epoch
            epoch_starts.append((epoch, end_lsn))
        end_lsn = record.next_lsn
    return Extent(log.start_lsn, end_lsn, epoch_starts)


def serve_record(
    copy: OpenReplica, item: RecordRequest, high_watermark: int, piece_bytes: int
) -> RecordResponse:
    """What another node asks for; an empty piece: there is no such record, or it is damaged here too. Blocks."""
    log = copy.log
    epoch_starts = [
        (reign.epoch, reign.lsn) for reign in copy.epochs.epoch_starts[-EPOCH_STARTS_MAX:]
    ]
    try:
        raw = log.raw(item.lsn, 1)
    except (OutOfRange, CorruptRecord, LogClosed):
        raw = b""
    stop = item.skip + piece_bytes
    piece = raw[item.skip : stop]
    return RecordResponse(
        log.start_lsn, log.end_lsn, epoch_starts, high_watermark, stop >= len(raw), piece
    )


class ReadErrorGrace:
    """Delays quarantining a log that has read errors: unlike wrong bytes, they may be transient."""

    def __init__(self) -> None:
        self._trouble: ReplicaFault | None = None
        self._since_s = 0.0

    def is_over(self, trouble: ReplicaFault) -> bool:
        """Return whether the log may be quarantined. Call this after each failed repair."""
        if trouble is not self._trouble:
            self._trouble, self._since_s = trouble, trio.current_time()
        unreadable = isinstance(trouble, UnreadableRecord) or (
            isinstance(trouble, LogCorrupt) and trouble.recovery.unreadable
        )
        return not unreadable or trio.current_time() - self._since_s >= _READ_ERROR_GRACE_S


async def until_corrupt(follower: Follower) -> CorruptRecord | None:
    """Follow until the views cannot be saved for what is damaged; the log must be opened anew then."""
    try:
        await follower.run()
    except* CorruptRecord as errors:
        damage = [error for error in errors.exceptions if isinstance(error, CorruptRecord)]
    return damage[0]


async def repair_closed(
    repairer: Repairer,
    plan: OpenPartition,
    replicas: Sequence[str],
    damage: LogCorrupt | CorruptRecord,
    lock: trio.Lock,
) -> bool:
    """Whether another copy could put the first damaged record of a log right, that nobody has open.

    Raises:
        LogFailed: the disk failed.
    """
    run = plan.env.threads.run
    try:
        log = await run(_open_for_repair, plan)
    except (LogCorrupt, LogMissing, DiskFull):  # not a record of the last segment, or not now
        return False
    # It may be damaged further ahead by now.
    lsn = log.recovery.end_lsn if log.recovery.damage else first_corrupt_lsn(damage)
    try:
        if lsn < log.start_lsn:
            return True  # it has been let go meanwhile
        if not log.recovery.damage and await run(_was_transient, log, damage):
            return True
        mine = await run(extent_around, log, lsn)
        return await repairer.repair(plan.identity, replicas, log, mine, lsn=lsn, lock=lock)
    except (CorruptRecord, OutOfRange, OSError):  # what comes before it is, too
        return False
    finally:
        await run(log.close)


def _was_transient(log: Log, damage: LogCorrupt | CorruptRecord) -> bool:
    """Return whether `damage` was a read error that is gone from a log that now opens. Blocks."""
    if isinstance(damage, LogCorrupt):
        return damage.recovery.unreadable
    try:
        log.read(damage.lsn)
    except CorruptRecord:
        return False
    return isinstance(damage, UnreadableRecord)


def _open_for_repair(plan: OpenPartition) -> Log:
    """The log, to be repaired and closed; read-only if it cannot be opened otherwise. Blocks.

    Raises:
        LogMissing: there is no segment left.
        DiskFull: there is no room for what opening writes.
    """
    if not plan.env.disk.exists(plan.directory):
        raise LogMissing(f"there is no {plan.directory}")
    try:
        return _open(plan, writable=True)
    except LogCorrupt:
        return _open(plan, writable=False)


def _open(plan: OpenPartition, *, writable: bool) -> Log:
    identity = plan.identity
    store = plan.views.namespaced(identity.log_id)
    trusted = durable_lsn(store, identity.log_id) if plan.options.fsync != "periodic" else 0
    return Log.open(
        plan.env.disk,
        plan.directory,
        plan.log_options,
        log_id=identity.log_id,
        durable_lsn=trusted,
        writable=writable,
    )
