"""The README's table of figures, filled in from the recorded results."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

from bench import cells
from bench.case import Table
from bench.record import Record


class Row(NamedTuple):
    """A workload, and where its figures are recorded."""

    work: str
    section: str
    piece: str
    #: The text of a cell. `{figure}` stands for that figure's median.
    result: str
    #: The case of ChronosDB, and that of PostgreSQL if it was compared.
    ours: str = "ChronosDB"
    postgres: str | None = "PostgreSQL"


ROWS: Final = (
    *(
        Row(
            f"{case} for 12 s: publish p50; publish p99; lateness p99",
            "bench",
            "production",
            "{publish p50 ms}; {publish p99 ms}; {late p99 ms} ms",
            f"{case}, ChronosDB",
            f"{case}, PostgreSQL",
        )
        for case in ("1 node, 1,000/s", "3 nodes, 200/s", "3 nodes, 1,000/s")
    ),
    Row("100,000 events due at once: all received after", "peers", "burst", "{last ms} ms"),
    Row("Publish batches of 1,000", "peers", "sustained", "{events/s}/s"),
    Row(
        "At least 10 M pending: restart after `kill -9`; peak own memory and mapped files while loading",
        "bench",
        "pending",
        "{restart s} s; {fill own MB} and {fill mapped MB} MB",
        "12,400,000 stored",
        None,
    ),
    Row(
        "Failover: from `kill -9` of the leader to the next acked publish",
        "bench",
        "failover",
        "{acked s} s",
        "also Raft leader",
        None,
    ),
)
#: Stands for a figure that the record lacks.
UNMEASURED: Final = "(not measured)"


def table(records: Mapping[str, Record]) -> str:
    """Render the rows as Markdown, from the record of each section. Omit unrecorded pieces."""
    lines = ["| Work | ChronosDB | PostgreSQL |", "|---|---|---|"]
    for row in ROWS:
        if (measured := records[row.section].table(row.piece)) is None:
            continue
        ours, postgres = (
            re.sub(r"\{(.+?)\}", partial(_median, measured, case), row.result) if case else ""
            for case in (row.ours, row.postgres)
        )
        lines.append(f"| {row.work} | {ours} | {postgres} |")
    return "\n".join([*lines, ""])


def _median(measured: Table, case: str, figure: re.Match[str]) -> str:
    median = cells.median(measured, case, figure[1])
    return UNMEASURED if median is None else cells.shown(float(f"{median:.3g}"))
