"""Reads the FAILURE records that marks refer to."""

from collections.abc import Iterable, Iterator
from itertools import groupby

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import FailureNote
from chronosdb.node.partition.views.outcomes import Mark
from chronosdb.wal import OutOfRange


def read_notes(leader: Partition, marks: Iterable[Mark]) -> Iterator[tuple[Mark, FailureNote, int]]:
    """Yield the marks whose records are stored, each with its note and log time. Blocking I/O."""
    log = leader.history().log
    for lsn, alike in groupby(marks, lambda mark: mark.lsn):
        try:
            record = log.read(lsn)
        except OutOfRange:
            continue
        parts = (part for part in records.parts(record) if part.kind == records.Kind.FAILURE)
        notes = list(map(records.read_failure, parts))[::-1]
        for mark in alike:
            yield mark, next(filter(mark.is_of, notes)), record.ts_ms
