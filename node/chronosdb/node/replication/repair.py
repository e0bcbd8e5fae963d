"""Repairs corrupt records from other replicas.

The epoch histories of two logs show how long their common prefix is. Another replica's record is
accepted if it lies within that prefix. A committed record that directly follows the prefix is
accepted too, because committed records are identical on all replicas. If the corruption hides where an
epoch ends, the checksum or the other fields in the damaged header can still identify the record.

A log that cannot be opened or repaired is quarantined and replicated again. Only an operator
deletes the quarantined directory, since it may hold the only copy of some records.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.node.partition.opening import OpenPartition, OpenReplica
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import Extent, common_prefix_end
from chronosdb.node.partition.views.erasures import forget_removal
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
from chronosdb.node.runtime.concurrency.locks import LogLock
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
    scan_bytes,
)

logger = logging.getLogger(__name__)

_CALL_S: Final = 5.0
#: A larger corrupt range is fetched and written in parts of about this size.
_WRITE_BYTES: Final = 16 * 1024 * 1024

#: Errors that prevent a replica from following or leading.
ReplicaFault: TypeAlias = LogCorrupt | CorruptRecord | CommittedLost | DiskFull
#: A log with read errors is quarantined only after they have lasted this long. A partition may
#: need this replica for its quorum, so the wait and the new copy must fit guarantee I16's 10 s.
_READ_ERROR_GRACE_S: Final = 4.0


@dataclass(slots=True)
class RepairCounters:
    """Counts of repairs on this node since it started."""

    records: int = 0
    #: Replicas that were quarantined and replicated again.
    quarantined: int = 0


class Repairer:
    """Replaces corrupt local records with those of other replicas."""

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
        lock: LogLock,
    ) -> bool:
        """Repair the record at `lsn` and the corrupt ones near it; return whether it is intact now.

        `mine` holds the local log's LSN range and epochs. `lock` guards the log against truncation.

        Raises:
            UnreadableTail: a replica has the records, but the log must be closed to write them.
            LogFailed: the disk failed.
        """
        nodes = [node for node in replicas if node != self._me]
        request = partial(self._request, identity, log, mine)
        repair = _Repair(identity, log, lock, self._threads, nodes, request)
        try:
            return await repair.run(lsn)
        finally:
            self.repairs.records += repair.records
            if repair.records:
                logger.warning(
                    "partition %s: repaired the corrupt record at lsn %d and %d near it, with %d"
                    " bytes from node %s",
                    repair.name,
                    lsn,
                    repair.records - 1,
                    repair.nbytes,
                    nodes[0],
                )

    async def _request(
        self,
        identity: PartitionId,
        log: Log,
        mine: Extent,
        node: str,
        *,
        first_lsn: int,
        lsn: int,
        max_bytes: int,
    ) -> bytes:
        """Fetch a copy of the record at `lsn` from another node, with following ones up to `max_bytes`.

        Return empty bytes if that node lacks the record, or if its log may have diverged from ours.
        """
        raw = b""
        while True:
            item = RecordRequest(identity.topic_id, identity.partition, lsn, len(raw), max_bytes)
            response: RecordResponse | None = None
            with trio.move_on_after(_CALL_S):
                try:
                    body = await self._calls.request(node, "record", encode(item))
                    response = decode(body, RecordResponse)
                except RpcFailed:
                    return b""
                except BadMessage as error:
                    logger.warning(
                        "peer %s sent a bad response to a record request: %s", node, error
                    )
                    return b""
            if response is None or not response.raw:
                return b""
            raw += response.raw
            if response.whole:
                is_valid = is_valid_source(response, mine, first_lsn, lsn + len(raw))
                return raw if is_valid or await self._threads.run(log.had_record, lsn, raw) else b""


@dataclass(slots=True)
class _Repair:
    """One repair of a log: of a corrupt record, and then of all that the same fault has spoilt."""

    identity: PartitionId
    log: Log
    lock: LogLock
    threads: Threads
    #: The other replicas. The one that has helped last comes first.
    nodes: list[str]
    request: Callable[..., Awaitable[bytes]]
    #: What was written so far.
    records: int = 0
    nbytes: int = 0

    @property
    def name(self) -> str:
        """The partition's name in log messages."""
        return f"{self.identity.topic}/{self.identity.partition}"

    async def run(self, lsn: int) -> bool:
        """Do as `Repairer.repair`."""
        next_lsn = await self._replace(lsn, lsn, lsn + 1)
        if next_lsn is None:
            return False
        # If corruption hides the end of the log, only reopening it shows what else is missing.
        if self.records and not self.log.recovery.corruption:
            with suppress(CorruptRecord, OutOfRange, LogClosed, OSError):
                for gap in await self.threads.run(self.log.gaps_near, lsn):
                    first_lsn = lsn if gap.lsn == next_lsn else gap.lsn
                    await self._fill(first_lsn, gap.lsn, gap.next_lsn)
        return True

    async def _fill(self, first_lsn: int, lsn: int, stop_lsn: int) -> None:
        """Replace a corrupt range. Raises CorruptRecord if no replica has a record of it."""
        while lsn < stop_lsn:
            next_lsn = await self._replace(first_lsn, lsn, min(stop_lsn, lsn + _WRITE_BYTES))
            if next_lsn is None:
                # As after any failed read, the log then reports the record until it is repaired.
                next_lsn = (await self.threads.run(self.log.read, lsn)).next_lsn
            lsn = next_lsn

    async def _replace(self, first_lsn: int, lsn: int, stop_lsn: int) -> int | None:
        """Do as `_copy`, with the first node that can help."""
        for node in self.nodes:
            try:
                next_lsn = await self._copy(node, first_lsn, lsn, stop_lsn)
            except UnreadableTail:
                raise
            except (BadCopy, CorruptRecord, DiskFull, OutOfRange, LogClosed, OSError) as error:
                logger.warning(
                    "partition %s: cannot repair a corrupt record from node %s: %s",
                    self.name,
                    node,
                    error,
                )
                continue
            if next_lsn is not None:
                self.nodes.remove(node)
                self.nodes.insert(0, node)
                return next_lsn
        return None

    async def _copy(self, node: str, first_lsn: int, lsn: int, stop_lsn: int) -> int | None:
        """Overwrite the corrupt records from `lsn` with as many as `node` has, up to `stop_lsn`.

        Return the LSN after those that are intact now, or None if the node lacks a needed record.
        The records from `first_lsn` to `lsn` have just been replaced too.
        """
        raw = bytearray()
        needed_lsn = lsn + 1
        while True:
            while (next_lsn := lsn + len(raw)) < max(needed_lsn, stop_lsn):
                more = await self.request(
                    node,
                    first_lsn=min(first_lsn, lsn),
                    lsn=next_lsn,
                    max_bytes=max(needed_lsn, stop_lsn) - next_lsn,
                )
                if not more:
                    break
                raw += more
            if next_lsn < needed_lsn:
                return None
            try:
                async with self.lock:
                    was_corrupt = await self.threads.run(self.log.repair, lsn, bytes(raw))
            except PartialRepair as needed:
                needed_lsn = needed.stop_lsn
                if needed.start_lsn < lsn:
                    raw.clear()
                    lsn = needed.start_lsn
                continue
            ends = await self.threads.run(_record_ends, bytes(raw), lsn)
            if not was_corrupt:
                return ends[0]
            self.records += len(ends)
            self.nbytes += len(raw)
            return next_lsn


