"""What happened to fired events other than an ack: failed attempts, and other reasons to settle.

An ack adds nothing here. A settled position without a row was acked, unless its group began after it.

A row marks a run of positions inside one *block*, and its key starts with the run's last position.
One short scan therefore finds all rows of a position, however long the log is. A row counts only if
it was written after its group was last created or reset.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.stored.view import Changes, Cut, View
from chronosdb.sched import RunSet
from chronosdb.wal import KeyValue, Record

#: The failed attempts that are kept per event and group.
FAILURES_KEPT: Final = 10
BLOCK: Final = 64

_HEAD: Final = b"head"
_ROWS: Final = b"row:"
#: A run's last position and the row's tag, followed by the group's name.
_KEY: Final = struct.Struct(">QB")
#: The run's first position, and the LSN of its record.
_VALUE: Final = struct.Struct("<qq")
#: A stop's row goes on with the log time of its request, and then the name of its user.
_STOP: Final = struct.Struct("<q")
#: Tags from this on are failures, and lower ones the reason of a SETTLE record. The first `FAILURES_KEPT`
#: attempts have a tag each. Later attempts reuse another `FAILURES_KEPT` tags in rotation.
_FAILURE_TAG: Final = 16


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
        return self.tag >= _FAILURE_TAG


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
        if note.attempt > FAILURES_KEPT:
            # These rows replace each other, so none may also hold another event's failure.
            tag += FAILURES_KEPT
            runs = [(at, at + 1) for run in runs for at in range(*run)]
        self.mark(note.group, runs, tag, record.lsn, first)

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

    def marks(self, start: int, stop: int, *, of_all: bool = False) -> list[Mark]:
        """Return how the positions `[start, stop)` failed or were settled without an ack.

        The oldest mark comes first. Marks from before a group's last reset are left out, unless
        `of_all` is set.
        """
        blocks = range(start // BLOCK, (stop - 1) // BLOCK + 1)
        rows = dict(self._store.scan(_row_key(start), _row_key(blocks.stop * BLOCK)))
        for block in blocks:
            rows |= self._writing.get(block, {}) | self._fresh.get(block, {})
        found = []
        for key, value in rows.items():
            (last, tag) = _KEY.unpack_from(key, len(_ROWS))
            (first, lsn) = _VALUE.unpack_from(value)
            group = key[len(_ROWS) + _KEY.size :].decode()
            if (
                first < stop
                and start <= last
                and (of_all or lsn >= self._created_at.get(group, (0, 0))[0])
            ):
                found.append(Mark(group, first, last + 1, tag, lsn, value[_VALUE.size :]))
        return sorted(found, key=lambda mark: mark.lsn)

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
        stale = [(_ROWS, _row_key(first))] if first > trimmed else []
        return Changes((row for part in parts for row in part.items()), stale=stale)

    def end_checkpoint(self) -> None:
        """Free the rows that the checkpoint has saved."""
        self._writing = {}


def _row_key(position: int) -> bytes:
    return _ROWS + _KEY.pack(position, 0)
