"""The performance page's table of CPU time per event, filled in from the recorded results."""

from typing import Final, NamedTuple

from bench import cells
from bench.figures import UNMEASURED
from bench.record import Record


class Row(NamedTuple):
    """A kind of work, and where its CPU time per event is recorded."""

    work: str
    piece: str
    case: str
    figure: str = "node CPU µs/event"


ROWS: Final = (
    Row("Store an event of a batch", "replication", "standalone node", "nodes CPU µs/event"),
    Row(
        "Store an event of a batch on three replicas: all three nodes together",
        "replication",
        "3 nodes, 3 replicas, acks quorum",
        "nodes CPU µs/event",
    ),
    Row(
        "Deliver and ack from a backlog, 1.2 M stored",
        "drain",
        "scattered, batches, 1,200,000 stored",
    ),
    Row("The same, 12.4 M stored", "drain", "scattered, batches, 12,400,000 stored"),
    Row(
        "Publish, fire, deliver and ack a single event: one node at 1,000/s",
        "production",
        "1 node, 1,000/s, ChronosDB",
        "busiest CPU µs/event",
    ),
)


def table(record: Record) -> str:
    """Render the rows as Markdown, with the median of each figure."""
    lines = ["| Work | Node CPU per event | Benchmark |", "|---|---:|---|"]
    for row in ROWS:
        measured = record.table(row.piece)
        median = None if measured is None else cells.median(measured, row.case, row.figure)
        cost = UNMEASURED if median is None else f"{cells.shown(float(f'{median:.2g}'))} µs"
        lines.append(f"| {row.work} | {cost} | `{row.piece}` |")
    return "\n".join([*lines, ""])