def _record_ends(raw: bytes, lsn: int) -> list[int]:
    return [record.next_lsn for record in scan_bytes(raw, lsn)]


def is_valid_source(response: RecordResponse, mine: Extent, lsn: int, next_lsn: int) -> bool:
    """Return whether a peer's records in [lsn, next_lsn) are safe for repairing the local log."""
    theirs = Extent(response.start_lsn, response.end_lsn, response.epoch_starts)
    # The comparison is valid even though neither log need be the leader's.
    equal_lsn = common_prefix_end(theirs, mine)
    if equal_lsn is None or equal_lsn < lsn:
        return False
    return next_lsn <= max(equal_lsn, response.high_watermark)


def extent_around(log: Log, lsn: int) -> Extent:
    """Reconstruct the epoch history around a corrupt record at `lsn`. Does blocking I/O.

    An epoch that began somewhere in a corrupt range is taken to begin where that range starts.

    Raises:
        CorruptRecord: the preceding record is corrupt too.
        OutOfRange: `lsn` is outside the log.
    """
    epoch = log.epoch_before(lsn)
    end_lsn = lsn
    epoch_starts = [(epoch, log.start_lsn)] if epoch else []
    for record in log.valid_records_after(lsn):
        if record.epoch != epoch:
            epoch = record.epoch
            epoch_starts.append((epoch, end_lsn))
        end_lsn = record.next_lsn
    return Extent(log.start_lsn, end_lsn, epoch_starts)


