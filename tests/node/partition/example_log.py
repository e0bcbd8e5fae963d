"""An example of a partition's log, for the tests of its format."""

from typing import Final

import msgspec
import numpy as np

from chronosdb.node.partition.stored import attempts, producer_records, records, relay_records
from chronosdb.node.partition.stored.carry import EventRun, Load
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.hiding import Hidden, hide
from chronosdb.node.partition.stored.keep import Keep
from chronosdb.node.partition.stored.log_time import Correction, clock_record
from chronosdb.node.partition.stored.producer_records import Identity, Producer, Status
from chronosdb.node.partition.stored.records import (
    FailureNote,
    GroupSnapshot,
    RetryRow,
    SettleReason,
)
from chronosdb.sched import Cursor, PendingSet
from chronosdb.wal import Draft, Log, LogOptions
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import RELATIVE
from chronosdb.wire.messages import ErrorTrace, LogName
from tests.support.memory_disk import MemoryDisk

LOG_ID: Final = (7).to_bytes(12, "big") + (0).to_bytes(4, "big")
T_MS: Final = 1_700_000_000_000


def batch() -> EventBatch:
    """Build a batch of one event with every field, and one minimal event."""
    meta = msgspec.msgpack.encode({"k": "v"})
    full = Row(b"pay-42", T_MS + 1000, b"u7", meta, b"hi")
    return EventBatch(encode_batch([full, Row(b"a", T_MS, b"", b"", b"!", RELATIVE)]))


def third() -> EventBatch:
    """Build the event that the example reschedules and then cancels."""
    return EventBatch(encode_batch([Row(b"b", T_MS + 5000, b"", b"", b"?")]))


def example_records() -> list[Draft]:
    second = T_MS + 1000
    target = LogName("t", 8, 0)
    serial = relay_records.Serial(1, 2, 0)
    runs = records.pack_runs([(0, 1)])
    error = ErrorTrace("E", "f:1", "")
    offset = relay_records.KafkaEntry(LogName("t", 8, 0), b"", b"", records.Group("g", 5))
    attempt = attempts.Row(0, 1, T_MS, 9, attempts.CODES["nacked"], is_exact=True)
    moved = due({2: T_MS + 9000})
    return [
        records.epoch_start("n1", T_MS, 1),
        records.publish(batch(), T_MS, 1),
        records.group("billing", 0, T_MS, 1),
        records.fire(due({1: T_MS, 0: second}), second, 1),
        records.retry("billing", [RetryRow(0, 2, T_MS + 2000, 1)], second, 1),
        records.settle("billing", SettleReason.ACKED, [(1, 2)], second, 1),
        records.publish(third(), second, 1),
        records.move(moved, second, 1),
        records.cancel(moved.offsets, second, 1),
        carried(),
        records.groups([billing()], second, 1),
        records.atomic([records.result(b"t", 3, second, 1)]),
        relay_records.enqueue([relay_records.Entry(target, b"\0", bytes(third().blob))], second, 1),
        relay_records.received({b"s": serial}, second, 1),
        relay_records.relayed(target, serial, second, 1),
        records.withdraw([(0, 1)], second, 1),
        records.failure(FailureNote("billing", runs, 1, "bad", True, error, None), second, 1),
        records.erase(records.Erasure((2).to_bytes(8, "little"), [], b""), second, 1),
        Keep(0, 2, 2, 0, None, np.array([1, 0, second, second]).tobytes()).draft(second, 1),
        records.log_start(1, second, 1),
        producer_records.producers(
            {b"p": Producer(Identity(7, 0), None, 99, Status.OPEN, 1)}, second, 1
        ),
        producer_records.hold_record(b"p", [offset], second, 1),
        clock_record((Correction(9, 5),), second, 1),
        records.roster(records.RosterChange("g", (1).to_bytes(8, "little")), second, 1),
        *hide(Hidden(2, PendingSet(), PendingSet()), 100, second, 1),
        records.loans(records.LoanChange("g", [records.LoanEnd(0, 1, 1, "failed", 9)]), second, 1),
        attempts.draft(attempts.Attempts("g", [(None, attempts.pack([attempt]))]), second, 1),
        records.rerun("g", [records.RetryRow(0, 2, second, 0)], second, 1),
        records.seal(second, 1),
    ]


def carried() -> Draft:
    load = Load([EventRun(0, T_MS, batch(), np.frombuffer(batch().due, np.int64), 0, 2)])
    return load.draft(load.due_ms, np.zeros(2, np.bool_), T_MS + 1000, 1)


def billing() -> GroupSnapshot:
    retries = records.retries("billing", [RetryRow(0, 2, T_MS + 2000, 1)])
    cursor = Cursor(0)
    cursor.settle(1, 2)
    return GroupSnapshot(retries, cursor.to_bytes(), T_MS)


def due(times: dict[int, int]) -> Due:
    return Due(np.array(list(times.values())), np.array(list(times)))


def example_log(*more: Draft) -> Log:
    disk = MemoryDisk()
    disk.mkdir("/log")
    log = Log.open(disk, "/log", LogOptions(), log_id=LOG_ID)
    log.append([*example_records(), *more])
    log.sync()
    return log
