"""`chronos schedule`: manage recurring events."""

import os
from collections.abc import Callable
from typing import Any, Final

import click
from click.core import ParameterSource

from chronosdb.client import Client, Schedule
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.time_options import (
    cli_bound,
    remember_zone,
)
from chronosdb.client.cli.values import (
    bytes_fields,
    bytes_text,
    format_time,
    json_meta,
    parse_header,
    parsed_by,
)
from chronosdb.wire.units import format_duration, parse_duration_ms

_CATCH_UPS: Final = ("all", "latest", "none")


@click.group(cls=Group)
def schedule() -> None:
    """Manage recurring events (cron or fixed interval)."""


def _rule_options[F: Callable[..., object]](command: F) -> F:
    """Add the options that define a recurrence rule."""
    time = parsed_by(cli_bound)
    for option in (
        click.option(
            "--end",
            "end",
            callback=time,
            metavar="TIME",
            help="End the schedule at this time (exclusive).",
        ),
        click.option(
            "--start",
            "start",
            callback=time,
            metavar="TIME",
            help="Start the schedule at this time (inclusive).",
        ),
        click.option(
            "--fold",
            type=click.Choice(["first", "last", "both", "auto"]),
            default="auto",
            show_default=True,
            help="When clocks go back and a local time occurs twice, fire the first time, the last"
            " time or both. auto: keep the stored policy, or else do as a crontab does.",
        ),
        click.option(
            "--gap",
            type=click.Choice(["skip", "shift", "auto"]),
            default="auto",
            show_default=True,
            help="When clocks go forward and a local time does not exist, skip the occurrence or"
            " shift it past the gap. auto: keep the stored policy, or else do as a crontab does.",
        ),
        click.option(
            "--tz",
            default="UTC",
            is_eager=True,
            callback=parsed_by(_zone),
            show_default=True,
            metavar="ZONE",
            help="Time zone of --cron, such as Europe/Berlin. If given, also of times without one.",
        ),
        click.option(
            "--every",
            callback=_seconds(),
            metavar="DURATION",
            help="Fixed interval, such as 30s, 5m, 2h or 1d.",
        ),
        click.option(
            "--cron",
            metavar="FIELDS",
            help='Cron expression, such as "30 8 * * MON-FRI" or @daily. With six fields, the'
            " first is seconds.",
        ),
    ):
        command = option(command)
    return command


def _zone(text: str) -> str:
    """Apply an explicit --tz to zoneless times. The default, UTC, would be a guess."""
    source = click.get_current_context().get_parameter_source("tz")
    return text if source is click.core.ParameterSource.DEFAULT else remember_zone(text)


def _seconds() -> Callable[[click.Context, click.Parameter, Any], Any]:
    return parsed_by(lambda text: parse_duration_ms(text) / 1000)


def _catch_up(text: str) -> str | float:
    return text if text in _CATCH_UPS else parse_duration_ms(text) / 1000


@schedule.command()
@click.argument("name")
@click.argument("topic")
@click.argument("payload")
@_rule_options
@click.option("--key", help="Partitioning key of the published events.")
@click.option(
    "--meta",
    multiple=True,
    callback=parsed_by(parse_header),
    metavar="NAME=VALUE",
    help="Add a header to each event. Repeatable.",
)
@click.option(
    "--catch-up",
    callback=parsed_by(_catch_up),
    default="all",
    show_default=True,
    metavar="[all|latest|none|DURATION]",
    help="Which occurrences missed during downtime to publish. A duration selects those no older"
    " than that.",
)
@click.option(
    "--jitter",
    callback=_seconds(),
    default="0s",
    metavar="DURATION",
    help="Delay each occurrence by a pseudorandom amount up to this duration.",
)
@click.option(
    "--expires-after",
    callback=_seconds(),
    metavar="DURATION",
    help="Do not deliver an event that is later than this.",
)
@click.option(
    "--overlap",
    type=click.Choice(["allow", "skip"]),
    default="allow",
    show_default=True,
    help="skip: drop an occurrence while some group has not finished the previous run.",
)
@click.option(
    "--paused", is_flag=True, default=None, help="Create the schedule in the paused state."
)
@pass_app
def put(
    app: App,
    /,
    *,
    name: str,
    topic: str,
    payload: str,
    key: str | None,
    meta: tuple[tuple[str, str], ...],
    **options: Any,
) -> None:
    """Create or replace a schedule.

    The schedule NAME publishes PAYLOAD to TOPIC at the times given by --cron or --every.
    """
    raw_key = None if key is None else os.fsencode(key)
    raw = os.fsencode(payload)
    found = app.run(
        lambda db: db.schedules.put(name, topic, raw, key=raw_key, meta=dict(meta), **options)
    )
    _show(app, found)


@schedule.command("list")
@pass_app
def list_schedules(app: App) -> None:
    """List every schedule."""

    async def found(db: Client) -> list[Schedule]:
        return [one async for one in db.schedules.list()]

    schedules = app.run(found)
    if app.json:
        for one in schedules:
            app.output.json(_as_json(one))
        return
    rows = [(one.name, one.topic, _rule(one), _next(one)) for one in schedules]
    app.output.table(("schedule", "topic", "when", "next"), rows)


