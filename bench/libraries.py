"""The performance page's comparison with job libraries, from the recorded pieces `jobs` and `mixed`."""

from collections.abc import Callable
from typing import Final, NamedTuple

from bench import cells
from bench.case import Table
from bench.pieces import mixed
from bench.pieces.jobs import TUNED
from bench.record import Record


class Row(NamedTuple):
    """A figure of the piece, and how to show it."""

    work: str
    figure: str
    unit: str
    #: Chooses the better of a library's two results.
    better: Callable[[list[float]], float]


ROWS: Final = (
    Row("Enqueue one delayed job, p50", "enqueue p50 ms", " ms", min),
    Row("Run a backlog", "jobs/s", "/s", max),
    Row("Lateness p50", "late p50 ms", " ms", min),
    Row("Lateness p99", "late p99 ms", " ms", min),
)


def table(record: Record) -> str:
    """Render the rows as Markdown, with a column for each system that was measured."""
    if (measured := record.table("jobs")) is None:
        return ""
    cases = (result.case for result in measured.results if result.runs)
    systems = list(dict.fromkeys(case.removesuffix(TUNED) for case in cases))
    lines = [f"| Work | {' | '.join(systems)} |", "|---|" + "---:|" * len(systems)]
    for row in ROWS:
        texts = [_cell(measured, row, system) for system in systems]
        lines.append(f"| {row.work} | {' | '.join(texts)} |")
    return "\n".join([*lines, ""])


def mixed_table(record: Record) -> str:
    """Render the results of long and short jobs as Markdown, with a column for each system."""
    if (measured := record.table("mixed")) is None:
        return ""
    systems = [result.case for result in measured.results if result.runs]
    lines = [f"| Work | {' | '.join(systems)} |", "|---|" + "---:|" * len(systems)]
    for work, figure, template in (
        ("Jobs that waited over 2 s while later ones ran", mixed.PASSED_OVER, "{:.0f}"),
        ("All jobs have started after", mixed.ALL_STARTED, "{:.1f} s"),
    ):
        texts = [template.format(cells.median(measured, one, figure)) for one in systems]
        lines.append(f"| {work} | {' | '.join(texts)} |")
    return "\n".join([*lines, ""])


def _cell(measured: Table, row: Row, system: str) -> str:
    medians = [cells.median(measured, case, row.figure) for case in (system, system + TUNED)]
    best = row.better([median for median in medians if median is not None])
    return cells.shown(float(f"{best:.3g}")) + row.unit
