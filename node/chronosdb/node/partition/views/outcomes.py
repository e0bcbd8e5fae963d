"""What happened to fired events other than an ack: failed attempts, and other reasons to settle.

An ack adds nothing here. A settled position without a row was acked, unless its group began after it.

A row marks a run of positions inside one *block*, and its key starts with the run's last position.
One short scan therefore finds all rows of a position, however long the log is. A row counts only if
its group has not been reset to that position, or to an earlier one, since the row was written.

The attempts of a group that keeps a history have rows of the same kind, under a prefix of their own.
So do the notes on acked jobs that have not failed, which withdrawals and dead letters need not read.

A job that is run again keeps its marks. Only those after its last rerun decide its status.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored import attempts, records
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.node.partition.views.early_acks import EarlyAcks, Runner
from chronosdb.node.partition.views.failed_jobs import STATUSES, FailedJobs
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.views.resets import Resets
from chronosdb.sched import RunSet, Visible
from chronosdb.wal import KeyValue, Record
from chronosdb.wire.choices import JobStatus

#: The attempts, and the failed ones, that are kept per event and group.
FAILURES_KEPT: Final = 10
BLOCK: Final = 64

_HEAD: Final = b"head"
#: The `FailedJobs`; the checkpoint that they belong to, `copied_end` and `is_backfilled`. Versions
#: before 0.13.0 update neither row.
_FAILED: Final = b"failed"
_FAILED_LSN: Final = b"failed:lsn"
_ROWS: Final = b"row:"
#: As long as `_ROWS`. The key has one more byte before the name: where the run begins in its block.
_ATTEMPT_ROWS: Final = b"try:"
_JOB_ROWS: Final = b"job:"
#: A run's last position and the row's tag, followed by the group's name.
_KEY: Final = struct.Struct(">QB")
_TAG_AT: Final = len(_ROWS) + _KEY.size - 1
#: The run's first position, and the LSN of its record.
_VALUE: Final = struct.Struct("<qq")
#: A stop's row goes on with the log time of its request, and then the name of its user.
_STOP: Final = struct.Struct("<q")
_LSN: Final = struct.Struct("<qq?")
#: The row of a note goes on with its attempt and its log time, except in old checkpoints.
_NOTE: Final = struct.Struct("<Hq")
#: A rerun, whose row goes on as a note's does, with the attempt and the due time of its first retry.
_RERUN_TAG: Final = 8
#: Stands for DEAD_LETTERED after a rerun. With that tag, the row could replace one of other jobs too.
_DEAD_AGAIN_TAG: Final = 9
#: Tags from this on are failures, and lower ones the reason of a SETTLE record. The first `FAILURES_KEPT`
#: attempts have a tag each. Later attempts reuse another `FAILURES_KEPT` tags in rotation.
_FAILURE_TAG: Final = 16
#: The status that a note gives an acked job. The tags from `_JOB_TAG` on are no failures.
_JOB_TAG: Final = 160
_PURGED_TAG: Final = 166
_REDRIVEN_TAG: Final = 167
_RESULT_TAG: Final = 176
_OUTCOMES: Final[dict[int, JobStatus]] = {
    48: "failed",
    49: "retried",
    50: "lost",
    51: "terminated",
    160: "unknown",
    161: "running",
    162: "succeeded",
    163: "ignored",
    164: "cancelled",
    165: "expired",
    _PURGED_TAG: "purged",
    _REDRIVEN_TAG: "retried",
    _RESULT_TAG: "succeeded",
}
_OUTCOME_TAGS: Final[dict[str, int]] = {one: tag for tag, one in reversed(_OUTCOMES.items())}
_OUTCOME_TAGS["redriven"] = _REDRIVEN_TAG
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
    def outcome(self) -> JobStatus | None:
        """The status that a note has given the job, if this marks such a note."""
        return _OUTCOMES.get(self.tag)

    @property
    def has_result(self) -> bool:
        return self.tag == _RESULT_TAG

    @property
    def noted(self) -> tuple[int, int]:
        """The attempt and the log time of a note, or zeros if they are not known."""
        is_known = self.tag >= _RERUN_TAG and self.detail
        return _NOTE.unpack(self.detail) if is_known else (0, 0)

    @property
    def is_rerun(self) -> bool:
        return self.tag == _RERUN_TAG

    @property
    def is_resolution(self) -> bool:
        """Whether this says that the job's dead letter was purged, or that another event runs it."""
        return self.tag in {_PURGED_TAG, _REDRIVEN_TAG}

    @property
    def is_attempt(self) -> bool:
        return _ATTEMPT_TAG <= self.tag < _JOB_TAG

    def is_of(self, note: records.FailureNote) -> bool:
        """Tell whether this marks `note`, which is one of those in its record."""
        runs = records.unpack_runs(note.runs)
        covers = any(start <= self.start < stop for start, stop in runs)
        return covers and note.group == self.group and _tag_of(note) == self.tag

    @property
    def is_early_ack(self) -> bool:
        return self.tag == _STARTED_TAG


