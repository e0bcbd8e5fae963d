"""The record kinds of a partition's log and their encodings.

This is the only format that has to survive a crash; all other state is computed from it.

======== ==== ============================================================ =====================
kind     code body                                                         header adds
======== ==== ============================================================ =====================
PUBLISH  1    an EventBatch (docs/protocol.md); no due time is NOW         offsets = events
FIRE     2    i64 offsets, then i64 due times, in (due, offset) order      positions = offsets
SETTLE   3    msgpack [group, reason, i64 (start, stop) position pairs, user]
RETRY    4    msgpack [group, i64 positions, u16 attempts, i64 due times, u16 failures]
GROUP    5    msgpack [group, first position]: created or reset; position -1: deleted
EPOCH    6    msgpack [node id]: starts the leader epoch given in the header
CANCEL   7    i64 offsets: they will not fire
MOVE     8    i64 offsets, then i64 due times: rescheduled
CARRY    9    events carried forward, see carry.py
GROUPS   10   msgpack [[retries as in RETRY, cursor, since_ms], …]: a snapshot of all groups
ATOMIC   13   other records that apply together, see `atomic`              offsets = events
RESULT   14   msgpack [result_id, result]: a request was carried out
ENQUEUE  15   effects for other partitions, see relay_records.py
RECEIVED 16   the last effects applied from other partitions
RELAYED  17   the last effects that another partition has confirmed
WITHDRAW 18   i64 (start, stop) position pairs: no group receives them, present or future
FAILURE  19   msgpack [group, i64 position pairs, attempt, reason, counts, error, worker, …]
ERASE    22   msgpack [i64 offsets, LSNs of failures, key digest], see `Erasure`
KEEP     23   the positions that a compaction kept, see keep.py
START    24   i64 position: the fired events before it are deleted
PRODUCERS 25  the states of transactional Kafka producers, see producer_records.py
HOLD     26   effects and offsets of an open Kafka transaction
CLOCK    27   msgpack [[log time, its offset from the clock], …], see log_time.py
ROSTER   31   msgpack [group, i64 added members, i64 removed members, handover, generation]
HIDE     32   msgpack [partitions, offsets, positions] of events that a split has moved away
LOANS    40   msgpack [group, ends, parent, i64 lent runs, i64 borrowed runs]
ATTEMPTS 41   the attempts of a group that keeps a history, see attempts.py
RERUN    45   as RETRY: the group's failed jobs that are unsettled again
SEAL     max  empty: begins a new segment
======== ==== ============================================================ =====================

A record's `ts_ms` is the log time at which it was appended. It gives the `published_ts` of its events
and the fire time of its positions.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import chain
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec
import numpy as np

from chronosdb.node.partition.stored.due import Due, Int64s
from chronosdb.sched import RETRY_ROW, RetryRows
from chronosdb.wal import SEAL_KIND, Draft, Record
from chronosdb.wire import EventBatch
from chronosdb.wire.messages import ErrorTrace, WorkerInfo

#: Half-open range of positions.
Run = tuple[int, int]


#: The first position in a GROUP record that deletes the group.
ENDED: Final = -1


class Kind(IntEnum):
    """Record kinds. The numbers are stored on disk and must never change."""

    PUBLISH = 1
    FIRE = 2
    SETTLE = 3
    RETRY = 4
    GROUP = 5
    EPOCH = 6
    CANCEL = 7
    MOVE = 8
    CARRY = 9
    GROUPS = 10
    ATOMIC = 13
    RESULT = 14
    ENQUEUE = 15
    RECEIVED = 16
    RELAYED = 17
    WITHDRAW = 18
    FAILURE = 19
    ERASE = 22
    KEEP = 23
    START = 24
    PRODUCERS = 25
    HOLD = 26
    CLOCK = 27
    ROSTER = 31
    HIDE = 32
    LOANS = 40
    ATTEMPTS = 41
    RERUN = 45
    SEAL = SEAL_KIND


class SettleReason(IntEnum):
    """The reason why a consumer group is done with an event."""

    ACKED = 0
    DEAD_LETTERED = 1
    EXPIRED = 2
    PURGED = 3
    WITHDRAWN = 4
    #: Withdrawn after it had run.
    STOPPED = 5
    #: A split has moved it to another partition.
    MOVED = 6


#: The reason of a SETTLE record that only requests a stop. Its events are settled later, when their
#: leases end; see `delivering/stops.py`.
STOP_REQUEST: Final = 7


class RetryRow(NamedTuple):
    """A failed delivery: its next attempt number, retry time and failure count."""

    position: int
    attempt: int
    due_ms: int
    failures: int


class Settle(msgspec.Struct, frozen=True, array_like=True):
    """The body of a SETTLE record: events that a consumer group is done with, and why."""

    group: str
    reason: int
    runs: bytes
    #: The user who has made a `STOP_REQUEST`. No other record has this field.
    user: str = ""

    @property
    def pairs(self) -> list[Run]:
        """The events that the group is done with, as [start, stop) ranges in delivery order."""
        return unpack_runs(self.runs)


#: The most that a note takes besides its runs, its texts and its worker.
_NOTE_BYTES: Final = 320


class FailureNote(msgspec.Struct, frozen=True, array_like=True):
    """The body of a FAILURE record: why an attempt at some events failed, and on which member.

    With an `outcome`, it says what has become of acked jobs, which need not have failed.
    """

    group: str
    runs: bytes
    attempt: int
    reason: str
    counts: bool
    error: ErrorTrace | None
    worker: WorkerInfo | None
    #: A job status.
    outcome: str = ""
    #: The JSON result of one job that has succeeded.
    result: str = ""

    @property
    def nbytes(self) -> int:
        """An upper bound on the size of its record."""
        text = self.reason + self.result
        if self.error is not None:
            text += "".join(msgspec.structs.astuple(self.error))
        size = len(text) if text.isascii() else len(text.encode())
        return (_NOTE_BYTES if self.worker is None else 8 * _NOTE_BYTES) + len(self.runs) + size

    @property
    def stored_fields(self) -> tuple[object, ...]:
        """The fields to encode. An erasure must encode an older record at its own length."""
        fields = msgspec.structs.astuple(self)
        return fields if self.result else fields[:-1] if self.outcome else fields[:-2]


class Erasure(msgspec.Struct, frozen=True, array_like=True):
    """The body of an ERASE record: what readers must not see, and each replica must remove."""

    offsets: bytes
    #: The LSNs of those events' FAILURE records, for replicas of 0.3.0. Later ones scan the log.
    failures: list[int]
    #: The `key_digest` of the effects to remove from earlier ENQUEUE records, or empty.
    copies: bytes
    #: Whether that includes the effects that still wait, which are then never applied.
    waiting: bool = False


class Retries(msgspec.Struct, frozen=True, array_like=True):
    """The body of a RETRY or RERUN record: a group's failed jobs and next attempts, by column."""

    group: str
    positions: bytes
    attempts: bytes
    due: bytes
    failures: bytes

    @property
    def rows(self) -> list[RetryRow]:
        """The scheduled retries as a list, with one entry per event whose delivery failed."""
        return [RetryRow(*row) for row in self.packed.tolist()]

    @property
    def packed(self) -> RetryRows:
        """The scheduled retries as a NumPy structured array, with one element per event."""
        rows = np.empty(len(self.positions) // 8, RETRY_ROW)
        columns = (self.positions, self.attempts, self.due, self.failures)
        for name, column in zip(RetryRow._fields, columns, strict=True):
            rows[name] = np.frombuffer(column, RETRY_ROW[name])
        return rows


class Group(msgspec.Struct, frozen=True, array_like=True):
    """The body of a GROUP record, which creates, resets or deletes a consumer group."""

    group: str
    start: int
    #: The text that a Kafka client committed with its offset.
    metadata: str = ""


#: The most that an entry of `Handover.last_starts` takes.
LAST_START_BYTES: Final = 28
#: The same for one item of `Handover.leases`.
PULLED_LEASE_BYTES: Final = 40


class PulledLease(NamedTuple):
    """An HTTP client's lease on the positions `[start, stop)`. Times are on the wall clock."""

    start: int
    stop: int
    attempt: int
    deadline_ms: int
    leased_ms: int


class Handover(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The leases that a group had when its leader stopped delivering."""

    runs: bytes
    #: When the last pulled lease ends that is not in `leases`, or 0 if the next leader is not to wait for that.
    pulled_until_ms: int
    #: False if `runs` also has events that were withheld after a crash, and so may be a backlog.
    is_exact: bool = True
    #: The keys that wait for their rate, each with the time of its last start.
    last_starts: list[tuple[bytes, int]] = []
    #: The part of `runs` that HTTP clients may hold, if other members hold some too.
    pulled: bytes | None = None
    #: The leases of HTTP clients, from feature level 10.
    leases: list[PulledLease] = []


class RosterChange(msgspec.Struct, frozen=True, array_like=True):
    """The body of a ROSTER record: a change in the members that may hold a group's leases.

    With a `handover`, the added members replace all others.
    """

    group: str
    #: Digests of the members' names, as i64.
    added: bytes = b""
    removed: bytes = b""
    handover: Handover | None = None
    #: The generation of the members' deliveries. A restore changes it, which makes their leases void.
    generation: int = 0


#: How a lease has ended. "unstarted", "interrupted" and "crashed" are the causes of a release. "failed"
#: is a nack or a timeout, "postponed" a nack that does not count, and "rejected" a final one.
LoanEnding: TypeAlias = Literal[
    "acked", "unstarted", "interrupted", "crashed", "failed", "postponed", "rejected", "erased"
]


class LoanEnd(NamedTuple):
    """The end of a lease from before a split."""

    start: int
    stop: int
    attempt: int
    how: LoanEnding
    #: The delay that a nack has asked for.
    delay_ms: int | None = None

    def part(self, start: int, stop: int) -> LoanEnd:
        """Return the same end for only some of the events."""
        return self._replace(start=start, stop=stop)


class LoanChange(msgspec.Struct, frozen=True, array_like=True):
    """The body of a LOANS record; see `views/loans.py`.

    With `parent`, it replaces a group's loans. Otherwise it only adds `ends`.
    """

    group: str
    ends: list[LoanEnd] = []
    parent: int | None = None
    #: Runs of positions, as i64 pairs.
    lent: bytes = b""
    borrowed: bytes = b""


class GroupSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The complete state of one consumer group, as stored in GROUPS records and checkpoints."""

    #: Also holds the group's name.
    retries: Retries
    #: In the encoding of `Cursor`.
    cursor: bytes
    #: Log time of the group's creation or last reset.
    since_ms: int
    metadata: str = ""
    roster: RosterChange | None = None
    loans: LoanChange | None = None
    #: The events whose stop was requested, as i64 pairs.
    stopping: bytes | None = None
    #: The rows of RERUN records whose jobs have not ended again.
    reruns: Retries | None = None


class Epoch(msgspec.Struct, frozen=True, array_like=True):
    """The body of an EPOCH record: the id of the node that became leader."""

    node_id: str


class StoredResult(msgspec.Struct, frozen=True, array_like=True):
    """The body of a RESULT record, which lets a repeated request get its original result."""

    result_id: bytes
    #: The first offset of a replacement, or the commit time of a transaction.
    result: int


_encode = msgspec.msgpack.Encoder().encode
_decode_settle = msgspec.msgpack.Decoder(Settle).decode
_decode_failure = msgspec.msgpack.Decoder(FailureNote).decode
_decode_retries = msgspec.msgpack.Decoder(Retries).decode
_decode_group = msgspec.msgpack.Decoder(Group).decode
_decode_groups = msgspec.msgpack.Decoder(list[GroupSnapshot]).decode
_decode_roster = msgspec.msgpack.Decoder(RosterChange).decode
_decode_loans = msgspec.msgpack.Decoder(LoanChange).decode
_decode_epoch = msgspec.msgpack.Decoder(Epoch).decode
_decode_erasure = msgspec.msgpack.Decoder(Erasure).decode
_decode_result = msgspec.msgpack.Decoder(StoredResult).decode
#: Precedes each part of an ATOMIC record: its kind and the length of its body.
_PART: Final = struct.Struct("<HI")


def publish(batch: EventBatch, ts_ms: int, epoch: int) -> Draft:
    """Build a PUBLISH record whose body is the encoded batch."""
    return Draft(Kind.PUBLISH, ts_ms, (batch.blob,), batch.count, 0, epoch)


def fire(due: Due, ts_ms: int, epoch: int) -> Draft:
    """Build a FIRE record, which makes due events deliverable in the given order."""
    return Draft(Kind.FIRE, ts_ms, _pack_due(due), 0, len(due.offsets), epoch)


def cancel(offsets: Int64s, ts_ms: int, epoch: int) -> Draft:
    """Build a CANCEL record."""
    return Draft(kind=Kind.CANCEL, ts_ms=ts_ms, body=(_pack(offsets),), epoch=epoch)


def move(due: Due, ts_ms: int, epoch: int) -> Draft:
    """Build a MOVE record, which reschedules events."""
    return Draft(kind=Kind.MOVE, ts_ms=ts_ms, body=_pack_due(due), epoch=epoch)


def settle(group: str, reason: SettleReason, runs: Iterable[Run], ts_ms: int, epoch: int) -> Draft:
    """Build a SETTLE record, which lists events that a consumer group is done with."""
    return _draft(Kind.SETTLE, (group, reason, pack_runs(runs)), ts_ms, epoch)


def stop_request(group: str, runs: Iterable[Run], user: str, ts_ms: int, epoch: int) -> Draft:
    """Build a SETTLE record that requests a stop of running events."""
    return _draft(Kind.SETTLE, Settle(group, STOP_REQUEST, pack_runs(runs), user), ts_ms, epoch)


def withdraw(runs: Iterable[Run], ts_ms: int, epoch: int) -> Draft:
    """Build a WITHDRAW record."""
    return Draft(kind=Kind.WITHDRAW, ts_ms=ts_ms, body=(pack_runs(runs),), epoch=epoch)


def failure(note: FailureNote, ts_ms: int, epoch: int) -> Draft:
    """Build a FAILURE record."""
    return _draft(Kind.FAILURE, note.stored_fields, ts_ms, epoch)


def retry(group: str, rows: Sequence[RetryRow] | RetryRows, ts_ms: int, epoch: int) -> Draft:
    """Build a RETRY record."""
    return _draft(Kind.RETRY, retries(group, rows), ts_ms, epoch)


def rerun(group: str, rows: Sequence[RetryRow], ts_ms: int, epoch: int) -> Draft:
    """Build a RERUN record."""
    return _draft(Kind.RERUN, retries(group, rows), ts_ms, epoch)


def retries(group: str, rows: Sequence[RetryRow] | RetryRows) -> Retries:
    """Encode a group's failed deliveries as columns."""
    packed = np.asarray(rows, RETRY_ROW)
    return Retries(group, *[packed[name].tobytes() for name in RetryRow._fields])


def groups(snapshots: Sequence[GroupSnapshot], ts_ms: int, epoch: int) -> Draft:
    """Build a GROUPS record: a snapshot of all groups as of the preceding record."""
    return _draft(Kind.GROUPS, list(map(_stored_fields, snapshots)), ts_ms, epoch)


def group(name: str, start: int, ts_ms: int, epoch: int, metadata: str = "") -> Draft:
    """Build a GROUP record, which creates, resets or deletes a consumer group.

    `start` is the group's first event, as an index in delivery order. The special value ENDED
    deletes the group.
    """
    return _draft(Kind.GROUP, _stored_fields(Group(name, start, metadata)), ts_ms, epoch)


def roster(change: RosterChange, ts_ms: int, epoch: int) -> Draft:
    """Build a ROSTER record."""
    return _draft(Kind.ROSTER, change, ts_ms, epoch)


def loans(change: LoanChange, ts_ms: int, epoch: int) -> Draft:
    """Build a LOANS record."""
    return _draft(Kind.LOANS, change, ts_ms, epoch)


def epoch_start(node_id: str, ts_ms: int, epoch: int) -> Draft:
    """Build an EPOCH record."""
    return _draft(Kind.EPOCH, Epoch(node_id), ts_ms, epoch)


def seal(ts_ms: int, epoch: int) -> Draft:
    """Build a SEAL record."""
    return Draft(kind=Kind.SEAL, ts_ms=ts_ms, body=(), epoch=epoch)


def log_start(position: int, ts_ms: int, epoch: int) -> Draft:
    """Build a START record."""
    return Draft(kind=Kind.START, ts_ms=ts_ms, body=(position.to_bytes(8, "little"),), epoch=epoch)


def result(result_id: bytes, result: int, ts_ms: int, epoch: int) -> Draft:
    """Build a RESULT record."""
    return _draft(Kind.RESULT, StoredResult(result_id, result), ts_ms, epoch)


def erase(erasure: Erasure, ts_ms: int, epoch: int) -> Draft:
    """Build an ERASE record."""
    fields = msgspec.structs.astuple(erasure)
    return _draft(Kind.ERASE, fields if erasure.waiting else fields[:-1], ts_ms, epoch)


def atomic(drafts: Sequence[Draft]) -> Draft:
    """Combine records into one, so that a crash keeps all of them or none.

    Only the first may be a PUBLISH. The parts are stored in reverse, because the event index
    locates event bodies from the end of their record.
    """
    body: list[bytes | memoryview] = []
    for draft in reversed(drafts):
        body += (_PART.pack(draft.kind, sum(map(len, draft.body))), *draft.body)
    first = drafts[0]
    return Draft(Kind.ATOMIC, first.ts_ms, body, offsets=first.offsets, epoch=first.epoch)


def parts(record: Record) -> list[Record]:
    """Return the parts of an ATOMIC record in the order of application, or else the record itself.

    A part has the `end` of the whole record. Its `lsn` is not a record boundary.
    """
    if record.kind != Kind.ATOMIC:
        return [record]
    found = []
    at = 0
    while at < len(record.body):
        kind, length = _PART.unpack_from(record.body, at)
        at += _PART.size + length
        offsets = record.offsets if kind == Kind.PUBLISH else 0
        part = Record(
            lsn=record.lsn + len(record.body) - length,
            synced_lsn=record.synced_lsn,
            kind=kind,
            epoch=record.epoch,
            ts_ms=record.ts_ms,
            offset=record.offset + record.offsets - offsets,
            offsets=offsets,
            position=record.position,
            positions=0,
            body=record.body[at - length : at],
        )
        found.append(part)
    return found[::-1]


def with_bodies(record: Record, bodies: Sequence[bytes | None]) -> bytes:
    """Return a record's body with other bodies for its `parts`; None keeps a part as it is."""
    own = parts(record)
    new = [part.body if body is None else body for part, body in zip(own, bodies, strict=True)]
    if record.kind != Kind.ATOMIC:
        return bytes(new[0])
    drafts = [Draft(part.kind, 0, (body,)) for part, body in zip(own, new, strict=True)]
    return b"".join(atomic(drafts).body)


def flatten(scan: Iterable[Record]) -> Iterator[Record]:
    """Iterate over records, with each ATOMIC record replaced by its parts."""
    return chain.from_iterable(map(parts, scan))


def read_batch(record: Record) -> EventBatch:
    """Decode the events of a PUBLISH record, or of an ATOMIC record that contains one."""
    return EventBatch(parts(record)[0].body)


def read_result(record: Record) -> StoredResult:
    """Decode a RESULT record."""
    return _decode_result(record.body)


def read_log_start(record: Record) -> int:
    """Decode a START record."""
    return int(np.frombuffer(record.body, "<i8").item())


def read_erasure(record: Record) -> Erasure:
    """Decode an ERASE record."""
    return _decode_erasure(record.body)


def read_due(record: Record) -> Due:
    """Decode the event offsets and due times of a FIRE or MOVE (reschedule) record."""
    columns = np.frombuffer(record.body, np.int64)
    count = len(columns) // 2
    return Due(columns[count:], columns[:count])


def read_cancel(record: Record) -> Int64s:
    """Decode the offsets of a CANCEL record."""
    return np.frombuffer(record.body, dtype="<i8")


def read_settle(record: Record) -> Settle:
    """Decode a SETTLE record, which lists events that a consumer group is done with."""
    return _decode_settle(record.body)


def read_failure(record: Record) -> FailureNote:
    """Decode a FAILURE record."""
    return _decode_failure(record.body)


def read_retries(record: Record) -> Retries:
    """Decode a RETRY or RERUN record."""
    return _decode_retries(record.body)


def read_group(record: Record) -> Group:
    """Decode a GROUP record."""
    return _decode_group(record.body)


def read_groups(record: Record) -> list[GroupSnapshot]:
    """Decode a GROUPS record."""
    return _decode_groups(record.body)


def read_roster(record: Record) -> RosterChange:
    """Decode a ROSTER record."""
    return _decode_roster(record.body)


def read_loans(record: Record) -> LoanChange:
    """Decode a LOANS record."""
    return _decode_loans(record.body)


def read_epoch(record: Record) -> Epoch:
    """Decode an EPOCH record."""
    return _decode_epoch(record.body)


def pack_runs(runs: Iterable[Run]) -> bytes:
    """Encode ranges of positions as i64 pairs."""
    return array("q", chain.from_iterable(runs)).tobytes()


def unpack_runs(raw: bytes | memoryview) -> list[Run]:
    """Decode the result of `pack_runs`."""
    return list(struct.iter_unpack("<qq", raw))


def _pack(column: Int64s) -> bytes:
    return column.astype("<i8", copy=False).tobytes()


def _pack_due(due: Due) -> tuple[bytes, bytes]:
    assert due.offsets.itemsize == due.due_ms.itemsize == 8
    return due.offsets.tobytes(), due.due_ms.tobytes()


def _stored_fields(body: Group | GroupSnapshot) -> tuple[object, ...]:
    """Return the fields to encode, omitting the empty ones at the end."""
    fields = msgspec.structs.astuple(body)
    while fields[-1] in ("", None):
        fields = fields[:-1]
    return fields


def _draft(kind: Kind, body: msgspec.Struct | Sequence[object], ts_ms: int, epoch: int) -> Draft:
    return Draft(kind=kind, ts_ms=ts_ms, body=(_encode(body),), epoch=epoch)
