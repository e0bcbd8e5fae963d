"""The tables of figures in the README and the manual, filled in from the recorded results."""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from bench import cells
from bench.case import Table
from bench.pieces.overload import SENDERS as OVERLOAD_SENDERS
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


def _day(work: str, case: str, figure: str) -> Row:
    ours = f"{case}, ChronosDB"
    postgres = f"{case}, PostgreSQL"
    return Row(work, "bench", "production", f"{{{figure} ms}} ms", ours, postgres)


def _stored(work: str, result: str) -> Row:
    return Row(
        f"10 M pending over a year: {work}", "bench", "pending", result, "10,000,000 pending", None
    )


#: At most seven, each of which can be read alone. Some must be unfavourable.
README_ROWS: Final = (
    _day(
        "One node, 1,000 single events a second: median publish", "1 node, 1,000/s", "publish p50"
    ),
    _day(
        "One node, 1,000 single events a second: p99 from due to received",
        "1 node, 1,000/s",
        "late p99",
    ),
    _day(
        "Three nodes, 1,000 single events a second: p99 of a publish",
        "3 nodes, 1,000/s",
        "publish p99",
    ),
    Row(
        "Single publishes over HTTP, 32 at a time; PostgreSQL behind Starlette",
        "peers",
        "entrances",
        "{events/s}/s",
        "http-publish, ChronosDB",
        "http-publish, Starlette and PostgreSQL",
    ),
    Row(
        "Events published to one partition in batches of 1,000",
        "peers",
        "sustained",
        "{events/s}/s",
    ),
    Row("100,000 events due at once: all received after", "peers", "burst", "{last ms} ms"),
    Row(
        "Failover: from `kill -9` of the leader to the next acked publish",
        "bench",
        "failover",
        "{acked s} s",
        "also Raft leader",
        None,
    ),
)
_DAY_ROWS: Final = tuple(
    _day(f"{case}: {figure.replace('late', 'lateness')}", case, figure)
    for case in ("1 node, 1,000/s", "3 nodes, 200/s", "3 nodes, 1,000/s")
    for figure in ("publish p50", "publish p99", "late p99")
)

#: A figure that the README has is not repeated.
PERFORMANCE_ROWS: Final = (
    *(row for row in _DAY_ROWS if all(row[1:] != other[1:] for other in README_ROWS)),
    _stored("restart after `kill -9`", "{restart s} s"),
    _stored("count those of half a year", "{count s} s"),
    _stored("slowest request of the dashboard", "{slowest view s} s"),
    _stored("peak own memory while loading", "{fill own MB} MB"),
    _stored("peak mapped files while loading", "{fill mapped MB} MB"),
)
#: The cases of `entrances` that the sizing guide lists: a publish, and a job.
_ENTRANCES: Final = {
    "Native": ("native-publish", "native-job"),
    "Kafka": ("kafka-publish", "kafka-job"),
    "HTTP and TypeScript": ("http-publish", "http-job"),
    "HTTP, a connection for each request": ("http-connect", None),
    "Webhook, without the publish": (None, "webhook"),
}
#: Stands for a figure that the record lacks.
UNMEASURED: Final = "(not measured)"


def table(rows: Sequence[Row], records: Mapping[str, Record]) -> str:
    """Render the rows as Markdown, from the record of each section. Omit unrecorded pieces."""
    lines = ["| Work | ChronosDB | PostgreSQL |", "|---|---:|---:|"]
    for row in rows:
        if (measured := records[row.section].table(row.piece)) is None:
            continue
        ours, postgres = (
            re.sub(r"\{(.+?)\}", partial(_median, measured, case), row.result) if case else ""
            for case in (row.ours, row.postgres)
        )
        lines.append(f"| {row.work} | {ours} | {postgres} |")
    return "\n".join([*lines, ""])


def entrances_table(record: Record) -> str:
    """Render each entrance's CPU time, and the rate at which that fills half of a core."""
    measured = record.table("entrances")

    def pair(work: str | None) -> str:
        cost = measured and cells.median(measured, f"{work}, ChronosDB", "server CPU µs/event")
        if not cost:
            return " | "
        return f"{round(cost, -1):,.0f} µs | {float(f'{500_000 / cost:.2g}'):,.0f}/s"

    rows = (f"| {name} | {' | '.join(map(pair, works))} |\n" for name, works in _ENTRANCES.items())
    head = "| Entrance | A publish | On half a core | A job | On half a core |\n"
    return "".join([head, "|---|---:|---:|---:|---:|\n", *rows])


def overload_table(record: Record) -> str:
    """Render the useful work of an overloaded node, as a share of its capacity."""
    lines = ["| Entrance | At 2.5 times its capacity | At 5 times |", "|---|---:|---:|"]
    if (measured := record.table("overload")) is not None:
        for case in OVERLOAD_SENDERS:
            shares = [cells.median(measured, case, figure) for figure in ("at 2.5", "at 5")]
            shown = (UNMEASURED if share is None else f"{share:.2f}" for share in shares)
            lines.append(f"| {case} | {' | '.join(shown)} |")
    return "\n".join([*lines, ""])


def _median(measured: Table, case: str, figure: re.Match[str]) -> str:
    median = cells.median(measured, case, figure[1])
    return UNMEASURED if median is None else cells.shown(float(f"{median:.3g}"))