def serve_record(
    opened: OpenReplica, item: RecordRequest, high_watermark: int, piece_bytes: int
) -> RecordResponse:
    """Read records, or part of one, for a peer's repair (blocking I/O); empty if there are none."""
    log = opened.log
    epoch_starts = [
        (entry.epoch, entry.lsn) for entry in opened.epochs.epoch_starts[-EPOCH_STARTS_MAX:]
    ]
    try:
        # Only a single record takes several pieces, so each of them is cut from the same bytes.
        raw = log.raw(item.lsn, min(item.max_bytes, piece_bytes))
    except OutOfRange, CorruptRecord, LogClosed:
        raw = b""
    stop = item.skip + piece_bytes
    piece = raw[item.skip : stop]
    return RecordResponse(
        log.start_lsn, log.end_lsn, epoch_starts, high_watermark, stop >= len(raw), piece
    )


class ReadErrorGrace:
    """Delays quarantining a log that has read errors: unlike wrong bytes, they may be transient."""

    def __init__(self) -> None:
        self._fault: ReplicaFault | None = None
        self._since_s = 0.0

    def note(self, fault: ReplicaFault) -> None:
        """Start the grace period, unless it has already started for this fault."""
        if fault is not self._fault:
            self._fault = fault
            self._since_s = trio.current_time()

    def is_over(self, fault: ReplicaFault) -> bool:
        """Return whether the grace period of a noted fault is over, so quarantine may proceed."""
        unreadable = isinstance(fault, UnreadableRecord) or (
            isinstance(fault, LogCorrupt) and fault.recovery.unreadable
        )
        return not unreadable or trio.current_time() - self._since_s >= _READ_ERROR_GRACE_S


async def until_corrupt(follower: Follower) -> CorruptRecord | None:
    """Run the follower until it fails with CorruptRecord, and return that exception."""
    try:
        await follower.run()
    except* CorruptRecord as errors:
        corruption = [error for error in errors.exceptions if isinstance(error, CorruptRecord)]
    return corruption[0]


async def repair_closed(
    repairer: Repairer,
    plan: OpenPartition,
    replicas: Sequence[str],
    corruption: LogCorrupt | CorruptRecord,
    lock: LogLock,
) -> bool:
    """Try to repair the first corrupt record of a closed log, and return whether it worked.

    Raises:
        LogFailed: the disk failed.
    """
    run = plan.env.threads.run
    try:
        log = await run(_open_for_repair, plan)
    except LogCorrupt, LogMissing, DiskFull:  # not repairable by record, or not now
        return False
    # An earlier record may have become corrupt meanwhile.
    lsn = log.recovery.end_lsn if log.recovery.corruption else first_corrupt_lsn(corruption)
    try:
        if lsn < log.start_lsn:
            return True  # retention has deleted the record
        if not log.recovery.corruption and await run(_was_transient, log, corruption):
            return True
        mine = await run(extent_around, log, lsn)
        await run(forget_removal, plan.store)  # The copy may hold erased bytes.
        return await repairer.repair(plan.identity, replicas, log, mine, lsn=lsn, lock=lock)
    except CorruptRecord, OutOfRange, OSError:  # the preceding record is unreadable too
        return False
    finally:
        await run(log.close)


def _was_transient(log: Log, corruption: LogCorrupt | CorruptRecord) -> bool:
    """Return whether `corruption` was a transient read error in the log (blocking I/O)."""
    if isinstance(corruption, LogCorrupt):
        return corruption.recovery.unreadable
    try:
        log.read(corruption.lsn)
    except CorruptRecord:
        return False
    return isinstance(corruption, UnreadableRecord)


def _open_for_repair(plan: OpenPartition) -> Log:
    """Open a log for repair, read-only if it is too corrupt to open for writing. Does blocking I/O.

    Raises:
        LogMissing: no segment is left.
        DiskFull: there is no space to open the log.
    """
    if not plan.env.disk.exists(plan.directory):
        raise LogMissing(f"log directory {plan.directory} does not exist")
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
