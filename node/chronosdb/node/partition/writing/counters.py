"""In-memory counters of topic and disk activity on this node. They reset on restart.

Counters are updated once per record or frame, never per event. Partitions share them, so only the
event loop may update them.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.carry import Carry
from chronosdb.node.partition.stored.due import FEW, Int64s
from chronosdb.node.partition.stored.records import Kind, SettleReason
from chronosdb.node.partition.writing.histogram import Histogram
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.sched import Visible
from chronosdb.wal import Record
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages import Deliver
from chronosdb.wire.messages.events import OUT_OF_ORDER

#: Histogram bounds in milliseconds: fine for normal operation, coarse for outages.
LATENESS_MS: Final = (
    1,
    2,
    3,
    5,
    10,
    20,
    50,
    100,
    200,
    500,
    1000,
    2000,
    5000,
    10_000,
    30_000,
    60_000,
    600_000,
    3_600_000,
)
#: Seconds: from a fast disk's fsync to a broken one's.
DURATION_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
_COUNTED_BY_HEADER: Final = frozenset({Kind.PUBLISH, Kind.FIRE})
_REASONS: Final = {int(reason): reason for reason in SettleReason}
GROUP_BYTES: Final = tuple(4**n for n in range(4, 13))


class Bypass(StrEnum):
    """Why records went directly to their log, with an fsync of their own, and not to the journal."""

    #: The node syncs periodically, and keeps no journal.
    PERIODIC = "periodic"
    #: The node is starting or stopping.
    JOURNAL_OFF = "journal_off"
    #: The journal was deleted to free disk space.
    LOW_ON_SPACE = "low_on_space"
    #: The journal is at its size limit, or has yet to allocate more space.
    JOURNAL_FULL = "journal_full"
    #: Writing the records twice would cost more than their own fsync.
    LARGE = "large"
    #: The log is being synced, repaired or rewritten.
    LOG_BUSY = "log_busy"
    #: The log must allocate space or begin a segment.
    SEGMENT = "segment"
    #: A follower is matching its log with the leader's.
    CATCH_UP = "catch_up"


@dataclass(slots=True)
class DiskCounters:
    """Cumulative statistics of the log writes, fsyncs and checkpoints on a node."""

    #: Size of a write group in the log.
    group_bytes: Histogram = field(default_factory=lambda: Histogram(GROUP_BYTES))
    sync_s: Histogram = field(default_factory=lambda: Histogram(DURATION_S))
    checkpoint_s: Histogram = field(default_factory=lambda: Histogram(DURATION_S))
    direct_writes: Counter[Bypass] = field(default_factory=Counter)


@dataclass(slots=True)
class Counters:
    """Cumulative counters of one topic, or of several after `merge`."""

    #: Events stored.
    published: int = 0
    #: Published events that were duplicates of stored ones.
    duplicates: int = 0
    #: Batches that were refused, by error code.
    refused: Counter[str] = field(default_factory=Counter)
    #: Batches refused because checkpoints lagged; `refused` counts them too.
    throttled: int = 0
    fired: int = 0
    cancelled: int = 0
    rescheduled: int = 0
    #: Events sent to members, every attempt.
    delivered: int = 0
    #: Records in the responses to Kafka fetches, and their size.
    fetched: int = 0
    fetched_bytes: int = 0
    #: Deliveries that failed and are tried again.
    retried: int = 0
    #: Started jobs that will run again, by reason.
    repeated: Counter[str] = field(default_factory=Counter)
    #: Members that did not report their leases to a new leader, once per partition.
    missing_members: int = 0
    #: Failures that used an attempt, the last one included.
    failed: int = 0
    #: Acked jobs by the status that a record has given them. A plain ack is not counted.
    noted: Counter[str] = field(default_factory=Counter)
    #: Events carried forward by retention.
    carried: int = 0
    #: Bytes of deleted segments.
    dropped_bytes: int = 0
    #: Settled deliveries, by reason.
    settled: Counter[SettleReason] = field(default_factory=Counter)
    #: How long after its due time an event was first sent to a group, in milliseconds.
    lateness_ms: Histogram = field(default_factory=lambda: Histogram(LATENESS_MS))
    #: Shared with all other topics.
    disk: DiskCounters = field(default_factory=DiskCounters)

    def committed(self, record: Record, visible: Visible) -> None:
        """Count the events of a committed record."""
        self.published += record.offsets
        self.fired += record.positions
        if record.kind not in _COUNTED_BY_HEADER:
            self._count_body(record, visible)

    def _count_body(self, record: Record, visible: Visible) -> None:
        match record.kind:
            case Kind.SETTLE if (settle := records.read_settle(record)).reason in _REASONS:
                runs = memoryview(settle.runs).cast("q")
                self.settled[_REASONS[settle.reason]] += (
                    visible.total(settle.pairs) if visible.end else sum(runs[1::2]) - sum(runs[::2])
                )
            case Kind.RETRY:
                self.retried += len(records.read_retries(record).positions) // 8
            case Kind.FAILURE:
                note = records.read_failure(record)
                count = sum(stop - start for start, stop in records.unpack_runs(note.runs))
                self.failed += count if note.counts or note.error else 0
                if note.outcome:
                    self.noted[note.outcome] += count
            case Kind.CARRY:
                self.carried += Carry(record).count
            case Kind.CANCEL:
                self.cancelled += len(records.read_cancel(record))
            case Kind.MOVE:
                self.rescheduled += records.read_due(record).size
            case Kind.ATOMIC:
                for part in records.parts(record):
                    self._count_body(part, visible)

    def record_outcome(self, outcome: Placement | ChronosError) -> None:
        """Count the duplicates or the error in a publish result."""
        if isinstance(outcome, ChronosError):
            if OUT_OF_ORDER not in outcome.details:
                self.refused[outcome.code] += 1
        elif outcome.duplicates is not None:
            self.duplicates += sum(outcome.duplicates)

    def sent(self, frame: Deliver, due_ms: Int64s) -> None:
        """Count the events of a sent frame, and record how late the first-time deliveries were."""
        self.delivered += len(due_ms)
        if len(due_ms) <= FEW:
            attempts = frame.attempts.cast("H")
            for i in range(len(attempts)):
                if attempts[i] == 1:
                    self.lateness_ms.add(frame.sent_ms - due_ms.item(i))
            return
        first = np.frombuffer(frame.attempts, np.uint16) == 1
        self.lateness_ms.add_many(frame.sent_ms - (due_ms if first.all() else due_ms[first]))

    def merge(self, other: Counters) -> None:
        """Add the counters of `other`, except the shared disk counters."""
        for name in self.__slots__:
            ours = getattr(self, name)
            theirs = getattr(other, name)
            match ours:
                case int():
                    setattr(self, name, ours + theirs)
                case Histogram():
                    ours.merge(theirs)
                case DiskCounters():
                    pass
                case _:
                    ours.update(theirs)
