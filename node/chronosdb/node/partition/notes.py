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
        notes = list(map(records.read_failure, parts))
        # A record may have the results of many jobs, each in a note of its own.
        by_job = {(note.group, note.runs): note for note in notes if note.result}
        for mark in alike:
            own = by_job.get((mark.group, records.pack_runs([mark[1:3]])))
            note = own if own and mark.has_result else next(filter(mark.is_of, reversed(notes)))
            yield mark, note, record.ts_ms