@schedule.command()
@click.argument("name")
@pass_app
def show(app: App, name: str) -> None:
    """Show the schedule NAME."""
    _show(app, app.run(lambda db: db.schedules.get(name)))


@schedule.command()
@click.argument("name")
@pass_app
def pause(app: App, name: str) -> None:
    """Pause the schedule NAME until it is resumed."""
    _show(app, app.run(lambda db: db.schedules.pause(name)))


@schedule.command()
@click.argument("name")
@pass_app
def resume(app: App, name: str) -> None:
    """Resume the paused schedule NAME from the current time."""
    _show(app, app.run(lambda db: db.schedules.resume(name)))


@schedule.command()
@click.argument("name")
@pass_app
def trigger(app: App, name: str) -> None:
    """Publish one event of the schedule NAME now. Its timetable is unchanged."""
    message_id = app.run(lambda db: db.schedules.trigger(name))
    if app.json:
        app.output.json({"schedule": name, "message_id": message_id})
    else:
        app.output.text([f"{name}: published {message_id}"])


@schedule.command()
@click.argument("name")
@pass_app
def delete(app: App, name: str) -> None:
    """Delete the schedule NAME."""
    app.run(lambda db: db.schedules.delete(name))
    if app.json:
        app.output.json({"schedule": name, "deleted": True})
    else:
        app.output.text([f"{name}: deleted"])


@schedule.command()
@click.argument("name", required=False)
@_rule_options
@click.option(
    "--after",
    callback=parsed_by(cli_bound),
    metavar="TIME",
    help="Show occurrences after this time.  [default: now]",
)
@click.option(
    "--count",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Number of occurrences to show.",
)
@pass_app
def preview(app: App, /, name: str | None, count: int, **options: Any) -> None:
    """Show the next occurrences of a schedule.

    Pass the NAME of an existing schedule, or try out a rule with --cron or --every.
    """
    if (name is None) == (options["cron"] is None and options["every"] is None):
        raise click.UsageError("Pass either the NAME of a schedule, or --cron or --every.")
    if name is not None and (given := _given_rule_options()):
        raise click.UsageError(f"A schedule NAME cannot be combined with {', '.join(given)}.")
    times = app.run(lambda db: db.schedules.preview(name, count=count, **options))
    if app.json:
        for ms in times:
            app.output.json({"occurrence": ms})
        return
    app.output.text([format_time(ms) for ms in times])
    if len(times) < count:
        app.output.note(f"the schedule ends after {counted(len(times), 'occurrence')}")


def _given_rule_options() -> list[str]:
    """Return the recurrence options given on the command line, except --cron and --every."""
    source = click.get_current_context().get_parameter_source
    options = ("tz", "gap", "fold", "start", "end")
    return [f"--{name}" for name in options if source(name) is ParameterSource.COMMANDLINE]


def _show(app: App, one: Schedule) -> None:
    if app.json:
        app.output.json(_as_json(one))
        return
    rows: list[tuple[str, object]] = [
        ("schedule", one.name),
        ("topic", one.topic),
        ("when", _rule(one)),
        ("next", _next(one)),
        *([] if one.start_ts is None else [("start", format_time(one.start_ts))]),
        *([] if one.end_ts is None else [("end", format_time(one.end_ts))]),
        *([] if one.cron is None else [("clock change", f"gap {one.gap}, fold {one.fold}")]),
        ("catch up", one.catch_up if isinstance(one.catch_up, str) else _span(one.catch_up)),
        *([("jitter", _span(one.jitter))] if one.jitter else []),
        *([("expires after", _span(one.expires_after))] if one.expires_after else []),
        *([] if one.overlap == "allow" else [("overlap", one.overlap)]),
        ("generation", one.generation),
        *([] if one.key is None else [("key", bytes_text(one.key))]),
        *(("meta", f"{name}={value}") for name, value in json_meta(one.meta).items()),
        ("payload", bytes_text(one.payload)),
    ]
    app.output.key_values(rows)


def _rule(one: Schedule) -> str:
    if one.every is not None:
        return f"every {_span(one.every)}"
    return f"{one.cron} {one.tz}"


def _next(one: Schedule) -> str:
    if one.paused:
        return "paused"
    return "never" if one.next_ts is None else format_time(one.next_ts)


def _span(seconds: float) -> str:
    return format_duration(round(seconds * 1000))


def _as_json(one: Schedule) -> dict[str, Any]:
    return {
        "schedule": one.name,
        "topic": one.topic,
        "cron": one.cron,
        "every": one.every,
        "tz": one.tz,
        "gap": one.gap,
        "fold": one.fold,
        "start": one.start_ts,
        "end": one.end_ts,
        "catch_up": one.catch_up,
        "jitter": one.jitter,
        "expires_after": one.expires_after,
        "overlap": one.overlap,
        "paused": one.paused,
        "next": one.next_ts,
        "generation": one.generation,
        "put": one.put_ts,
        **bytes_fields("key", one.key),
        "meta": json_meta(one.meta),
        **bytes_fields("payload", one.payload),
    }
