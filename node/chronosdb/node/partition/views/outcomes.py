"""What happened to fired events other than an ack: failed attempts, and other reasons to settle.

An ack adds nothing here. A settled position without a row was acked, unless its group began after it.

A row marks a run of positions inside one *block*, and its key starts with the run's last position.
One short scan therefore finds all rows of a position, however long the log is. A row counts only if
it was written after its group was last created or reset.

The attempts of a group that keeps a history have rows of the same kind, under a prefix of their own.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored import attempts, records
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import RunSet
from chronosdb.wal import KeyValue, Record

#: The attempts, and the failed ones, that are kept per event and group.
FAILURES_KEPT: Final = 10
BLOCK: Final = 64

_HEAD: Final = b"head"
_ROWS: Final = b"row:"
#: As long as `_ROWS`. The key has one more byte before the name: where the run begins in its block.
_ATTEMPT_ROWS: Final = b"try:"
#: A run's last position and the row's tag, followed by the group's name.
_KEY: Final = struct.Struct(">QB")
#: The run's first position, and the LSN of its record.
_VALUE: Final = struct.Struct("<qq")
#: A stop's row goes on with the log time of its request, and then the name of its user.
_STOP: Final = struct.Struct("<q")
#: Tags from this on are failures, and lower ones the reason of a SETTLE record. The first `FAILURES_KEPT`
#: attempts have a tag each. Later attempts reuse another `FAILURES_KEPT` tags in rotation.
_FAILURE_TAG: Final = 16
#: The failure that a worker has reported with its ack.
_OUTCOME_TAGS: Final = {"failed": 48, "retried": 49}
_OUTCOMES: Final = {tag: outcome for outcome, tag in _OUTCOME_TAGS.items()}
#: Tags from this on are attempts, numbered as failures are: with the times of their leases, and with
#: exact times. The last tag is an ack that has come before its job.
_ATTEMPT_TAG: Final = 64
_EXACT_TAG: Final = 96
_STARTED_TAG: Final = 128
_STARTED: Final = attempts.CODES["started"]


class Mark(NamedTuple):
    """A run of positions that the record at `lsn` settles for the reason `tag`, or says have failed."""

    group: str
    start: int
    stop: int
    tag: int
    lsn: int
    detail: bytes = b""

    @property
    def stop_request(self) -> tuple[int, str] | None:
        """The log time and the user, if this marks a request to stop a running event."""
        if self.tag != records.STOP_REQUEST:
            return None
        return _STOP.unpack_from(self.detail)[0], self.detail[_STOP.size :].decode()

    @property
    def is_failure(self) -> bool:
        return _FAILURE_TAG <= self.tag < _ATTEMPT_TAG

    @property
    def outcome(self) -> str | None:
        """The outcome that a worker has reported, if this marks such a failure."""
        return _OUTCOMES.get(self.tag)

    @property
    def is_attempt(self) -> bool:
        return self.tag >= _ATTEMPT_TAG

    @property
    def is_early_ack(self) -> bool:
        return self.tag == _STARTED_TAG


def by_group(marks: Iterable[Mark]) -> dict[str, list[Mark]]:
    """Split marks by their group, keeping their order."""
    groups: dict[str, list[Mark]] = {}
    for mark in marks:
        groups.setdefault(mark.group, []).append(mark)
    return groups


class _Head(msgspec.Struct, frozen=True, array_like=True):
    created_at: dict[str, tuple[int, int]]
    withdrawn: bytes


_decode_head: Final = msgspec.msgpack.Decoder(_Head).decode


class Outcomes(View):
    """The outcomes of one partition's fired events."""

    def __init__(self, store: KeyValue) -> None:
        self._store = store
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        #: The positions that no group receives, whenever it is created or reset.
        self.withdrawn = RunSet()
        #: Lower positions may have been settled by a version that kept no rows.
        self.known_from = 0
        #: The LSN and first position of each group's GROUP record, unless retention deleted it.
        self._created_at: dict[str, tuple[int, int]] = {}
        self._is_head_changed = False
        #: Rows by block: applied since the last checkpoint began, and being written by that one.
        self._fresh: dict[int, dict[bytes, bytes]] = {}
        self._writing: dict[int, dict[bytes, bytes]] = {}
        self._trimmed = 0

    def load(self, _lsn: int, /) -> None:
        if (raw := self._store.get(_HEAD)) is not None:
            head = _decode_head(raw)
            self._created_at = head.created_at
            self.withdrawn = RunSet(records.unpack_runs(head.withdrawn))

    def begin_at(self, position: int, lsn: int, groups: Iterable[str]) -> None:
        """Continue from a checkpoint of an earlier version, at `position` and `lsn`."""
        self.known_from = position
        self._is_head_changed = True
        self._created_at = dict.fromkeys(groups, (lsn, 0))

    def begin_group(self, body: records.Group, lsn: int) -> None:
        """Apply a GROUP record."""
        self._is_head_changed = True
        if body.start == records.ENDED:
            self._created_at.pop(body.group, None)
        else:
            self._created_at[body.group] = lsn, body.start

    def apply(self, record: Record, first: int) -> None:
        """Apply a WITHDRAW, FAILURE or ATTEMPTS record; see `mark` for `first`."""
        if record.kind == records.Kind.WITHDRAW:
            self.withdraw(record)
        elif record.kind == records.Kind.FAILURE:
            self.fail(record, first)
        else:
            self.note_attempts(record, first)

    def withdraw(self, record: Record) -> None:
        """Apply a WITHDRAW record."""
        self._is_head_changed = True
        for run in records.unpack_runs(record.body):
            self.withdrawn.add(*run)

    def fail(self, record: Record, first: int) -> None:
        """Apply a FAILURE record; see `mark` for `first`."""
        note = records.read_failure(record)
        tag = _FAILURE_TAG + note.attempt % FAILURES_KEPT
        runs = records.unpack_runs(note.runs)
        if note.outcome:
            tag = _OUTCOME_TAGS[note.outcome]
        elif note.attempt > FAILURES_KEPT:
            # These rows replace each other, so none may also hold another event's failure.
            tag += FAILURES_KEPT
            runs = [(at, at + 1) for run in runs for at in range(*run)]
        self.mark(note.group, runs, tag, record.lsn, first)

    def note_attempts(self, record: Record, first: int) -> None:
        """Apply an ATTEMPTS record; see `mark` for `first`."""
        body = attempts.read_attempts(record)
        tagged = []
        for _, packed in body.by_worker:
            for position, attempt, _, _, ending, is_exact in attempts.ROW.iter_unpack(packed):
                tag = (_EXACT_TAG if is_exact else _ATTEMPT_TAG) + attempt % FAILURES_KEPT
                is_late = attempt > FAILURES_KEPT
                tag = _STARTED_TAG if ending == _STARTED else tag + is_late * FAILURES_KEPT
                if position >= first:
                    tagged.append((tag, position, is_late))
        runs: list[list[int]] = []
        for tag, position, is_late in sorted(tagged):
            # The rows of late attempts replace each other, so each has one event.
            if runs and runs[-1][1:] == [position, tag] and position % BLOCK and not is_late:
                runs[-1][1] += 1
            else:
                runs.append([position, position + 1, tag])
        name = body.group.encode()
        for start, stop, tag in runs:
            key = _ATTEMPT_ROWS + _KEY.pack(stop - 1, tag) + bytes([start % BLOCK]) + name
            self._fresh.setdefault(start // BLOCK, {})[key] = _VALUE.pack(start, record.lsn)

    def settle(self, body: records.Settle, record: Record, first: int) -> None:
        """Apply a SETTLE record that is not an ack; see `mark` for `first`."""
        is_stop = body.reason == records.STOP_REQUEST
        detail = _STOP.pack(record.ts_ms) + body.user.encode() if is_stop else b""
        self.mark(body.group, body.pairs, body.reason, record.lsn, first, detail=detail)

    def mark(
        self,
        group: str,
        runs: Iterable[Run],
        tag: int,
        lsn: int,
        first: int,
        *,
        detail: bytes = b"",
    ) -> None:
        """Add rows for `runs`. The positions below `first` are deleted, and need none."""
        name = group.encode()
        for start, stop in runs:
            at = max(start, first)
            while at < stop:
                block = at // BLOCK
                end = min(stop, (block + 1) * BLOCK)
                key = _ROWS + _KEY.pack(end - 1, tag) + name
                self._fresh.setdefault(block, {})[key] = _VALUE.pack(at, lsn) + detail
                at = end

    def start_of(self, group: str) -> int:
        """Return the position at which a group began, or 0 if its GROUP record is deleted."""
        return self._created_at.get(group, (0, 0))[1]

    def marks(
        self, start: int, stop: int, *, of_all: bool = False, with_attempts: bool = False
    ) -> list[Mark]:
        """Return how the positions `[start, stop)` failed or were settled without an ack.

        The oldest mark comes first. Marks from before a group's last reset are left out, unless
        `of_all` is set.
        """
        blocks = range(start // BLOCK, (stop - 1) // BLOCK + 1)
        rows = dict(self._store.scan(_row_key(start), _row_key(blocks.stop * BLOCK)))
        if with_attempts:
            bounds = _row_key(start, _ATTEMPT_ROWS), _row_key(blocks.stop * BLOCK, _ATTEMPT_ROWS)
            rows.update(self._store.scan(*bounds))
        for block in blocks:
            rows |= self._writing.get(block, {}) | self._fresh.get(block, {})
        found = []
        for key, value in rows.items():
            (last, tag) = _KEY.unpack_from(key, len(_ROWS))
            (first, lsn) = _VALUE.unpack_from(value)
            is_attempt = tag >= _ATTEMPT_TAG
            group = key[len(_ROWS) + _KEY.size + is_attempt :].decode()
            if (
                first < stop
                and (with_attempts or not is_attempt)
                and start <= last
                and (of_all or lsn >= self._created_at.get(group, (0, 0))[0])
            ):
                found.append(Mark(group, first, last + 1, tag, lsn, value[_VALUE.size :]))
        return sorted(found, key=lambda mark: mark.lsn)

    @property
    def unsaved(self) -> int:
        """The number of rows that the next checkpoint will write."""
        return sum(map(len, self._fresh.values()))

    def begin_checkpoint(self, cut: Cut) -> Changes:
        """Capture the new rows, and drop those of positions that the log no longer holds."""
        assert not self._writing
        first = cut.first_position
        self._writing, self._fresh = self._fresh, {}
        parts = list(self._writing.values())
        if self.withdrawn.remove(0, first) or self._is_head_changed:
            head = _Head(self._created_at, self.withdrawn.edges().tobytes())
            parts.append({_HEAD: msgspec.msgpack.encode(head)})
        self._is_head_changed = False
        trimmed, self._trimmed = self._trimmed, first
        prefixes = (_ROWS, _ATTEMPT_ROWS) if first > trimmed else ()
        stale = [(prefix, _row_key(first, prefix)) for prefix in prefixes]
        return Changes((row for part in parts for row in part.items()), stale=stale)

    def end_checkpoint(self) -> None:
        """Free the rows that the checkpoint has saved."""
        self._writing = {}


def _row_key(position: int, prefix: bytes = _ROWS) -> bytes:
    return prefix + _KEY.pack(position, 0)
