"""The performance page's ratios to other systems, computed from the recorded results."""

from typing import Final, NamedTuple

from bench import cells
from bench.record import Record

SYSTEMS: Final = ("Redis", "PostgreSQL", "NATS")


class Row(NamedTuple):
    """A figure that is compared, and where it is recorded."""

    work: str
    piece: str
    figure: str


#: By the heading of their table.
ROWS: Final = {
    "Rate (above 1, ChronosDB is faster)": (
        Row("Scattered drain", "scattered", "events/s"),
        Row("Drain in publish order", "drain", "events/s"),
        Row("100,000 events due at once", "burst", "events/s"),
        Row("Batches of 1,000, sustained", "sustained", "events/s"),
        Row("Single publishes on 64 connections", "connections", "events/s"),
        Row("Celery's worker, from a backlog", "celery", "tasks/s"),
    ),
    "Time (below 1, ChronosDB is faster)": (
        Row("Lateness p99 at 20,000/s", "lateness 20000", "p99 ms"),
        Row("Single publishes on 64 connections at 5,000/s: p50", "latency", "p50 ms"),
        Row("Single publishes on 64 connections at 5,000/s: p99", "latency", "p99 ms"),
        Row("Celery's enqueue of a delayed task: p50", "celery", "enqueue p50 ms"),
    ),
}


def tables(record: Record) -> str:
    """Render the rows as Markdown. A cell is empty if either system's figure is not recorded."""
    lines = []
    for heading, rows in ROWS.items():
        lines += ["", f"| {heading} | {' | '.join(SYSTEMS)} |", "|---|" + "---:|" * len(SYSTEMS)]
        for row in rows:
            ratios = (_ratio(record, row, system) for system in SYSTEMS)
            lines.append(f"| {row.work} | {' | '.join(ratios)} |")
    return "\n".join([*lines[1:], ""])


def _ratio(record: Record, row: Row, system: str) -> str:
    if (table := record.table(row.piece)) is None:
        return ""
    ours, theirs = (cells.median(table, name, row.figure) for name in ("ChronosDB", system))
    return cells.shown(float(f"{ours / theirs:.2g}")) if ours and theirs else ""
