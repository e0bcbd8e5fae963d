"""`chronos dlq`: inspect, retry, redrive and purge dead letters."""

from collections.abc import Callable
from typing import Any

import click

from chronosdb.client import Client, DeadLetter
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.outcomes import traceback_rows
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.time_options import (
    cli_bound,
    tz_option,
)
from chronosdb.client.cli.values import (
    bytes_fields,
    bytes_text,
    format_time,
    job_suffix,
    json_meta,
    parsed_by,
)
from chronosdb.wire.tasks import check_task


@click.group(cls=Group)
def dlq() -> None:
    """Inspect, retry, redrive and purge dead letters.

    A dead letter is an event for which a consumer group has used up all delivery attempts.
    """


def _filter_options[F: Callable[..., object]](command: F) -> F:
    """Add the options that filter dead letters. Each is named as in `DeadLetters.list`."""
    time: dict[str, Any] = {"metavar": "TIME", "callback": parsed_by(cli_bound)}
    for option in (
        tz_option,
        click.option("--before", help="Only events that failed before this time.", **time),
        click.option("--since", help="Only events that failed at or after this time.", **time),
        click.option("--reason", help="Only events that failed for exactly this reason."),
        click.option(
            "--task",
            callback=parsed_by(check_task),
            metavar="NAME",
            help='Only jobs of this name, which is their header "task".',
        ),
        click.option("--group", help="Only this consumer group's dead letters."),
    ):
        command = option(command)
    return command


def _selection_options[F: Callable[..., object]](command: F) -> F:
    """Add the arguments and options that select dead letters."""
    for choice in (
        click.option("--all", "everything", is_flag=True, help="Select all dead letters."),
        _filter_options,
        click.argument("ids", metavar="[ID]...", nargs=-1),
        click.argument("topic"),
    ):
        command = choice(command)
    return command


@dlq.command("list")
@click.argument("topic")
@_filter_options
@click.option("--limit", type=click.IntRange(min=1), help="List at most this many dead letters.")
@pass_app
def list_letters(
    app: App, /, topic: str, group: str | None, limit: int | None, **where: Any
) -> None:
    """List the dead letters of TOPIC."""

    async def show(db: Client) -> int:
        shown = 0
        async for letter in db.dlq.list(topic, limit=limit, group=group, **_given(where)):
            _line(app, letter)
            shown += 1
        return shown

    shown = app.run(show)
    if not app.json:
        app.output.note(counted(shown, "dead letter"))


@dlq.command()
@click.argument("topic")
@click.argument("message_id", metavar="ID")
@pass_app
def show(app: App, topic: str, message_id: str) -> None:
    """Show one dead letter of TOPIC.

    ID is the id of the dead letter or of the original event.
    """
    letter = app.run(lambda db: db.dlq.inspect(topic, message_id))
    if letter is None:
        raise _not_found(topic, [message_id])
    if app.json:
        app.output.json(_as_json(letter))
    else:
        app.output.text([f"{name:<13}{value}" for name, value in _as_rows(letter)])


_rate_option = click.option(
    "--rate",
    type=click.FloatRange(min=0, min_open=True),
    help="Send at most this many events per second.",
)


@dlq.command()
@_selection_options
@_rate_option
@pass_app
def retry(
    app: App,
    /,
    topic: str,
    *,
    ids: tuple[str, ...],
    group: str | None,
    everything: bool,
    rate: float | None,
    **where: Any,
) -> None:
    """Deliver dead letters of TOPIC again to the group that failed.

    Select them by ID, filters or --all. Each job goes on with its next attempt.
    Other consumer groups do not receive them.
    """
    _require_selection(ids, group, everything or bool(_given(where)))
    with app.output.steps("retrying dead letters", None) as show:
        count = app.run(
            lambda db: db.dlq.retry(
                topic, ids=ids or None, rate=rate, progress=show, group=group, **_given(where)
            )
        )
    _report(app, topic, ids, "retried", count, is_filtered=bool(group or _given(where)))


