"""Repairs corrupt records from other replicas.

Damaged records, put right with the bytes of another copy.

Two logs are equal up to where their epochs say so (`epochs.agreement`), and whatever is committed is equal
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

from chronosdb.node.partition.opening import OpenCopy, OpenPartition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.views.epochs import Extent, agreement
from chronosdb.node.partition.views.state import durable_lsn
from chronosdb.node.peers.rpc import CallFailed, Calls
from chronosdb.node.replication.follower import CommittedLost, Follower, place_of
from chronosdb.node.replication.messages import (
    REIGNS_MAX,
    BadMessage,
    RecordAnswer,
    RecordItem,
    decode,
    encode,
)
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import (
    BadCopy,
    DamagedRecord,
    DiskFull,
    Log,
    LogClosed,
    LogDamaged,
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
Trouble: TypeAlias = LogDamaged | DamagedRecord | CommittedLost | DiskFull
#: A log with read errors is quarantined only after they have lasted this long.
_READ_ERROR_GRACE_S: Final = 10.0


@dataclass(slots=True)
class Mended:
    """What became of damage on this node. Invariant: none ever falls."""

    #: Records that were put right.
    records: int = 0
    #: Copies that were set aside, to be copied anew.
    set_aside: int = 0


class Mender:
    """One node's: asks the others for what is damaged here."""

    def __init__(self, me: str, calls: Calls, threads: Threads) -> None:
        self._me = me
        self._calls = calls
        self._threads = threads
        self.mended = Mended()

    async def mend(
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
            except (BadCopy, DamagedRecord, OutOfRange, LogClosed, OSError) as error:
                logger.warning("%s: cannot repair from node %s: %s", name, node, error)
                continue
            if written is None:
                continue
            if not written:
                return True
            self.mended.records += len(written)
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
            item = RecordItem(identity.topic_id, identity.partition, lsn, len(raw))
            answer: RecordAnswer | None = None
            with trio.move_on_after(_CALL_S):
                try:
                    body = await self._calls.ask(node, "record", encode(item))
                    answer = decode(body, RecordAnswer)
                except CallFailed:
                    return b""
                except BadMessage as error:
                    logger.warning("peer %s answers record with %s", node, error)
                    return b""
            if answer is None or not answer.raw:
                return b""
            raw += answer.raw
            if answer.whole:
                return raw if vouches(answer, mine, first_lsn, lsn + len(raw)) else b""


def vouches(answer: RecordAnswer, mine: Extent, lsn: int, next_lsn: int) -> bool:
    """Whether a record from `lsn` to `next_lsn` in another log must be the one that belongs into this log."""
    theirs = Extent(answer.start_lsn, answer.end_lsn, answer.reigns)
    # Neither leads: what is equal is equal, whoever is asked.
    equal_lsn = agreement(theirs, mine)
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
    reigns = [(epoch, log.start_lsn)] if epoch else []
    for record in log.sound_behind(lsn):
        if record.epoch != epoch:
            epoch = record.epoch
            reigns.append((epoch, end_lsn))
        end_lsn = record.next_lsn
    return Extent(log.start_lsn, end_lsn, reigns)


def answer_record(
    copy: OpenCopy, item: RecordItem, high_watermark: int, piece_bytes: int
) -> RecordAnswer:
    """What another node asks for; an empty piece: there is no such record, or it is damaged here too. Blocks."""
    log = copy.log
    reigns = [(reign.epoch, reign.lsn) for reign in copy.epochs.reigns[-REIGNS_MAX:]]
    try:
        raw = log.raw(item.lsn, 1)
    except (OutOfRange, DamagedRecord, LogClosed):
        raw = b""
    stop = item.skip + piece_bytes
    piece = raw[item.skip : stop]
    return RecordAnswer(log.start_lsn, log.end_lsn, reigns, high_watermark, stop >= len(raw), piece)


class ReadErrorGrace:
    """Delays quarantining a log that has read errors: unlike wrong bytes, they may be transient."""

    def __init__(self) -> None:
        self._trouble: Trouble | None = None
        self._since_s = 0.0

    def is_over(self, trouble: Trouble) -> bool:
        """Return whether the log may be quarantined. Call this after each failed repair."""
        if trouble is not self._trouble:
            self._trouble, self._since_s = trouble, trio.current_time()
        unreadable = isinstance(trouble, UnreadableRecord) or (
            isinstance(trouble, LogDamaged) and trouble.recovery.unreadable
        )
        return not unreadable or trio.current_time() - self._since_s >= _READ_ERROR_GRACE_S


async def until_damaged(follower: Follower) -> DamagedRecord | None:
    """Follow until the views cannot be saved for what is damaged; the log must be opened anew then."""
    try:
        await follower.run()
    except* DamagedRecord as errors:
        damage = [error for error in errors.exceptions if isinstance(error, DamagedRecord)]
    return damage[0]


async def mend_closed(
    mender: Mender,
    plan: OpenPartition,
    replicas: Sequence[str],
    damage: LogDamaged | DamagedRecord,
    lock: trio.Lock,
) -> bool:
    """Whether another copy could put the first damaged record of a log right, that nobody has open.

    Raises:
        LogFailed: the disk failed.
    """
    run = plan.env.threads.run
    try:
        log = await run(_open_for_repair, plan)
    except (LogDamaged, LogMissing, DiskFull):  # not a record of the last segment, or not now
        return False
    # It may be damaged further ahead by now.
    lsn = log.recovery.end_lsn if log.recovery.damage else place_of(damage)
    try:
        if lsn < log.start_lsn:
            return True  # it has been let go meanwhile
        if not log.recovery.damage and await run(_was_transient, log, damage):
            return True
        mine = await run(extent_around, log, lsn)
        return await mender.mend(plan.identity, replicas, log, mine, lsn=lsn, lock=lock)
    except (DamagedRecord, OutOfRange, OSError):  # what comes before it is, too
        return False
    finally:
        await run(log.close)


def _was_transient(log: Log, damage: LogDamaged | DamagedRecord) -> bool:
    """Return whether `damage` was a read error that is gone from a log that now opens. Blocks."""
    if isinstance(damage, LogDamaged):
        return damage.recovery.unreadable
    try:
        log.read(damage.lsn)
    except DamagedRecord:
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
    except LogDamaged:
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
