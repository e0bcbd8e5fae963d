"""An audit of the partition logs that establishes which events were stored and fired."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count

from chronosdb.node.commands.log import find_live_logs
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import Kind
from chronosdb.sched import Cursor
from chronosdb.wal import (
    CorruptRecord,
    Disk,
    Log,
    LogOptions,
    Record,
    VerifyReport,
    verify,
    with_journal,
)


@dataclass(frozen=True, slots=True)
class Stored:
    """An event read from a partition log."""

    message_id: str
    offset: int
    due_ms: int
    payload: bytes


@dataclass(slots=True)
class History:
    """The event history of one partition log, and the guarantee violations found in it."""

    report: VerifyReport
    #: In offset order.
    stored: list[Stored] = field(default_factory=list)
    #: Offset → due time of each event that is neither fired nor cancelled (I13).
    pending: dict[int, int] = field(default_factory=dict)
    fired: int = 0
    #: The cursor of each consumer group.
    cursors: dict[str, Cursor] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    #: Message id → offset.
    _ids: dict[str, int] = field(default_factory=dict)

    def add(self, record: Record) -> None:
        """Update the partition's event history with the next log record."""
        match record.kind:
            case Kind.PUBLISH:
                for event in _events(record):
                    self._publish(event)
            case Kind.FIRE | Kind.MOVE | Kind.CANCEL:
                self._add_timers(record)
            case Kind.GROUP:
                group = records.read_group(record)
                self.cursors[group.group] = Cursor(group.start)
            case Kind.SETTLE:
                settled = records.read_settle(record)
                for start, stop in settled.pairs if settled.reason != records.STOP_REQUEST else ():
                    self.cursors[settled.group].settle(start, stop)

    def unsettled(self, group: str) -> int:
        """Count the fired events that the consumer group has neither acked nor dead-lettered."""
        return self.cursors.get(group, Cursor()).lag(self.fired)

    def _add_timers(self, record: Record) -> None:
        if record.kind == Kind.CANCEL:
            for offset in records.read_cancel(record).tolist():
                self._take(offset, "cancelled")
            return
        due = records.read_due(record)
        for offset, due_ms in zip(due.offsets.tolist(), due.due_ms.tolist(), strict=True):
            if record.kind == Kind.FIRE:
                self._fire(offset, due_ms, record.ts_ms)
            else:
                self._take(offset, "moved")
                self.pending[offset] = due_ms

    def _publish(self, event: Stored) -> None:
        if event.offset != len(self.stored):
            self.violations.append(f"offset {event.offset} follows {len(self.stored) - 1} (I6)")
        first = self._ids.setdefault(event.message_id, event.offset)
        if first != event.offset:
            self.violations.append(
                f"id {event.message_id!r} is stored at offsets {first} and {event.offset} (I5)"
            )
        self.stored.append(event)
        self.pending[event.offset] = event.due_ms

    def _fire(self, offset: int, due_ms: int, fired_ms: int) -> None:
        self.fired += 1
        expected_ms = self._take(offset, "fired")
        if expected_ms not in {None, due_ms}:
            self.violations.append(f"offset {offset} is due at {expected_ms}, not {due_ms} (I13)")
        if fired_ms < due_ms:
            self.violations.append(f"offset {offset} is fired {due_ms - fired_ms} ms early (I3)")

    def _take(self, offset: int, what: str) -> int | None:
        """Remove the event at `offset` from the pending events, and return its due time.

        If the event is not pending, record a guarantee violation and return None.
        """
        due_ms = self.pending.pop(offset, None)
        if due_ms is None:
            self.violations.append(f"offset {offset} is {what}, and was not pending (I13)")
        return due_ms


@dataclass(frozen=True, slots=True)
class Evidence:
    """The combined audit results of all partition logs of a topic."""

    logs: int
    #: Events by message id; the last one wins if an id repeats.
    stored: dict[str, Stored]
    #: The numbers of stored and fired events.
    events: int
    fired: int
    #: Fired events that the group has not settled.
    unsettled: int
    #: Guarantee violations, and corruption found by `verify`.
    violations: list[str]


def gather(histories: Sequence[History], group: str) -> Evidence:
    """Combine the histories of all partitions into the totals for the demo's report.

    The totals include the fired events that `group` has neither acked nor dead-lettered.
    """
    return Evidence(
        logs=len(histories),
        stored={event.message_id: event for history in histories for event in history.stored},
        events=sum(len(history.stored) for history in histories),
        fired=sum(history.fired for history in histories),
        unsettled=sum(history.unsettled(group) for history in histories),
        violations=[
            problem
            for history in histories
            for problem in (*map(str, history.report.problems), *history.violations)
        ],
    )


def read_histories(disk: Disk, directory: str) -> list[History]:
    """Read the history of every log under `directory`. The node must be stopped."""
    disk = with_journal(disk)
    return [_read(disk, path) for path in find_live_logs(disk, directory)]


def _read(disk: Disk, directory: str) -> History:
    history = History(verify(disk, directory))
    log = Log.open(disk, directory, LogOptions(), log_id=None, writable=False)
    try:
        for record in log.scan():
            history.add(record)
    except CorruptRecord:
        # `verify` has already reported the corruption. Records after it may be incomplete.
        assert not history.report.ok
    finally:
        log.close()
    return history


def _events(record: Record) -> Iterator[Stored]:
    batch = records.read_batch(record)
    for i, offset in zip(range(batch.count), count(record.offset), strict=False):
        message_id = batch.message_id(i).decode(errors="replace")
        yield Stored(message_id, offset, batch.due[i], batch.payload(i))
