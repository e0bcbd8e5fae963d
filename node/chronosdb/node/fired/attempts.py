"""Reads the attempts that a group with the setting `history` has recorded."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import TypeAlias

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import attempts
from chronosdb.node.partition.stored.attempts import ENDINGS, NO_DURATION, REASONS, Row
from chronosdb.node.partition.views.outcomes import FAILURES_KEPT, Mark
from chronosdb.wal import OutOfRange
from chronosdb.wire.messages import Attempt, WorkerInfo

#: The attempts at one event, by their number and their process.
_Rows: TypeAlias = dict[tuple[int, str, int], tuple[WorkerInfo | None, Row]]


async def read_attempts(
    leader: Partition, wanted: Iterable[tuple[int, Iterable[Mark]]]
) -> dict[tuple[str, int], list[Attempt]]:
    """Return the last attempts at some positions, by group and position, oldest first.

    Each position comes with its marks. A record is read once, however many of them it covers.
    """
    by_lsn = defaultdict[int, set[int]](set)
    for position, marks in wanted:
        for mark in marks:
            if mark.is_attempt:
                by_lsn[mark.lsn].add(position)
    log = leader.history().log

    def read() -> dict[tuple[str, int], list[Attempt]]:
        found = defaultdict[tuple[str, int], _Rows](dict)
        for lsn in sorted(by_lsn):
            with suppress(OutOfRange):  # Retention has just deleted it.
                body = attempts.read_attempts(log.read(lsn))
                for worker, row in body.rows():
                    if row.position in by_lsn[lsn]:
                        _merge(found[body.group, row.position], worker, row)
        return {event: _last(rows) for event, rows in found.items()}

    return await leader.events.in_thread(read) if by_lsn else {}


def _merge(rows: _Rows, worker: WorkerInfo | None, row: Row) -> None:
    """Add a row to an event's. The worker knows its times best, and the node a repeat's reason."""
    key = (row.attempt, worker.member, worker.pid) if worker else (row.attempt, "", 0)
    if key in rows:
        earlier = rows[key][1]
        of_worker, of_node = (earlier, row) if earlier.is_exact > row.is_exact else (row, earlier)
        is_repeat = not of_node.is_exact and of_node.ending in REASONS
        row = of_worker._replace(ending=of_node.ending) if is_repeat else of_worker
    rows[key] = worker, row


def _last(rows: _Rows) -> list[Attempt]:
    ordered = sorted(rows.values(), key=lambda one: (one[1].attempt, one[1].started_ms))
    return [
        Attempt(
            row.attempt,
            ENDINGS[row.ending],
            row.started_ms or None,
            None if row.duration_ms == NO_DURATION else row.duration_ms,
            row.is_exact,
            worker,
        )
        for worker, row in ordered[-FAILURES_KEPT:]
    ]