@dlq.command()
@_selection_options
@_rate_option
@pass_app
def redrive(
    app: App,
    /,
    topic: str,
    *,
    ids: tuple[str, ...],
    group: str | None,
    everything: bool,
    rate: float | None,
    **where: Any,
) -> None:
    """Republish dead letters to TOPIC, due immediately.

    Select them by ID, filters or --all. The events get new ids and are delivered to every consumer
    group of TOPIC. The header chronos.original_id has the old id. To reach only the group that
    failed, use "chronos dlq retry".
    """
    _require_selection(ids, group, everything or bool(_given(where)))
    chosen = ids or None
    count = app.run(
        lambda db: db.dlq.redrive(topic, ids=chosen, rate=rate, group=group, **_given(where))
    )
    _report(app, topic, ids, "redriven", count, is_filtered=bool(group or _given(where)))


@dlq.command()
@_selection_options
@yes_option
@pass_app
def purge(
    app: App,
    /,
    topic: str,
    *,
    ids: tuple[str, ...],
    group: str | None,
    everything: bool,
    yes: bool,
    **where: Any,
) -> None:
    """Discard dead letters of TOPIC.

    Select them by ID, filters or --all.
    """
    _require_selection(ids, group, everything or bool(_given(where)))
    confirm(f'Discard the selected dead letters of topic "{topic}"?', yes=yes)
    chosen = ids or None
    count = app.run(lambda db: db.dlq.purge(topic, ids=chosen, group=group, **_given(where)))
    _report(app, topic, ids, "purged", count, is_filtered=bool(group or _given(where)))


def _given(options: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _require_selection(ids: tuple[str, ...], group: str | None, has_other: bool) -> None:
    if not ids and group is None and not has_other:
        raise click.UsageError(
            "No dead letters selected: pass IDs, a filter such as --task or --group, or --all."
        )


def _report(
    app: App, topic: str, ids: tuple[str, ...], outcome: str, count: int, *, is_filtered: bool
) -> None:
    if ids and not count:
        raise _not_found(topic, ids, " that matches the filters" if is_filtered else "")
    if app.json:
        app.output.json({"topic": topic, outcome: count})
    else:
        app.output.text([f"{outcome} {counted(count, 'dead letter')}"])


def _not_found(topic: str, ids: tuple[str, ...] | list[str], which: str = "") -> Failure:
    return Failure(f'topic "{topic}" has no dead letter {", ".join(ids)}{which}', Exit.NOT_FOUND)


def _line(app: App, letter: DeadLetter) -> None:
    if app.json:
        app.output.json(_as_json(letter))
        return
    times = counted(letter.attempts, "attempt")
    when = format_time(letter.failed_ts)
    subject = f"{letter.message_id}  group={letter.group}"
    job = job_suffix(letter.meta, letter.payload)
    app.output.text([f"{when}  {subject}{job}  {times}: {letter.reason}"])


def _as_json(letter: DeadLetter) -> dict[str, Any]:
    return {
        "id": letter.id,
        "message_id": letter.message_id,
        "topic": letter.topic,
        "partition": letter.partition,
        "offset": letter.offset,
        "schedule_ts": letter.schedule_ts,
        "failed_ts": letter.failed_ts,
        "group": letter.group,
        "reason": letter.reason,
        "attempts": letter.attempts,
        "error_type": letter.error_type,
        "error_place": letter.error_place,
        "traceback": letter.traceback,
        **bytes_fields("key", letter.key),
        "meta": json_meta(letter.meta),
        **bytes_fields("payload", letter.payload),
    }


def _as_rows(letter: DeadLetter) -> list[tuple[str, object]]:
    return [
        ("dead letter", letter.id),
        ("message id", letter.message_id),
        ("topic", f"{letter.topic}  partition {letter.partition}  offset {letter.offset}"),
        ("due", format_time(letter.schedule_ts)),
        ("failed", f"{format_time(letter.failed_ts)} in group {letter.group}"),
        ("attempts", letter.attempts),
        ("reason", letter.reason),
        *([] if letter.key is None else [("key", bytes_text(letter.key))]),
        *(("meta", f"{name}={value}") for name, value in json_meta(letter.meta).items()),
        ("payload", bytes_text(letter.payload)),
        *([("raised at", letter.error_place)] if letter.error_place else []),
        *traceback_rows("traceback", letter.traceback),
    ]
