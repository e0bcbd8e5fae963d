"""`chronos top`: a live view of upcoming events, lateness, lag and throughput."""

import sys
from collections.abc import Sequence
from typing import Any, Final

import anyio
import click

from chronosdb.client import Client, NodeStats
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.live import screen
from chronosdb.client.cli.trend import TopicTrend, Trend, bars
from chronosdb.client.cli.values import Seconds, format_age, format_bytes, format_share, struct_json
from chronosdb.wire.errors import ChronosError

#: Each bar covers three minutes.
_BARS: Final = 20
_MINUTES: Final = 60
_COLUMNS: Final = (
    "topic",
    "pending",
    "1 min",
    "5 min",
    "60 min",
    "published/s",
    "fired/s",
    "delivered/s",
    "settled/s",
    "late p50",
    "late p99",
    "overdue",
    "lag",
    "leased",
    "the next hour",
)
#: Columns to drop on a narrow terminal, in this order.
_EXPENDABLE: Final = (
    "leased",
    "overdue",
    "5 min",
    "late p50",
    "delivered/s",
    "1 min",
    "settled/s",
    "published/s",
)
_NOTE: Final = (
    "late: upper bound on the lateness of first deliveries in the last minute. lag: fired events"
    " that the slowest group has not settled. Press Ctrl-C to quit."
)


@click.command(cls=Command)
@click.option("--once", is_flag=True, help="Print one sample and exit.")
@click.option(
    "--interval",
    type=Seconds(min=0.1, max=3600),
    default=2.0,
    show_default=True,
    metavar="SECONDS",
    help="Time between samples.",
)
@pass_app
def top(app: App, *, once: bool, interval: float) -> None:
    """Watch upcoming events, lateness, lag and throughput.

    With --json, print one line per sample. Otherwise, if stdout is not a terminal, print one sample
    and exit.
    """
    if app.json:
        app.run(lambda db: _print_json(app, db, interval, once=once))
    elif once or not sys.stdout.isatty():
        app.run(lambda db: _print_once(app, db, interval))
    else:
        app.run(lambda db: _watch(db, interval))


async def _print_json(app: App, db: Client, interval: float, *, once: bool) -> None:
    trend = Trend()
    trend.add(await db.stats())
    while True:
        await anyio.sleep(interval)
        try:
            node = await db.stats()
        except ChronosError as error:
            if once or not error.retryable:
                raise
            continue  # Keep polling until the node is back.
        app.output.json(_as_json(node, trend.add(node)))
        if once:
            return


async def _print_once(app: App, db: Client, interval: float) -> None:
    """Print one table, using two samples to compute the rates."""
    trend = Trend()
    trend.add(await db.stats())
    await anyio.sleep(interval)
    node = await db.stats()
    topics = trend.add(node)
    app.output.text([_title(node), ""])
    app.output.table(_COLUMNS, [_row(topic) for topic in topics])


async def _watch(db: Client, interval: float) -> None:
    trend = Trend()
    rows: list[Sequence[str]] = []
    with screen() as terminal:
        while True:
            try:
                node = await db.stats()
            except ChronosError as error:
                if not error.retryable:
                    raise
                title = f"no response, retrying; showing the last sample  ({error})"
            else:
                title = _title(node)
                rows = [_row(topic) for topic in sorted(trend.add(node), key=_busiest_first)]
            terminal.draw(title, _COLUMNS, rows, expendable=_EXPENDABLE, note=_NOTE)
            await anyio.sleep(interval)


def _busiest_first(topic: TopicTrend) -> tuple[float, str]:
    rates = (topic.published, topic.fired, topic.delivered, topic.settled)
    return -sum(rate or 0 for rate in rates), topic.now.name


def _title(node: NodeStats) -> str:
    return (
        f"{node.node_id}  version {node.version}  up {format_age(node.now_ms - node.started_ms)}"
        f"  busy {format_share(node.busy)}  clients {node.connections}"
        f"  logs {format_bytes(node.log_bytes)}  disk free {format_bytes(node.free_bytes)}"
    )


def _row(topic: TopicTrend) -> Sequence[str]:
    now = topic.now
    return (
        now.name,
        f"{now.pending:,}",
        *(_due_within(topic, minutes) for minutes in (1, 5, _MINUTES)),
        *(map(_rate, (topic.published, topic.fired, topic.delivered, topic.settled))),
        _lateness(topic.late_p50_ms),
        _lateness(topic.late_p99_ms),
        format_age(now.overdue_ms) if now.overdue_ms else "-",
        f"{now.lag:,}",
        f"{now.leased:,}",
        # A node reports fewer minutes if it has not loaded all timers of the next hour.
        bars([*now.upcoming, *[0] * (_MINUTES - len(now.upcoming))], _BARS),
    )


def _due_within(topic: TopicTrend, minutes: int) -> str:
    """Format the number of events due within `minutes`, with "≥" if it is a lower bound."""
    count = topic.due_within(minutes)
    now = topic.now
    incomplete = len(now.upcoming) < minutes and count < now.pending
    return f"{'≥ ' if incomplete else ''}{count:,}"


def _rate(per_second: float | None) -> str:
    return "-" if per_second is None else f"{per_second:,.0f}"


def _lateness(ms: float | None) -> str:
    if ms is None:
        return "-"
    return "> 1h" if ms == float("inf") else f"≤ {format_age(int(ms))}"


def _as_json(node: NodeStats, topics: Sequence[TopicTrend]) -> dict[str, Any]:
    return {**struct_json(node), "topics": [_topic_as_json(topic) for topic in topics]}


def _topic_as_json(topic: TopicTrend) -> dict[str, Any]:
    """Convert a topic's statistics to JSON.

    A delivery delay percentile that exceeds the histogram's highest bound is reported as -1.
    """
    late = {
        name: -1 if value == float("inf") else value
        for name, value in (
            ("late_p50_ms", topic.late_p50_ms),
            ("late_p99_ms", topic.late_p99_ms),
        )
    }
    rates = {
        f"{name}_per_s": getattr(topic, name)
        for name in ("published", "fired", "delivered", "settled")
    }
    return {**struct_json(topic.now), **rates, **late}