def since_rerun(marks: Sequence[Mark]) -> Sequence[Mark]:
    """Return a job's marks from its last rerun on, or all of them."""
    return next((marks[at:] for at, mark in enumerate(marks) if mark.is_rerun), marks)


def by_group(marks: Iterable[Mark]) -> dict[str, list[Mark]]:
    """Split marks by their group, keeping their order."""
    groups: dict[str, list[Mark]] = {}
    for mark in marks:
        groups.setdefault(mark.group, []).append(mark)
    return groups


class SavedRows(NamedTuple):
    """Rows from the store, and how many checkpoints had ended before they were read."""

    checkpoints: int
    rows: dict[bytes, bytes]


class _Head(msgspec.Struct, frozen=True, array_like=True):
    created_at: dict[str, tuple[int, int]]
    withdrawn: bytes
    #: Old checkpoints lack these.
    resets: dict[str, tuple[list[tuple[int, int]], bytes]] = {}
    early: list[tuple[str, Runner, bytes]] = []


_decode_head: Final = msgspec.msgpack.Decoder(_Head).decode


class Outcomes(View):
    """The outcomes of one partition's fired events."""

    def __init__(self, store: KeyValue, end_position: Callable[[], int]) -> None:
        self._store = store
        self._end_position = end_position
        self.clear()

    def clear(self) -> None:
        """Drop everything that is held in memory."""
        #: The positions that no group receives, whenever it is created or reset.
        self.withdrawn = RunSet()
        #: The LSN and first position of each group's GROUP record, unless retention deleted it.
        self._created_at: dict[str, tuple[int, int]] = {}
        #: Only for the groups that have been reset.
        self._resets: dict[str, Resets] = {}
        self.early = EarlyAcks()
        self.failed = FailedJobs()
        #: No job from this position on has a copy; see `stored/targeted.py`.
        self.copied_end = 0
        #: Whether this replica has done the work of `fired/backfill.py`.
        self.is_backfilled = False
        self._is_head_changed = False
        #: Rows by block: applied since the last checkpoint began, and being written by that one.
        self._fresh: dict[int, dict[bytes, bytes]] = {}
        self._writing: dict[int, dict[bytes, bytes]] = {}
        self._trimmed = 0
        self._checkpoints = 0
        #: No row marks a position from the first on, and no saved row one from the second on.
        self._marked_end = self.saved_end = 0

    def load(self, lsn: int, /) -> None:
        self._marked_end = self.saved_end = self._end_position()
        if (raw := self._store.get(_HEAD)) is not None:
            head = _decode_head(raw)
            self._created_at = head.created_at
            self.withdrawn = RunSet(records.unpack_runs(head.withdrawn))
            for name, (starts, skipped) in head.resets.items():
                self._resets[name] = Resets(starts, RunSet(records.unpack_runs(skipped)))
            for name, runner, runs in head.early:
                self.early.add(name, runner, records.unpack_runs(runs))
        known = self._store.get(_FAILED_LSN) or _LSN.pack(-1, 0, False)
        known_lsn, self.copied_end, self.is_backfilled = _LSN.unpack(known)
        if known_lsn == lsn:
            self.failed = FailedJobs(self._store.get(_FAILED))
        else:
            self.copied_end = self.saved_end
            self._find_failed()

    def _find_failed(self) -> None:
        self.failed.is_changed = True
        for row in self._store.scan(_row_key(0), _row_key(2**63)):
            mark = _decode_mark(*row)
            status = "failed" if mark.tag == SettleReason.DEAD_LETTERED else mark.outcome
            if status in STATUSES:
                self.failed.add(mark.group, status, [(mark.start, mark.stop)])

    def begin_group(self, body: records.Group, lsn: int, former: GroupState | None) -> None:
        """Apply a GROUP record. `former` is the group that it resets or deletes."""
        name = body.group
        self._is_head_changed = True
        self.early.drop_from(name, body.start)
        if self.failed:
            self.failed.drop_from(name, body.start)
        resets = self._resets.pop(name, None)
        created_at = self._created_at.pop(name, (0, 0))
        if body.start == records.ENDED:
            return
        self._created_at[name] = lsn, body.start
        if former is not None:
            resets = resets or Resets.of_new_group(*created_at)
            if resets.add(lsn, body.start, former):
                self._resets[name] = resets

    def step_over(self, visible: Visible) -> None:
        """Give up the running jobs that are not `visible`."""
        self.early.keep(visible)
        self._is_head_changed = True

    def apply(self, record: Record, first: int) -> None:
        """Apply a WITHDRAW or ATTEMPTS record; see `mark` for `first`."""
        if record.kind == records.Kind.WITHDRAW:
            self.withdraw(record)
        else:
            self.note_attempts(record, first)

    def withdraw(self, record: Record) -> None:
        """Apply a WITHDRAW record."""
        self._is_head_changed = True
        for run in records.unpack_runs(record.body):
            self.withdrawn.add(*run)

    def fail(self, note: records.FailureNote, record: Record, first: int) -> None:
        """Apply a note, which is in `record` or in a part of it; see `mark` for `first`."""
        runs = records.unpack_runs(note.runs)
        if note.outcome == "running" and note.worker is not None:
            self.early.add(note.group, Runner(note.worker, note.attempt), runs)
            self._is_head_changed = True
        elif note.outcome and self.early.end(note.group, note.worker, note.attempt, runs):
            self._is_head_changed = True
        if note.outcome and self.failed:
            self.failed.remove(note.group, runs)
        if note.outcome in STATUSES:
            self.failed.add(note.group, note.outcome, runs)
        if note.outcome or note.attempt > FAILURES_KEPT:
            # These rows replace each other, so none may also hold another event's note.
            runs = [(at, at + 1) for run in runs for at in range(*run)]
        detail = _NOTE.pack(note.attempt, record.ts_ms)
        self.mark(note.group, runs, _tag_of(note), record.lsn, first, detail=detail)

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
            self._marked_end = max(self._marked_end, stop)
            key = _ATTEMPT_ROWS + _KEY.pack(stop - 1, tag) + bytes([start % BLOCK]) + name
            self._fresh.setdefault(start // BLOCK, {})[key] = _VALUE.pack(start, record.lsn)

    def rerun(self, body: records.Retries, lsn: int, first: int) -> None:
        """Apply a RERUN record; see `mark` for `first`."""
        for position, attempt, due_ms, _ in body.rows:
            runs = [(position, position + 1)]
            self.mark(body.group, runs, _RERUN_TAG, lsn, first, detail=_NOTE.pack(attempt, due_ms))
            self.failed.remove(body.group, runs)

    def settle(
        self, body: records.Settle, record: Record, first: int, group: GroupState | None
    ) -> None:
        """Apply a SETTLE record that is not an ack, before `group` does; see `mark` for `first`."""
        runs = body.pairs
        tag = body.reason
        if tag == SettleReason.DEAD_LETTERED:
            self.failed.add(body.group, "failed", runs)
            if group is None or group.reruns:  # It is unknown while a trimmed log is applied.
                runs = [(at, at + 1) for run in runs for at in range(*run)]
                tag = tag if group is None else _DEAD_AGAIN_TAG
        is_stop = body.reason == records.STOP_REQUEST
        detail = _STOP.pack(record.ts_ms) + body.user.encode() if is_stop else b""
        self.mark(body.group, runs, tag, record.lsn, first, detail=detail)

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
        prefix = _ROWS if tag < _JOB_TAG else _JOB_ROWS
        for start, stop in runs:
            self._marked_end = max(self._marked_end, stop)
            at = max(start, first)
            while at < stop:
                block = at // BLOCK
                end = min(stop, (block + 1) * BLOCK)
                key = prefix + _KEY.pack(end - 1, tag) + name
                self._fresh.setdefault(block, {})[key] = _VALUE.pack(at, lsn) + detail
                at = end

    def start_of(self, group: str) -> int:
        """Return the position at which a group began, or 0 if its GROUP record is deleted."""
        return self._created_at.get(group, (0, 0))[1]

    def start_lsn_of(self, group: str) -> int:
        """Return the LSN of the record that `start_of` refers to."""
        return self._created_at.get(group, (0, 0))[0]

    def is_skipped(self, group: str, position: int) -> bool:
        """Tell whether a group was created or moved beyond a position that it had not settled."""
        resets = self._resets.get(group)
        return position < self.start_of(group) if resets is None else position in resets.skipped

    def saved_rows(self, start: int, stop: int, *, for_stories: bool = True) -> SavedRows:
        """Read the saved rows that `marks` needs for a range. Any thread may call this."""
        saved = SavedRows(self._checkpoints, {})
        if start < self.saved_end:
            end = stop + -stop % BLOCK
            for prefix in (_ROWS, _ATTEMPT_ROWS, _JOB_ROWS) if for_stories else (_ROWS,):
                # Each of the last kind has only one position.
                bound = _row_key(stop if prefix == _JOB_ROWS else end, prefix)
                saved.rows.update(self._store.scan(_row_key(start, prefix), bound))
        return saved

    def marks(
        self,
        start: int,
        stop: int,
        *,
        of_all: bool = False,
        for_stories: bool = False,
        saved: SavedRows | None = None,
    ) -> list[Mark]:
        """Return how the positions `[start, stop)` failed or were settled without an ack.

        The oldest mark comes first. Marks from before a group's last reset are left out, unless
        `of_all` is set. With `for_stories`, those count that no reset has undone, and so do the
        marks of attempts and of all notes. This reads the store, unless `saved` is still current.
        """
        if saved is None or saved.checkpoints != self._checkpoints:
            saved = self.saved_rows(start, stop, for_stories=for_stories)
        rows = saved.rows.copy()
        for block in range(start // BLOCK, (stop - 1) // BLOCK + 1):
            rows |= self._writing.get(block, {}) | self._fresh.get(block, {})
        found = []
        begin = _KEY.pack(start, 0)
        for key, value in rows.items():
            is_before = key[len(_ROWS) :] < begin
            if is_before or _VALUE.unpack_from(value)[0] >= stop:
                continue
            mark = _decode_mark(key, value)
            if mark.tag >= _ATTEMPT_TAG and not for_stories:
                continue
            if of_all or mark.lsn >= self._created_at.get(mark.group, (0, 0))[0]:
                found.append(mark)
            elif for_stories and (resets := self._resets.get(mark.group)):
                end = min(mark.stop, resets.undone_from(mark.lsn))
                found += [mark._replace(stop=end)] if max(start, mark.start) < end else []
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
        self.saved_end = self._marked_end
        parts = list(self._writing.values())
        self._is_head_changed |= self.early.drop_before(first)
        if self.withdrawn.remove(0, first) or self._is_head_changed:
            resets = {name: one.saved_from(first) for name, one in self._resets.items()}
            withdrawn = self.withdrawn.edges().tobytes()
            head = _Head(self._created_at, withdrawn, resets, self.early.saved())
            parts.append({_HEAD: msgspec.msgpack.encode(head)})
        self._is_head_changed = False
        self.failed.drop_before(first)
        if self.failed.is_changed:
            parts.append({_FAILED: self.failed.to_bytes()})
        parts.append({_FAILED_LSN: _LSN.pack(cut.lsn, self.copied_end, self.is_backfilled)})
        trimmed, self._trimmed = self._trimmed, first
        prefixes = (_ROWS, _ATTEMPT_ROWS, _JOB_ROWS) if first > trimmed else ()
        stale = [(prefix, _row_key(first, prefix)) for prefix in prefixes]
        return Changes((row for part in parts for row in part.items()), stale=stale)

    def end_checkpoint(self) -> None:
        """Free the rows that the checkpoint has saved."""
        self._writing = {}
        self._checkpoints += 1


def _tag_of(note: records.FailureNote) -> int:
    if note.outcome:
        return _RESULT_TAG if note.result else _OUTCOME_TAGS[note.outcome]
    is_late = note.attempt > FAILURES_KEPT
    return _FAILURE_TAG + note.attempt % FAILURES_KEPT + is_late * FAILURES_KEPT


def _decode_mark(key: bytes, value: bytes) -> Mark:
    last, tag = _KEY.unpack_from(key, len(_ROWS))
    first, lsn = _VALUE.unpack_from(value)
    group = key[_TAG_AT + 1 + key.startswith(_ATTEMPT_ROWS) :].decode()
    tag = SettleReason.DEAD_LETTERED if tag == _DEAD_AGAIN_TAG else tag
    return Mark(group, first, last + 1, tag, lsn, value[_VALUE.size :])


def _row_key(position: int, prefix: bytes = _ROWS) -> bytes:
    return prefix + _KEY.pack(position, 0)
