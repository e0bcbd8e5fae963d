"""The README's table of figures, filled in from the recorded results."""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping
from functools import partial
from typing import Final

from bench import cells
from bench.case import Table
from bench.record import Record

_PRODUCTION: Final = (
    "publish p50 {CASE, ChronosDB|publish p50 ms} ms, p99 {CASE, ChronosDB|publish p99 ms} ms;"
    " lateness p99 {CASE, ChronosDB|late p99 ms} ms. PostgreSQL: {CASE, PostgreSQL|publish p50 ms},"
    " {CASE, PostgreSQL|publish p99 ms} and {CASE, PostgreSQL|late p99 ms} ms"
)
#: Work, section, piece and result. `{case|figure}` stands for that figure's median.
ROWS: Final = (
    (
        "Capacity of one node: single events to 48 partitions, consumed meanwhile, p99 under 25 ms",
        "bench",
        "capacity",
        "{1 node, local disk, 48 partitions|events/s}/s",
    ),
    *(
        (
            f"Single publishes to 48 partitions, consumed meanwhile: {case}",
            "bench",
            "production",
            _PRODUCTION.replace("CASE", case),
        )
        for case in ("1 node, 1,000/s", "3 nodes, 200/s", "3 nodes, 1,000/s")
    ),
    (
        "Lateness at 20,000 events/s",
        "bench",
        "lateness",
        (
            "p50 {20,000/s, warm|p50 ms} ms, p99 {20,000/s, warm|p99 ms} ms;"
            " {20,000/s, warm|early} early"
        ),
    ),
    (
        "The same after a cold restart, with about 9 M others pending",
        "bench",
        "lateness",
        (
            "p99 {20,000/s, cold, 10,000,000 others, interleaved|p99 ms} ms,"
            " {20,000/s, cold, 10,000,000 others, interleaved|peak RSS MB} MB resident"
        ),
    ),
    (
        "Drain 1.2 M events: scattered; in log order",
        "bench",
        "drain",
        (
            "{scattered, batches, 1,200,000 stored|events/s}/s;"
            " {log order, batches, 1,200,000 stored|events/s}/s"
        ),
    ),
    (
        "100,000 events due in one millisecond",
        "bench",
        "burst",
        "all received after {100,000 events|last ms} ms",
    ),
    ("Publish batches of 1,000", "bench", "publish", "{batches of 1,000, 8 in flight|events/s}/s"),
    (
        "Publish single events on 64 connections",
        "peers",
        "connections",
        "{ChronosDB|events/s}/s; Redis {Redis|events/s}/s, PostgreSQL {PostgreSQL|events/s}/s",
    ),
    (
        "Publish 5,000 single events/s",
        "bench",
        "latency",
        "p50 {5,000/s offered|p50 ms} ms, p99 {5,000/s offered|p99 ms} ms",
    ),
    (
        "10 M pending: restart after `kill -9`; peak memory while loading",
        "bench",
        "pending",
        "{12,400,000 stored|restart s} s; {12,400,000 stored|fill peak RSS MB} MB",
    ),
)
#: Stands for a figure that the record lacks.
UNMEASURED: Final = "(not measured)"


def table(records: Mapping[str, Record]) -> str:
    """Render the rows as Markdown, from the record of each section. Omit unrecorded pieces."""
    lines = ["| Work | Result |", "|---|---|"]
    for work, section, piece, result in ROWS:
        if (measured := records[section].table(piece)) is None:
            continue
        median = partial(_median, measured)
        filled = re.sub(r"\{(.+?)\|(.+?)\}", median, result)
        lines.append(f"| {work} | {filled} |")
    return "\n".join([*lines, ""])


def _median(measured: Table, field: re.Match[str]) -> str:
    case, figure = field.groups()
    results = [one for one in measured.results if one.case == case]
    numbers = [number for one in results for number in cells.values(one, figure)]
    return cells.shown(float(f"{statistics.median(numbers):.3g}")) if numbers else UNMEASURED
