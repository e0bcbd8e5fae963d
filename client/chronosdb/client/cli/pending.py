"""`chronos pending`: list, count, cancel, restore and reschedule events that have not fired."""

import os
import shlex
import sys
from collections.abc import Callable
from typing import Any, Final

import click
from msgspec.structs import asdict

from chronosdb.client import (
    CancelPeriod,
    ChangeResult,
    Client,
    Conflict,
    RestoreResult,
    StoredEvent,
)
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Group, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.get import event_as_json
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.time_options import (
    cli_bound,
    cli_time,
    exact,
    tz_option,
)
from chronosdb.client.cli.values import bytes_text, content_text, format_time, parsed_by
from chronosdb.common.bulk import OVERDUE_CHOICES, Overdue, check_cancel_id
from chronosdb.wire.tasks import check_task
from chronosdb.wire.times import parse_delay_ms

_LEFT_ALONE: Final = {
    "overdue": "overdue (see --overdue)",
    "replaced": "replaced",
    "id_in_use": "already restored, or with an id that is in use again",
    "cancelled_again": "cancelled again since (--since instead of --cancel-id restores those too)",
    "erased": "erased",
    "expired": "expired",
    "forgotten": "cancelled before the dedup window",
}


@click.group(cls=Group)
def pending() -> None:
    """List, move, cancel and restore events; stop running jobs."""


def _filter_options[F: Callable[..., object]](command: F) -> F:
    """Add the options that select pending events."""
    time = parsed_by(cli_bound)
    for option in (
        tz_option,
        click.option("--key", help="Only events published with this key."),
        click.option(
            "--end",
            "end_ms",
            callback=time,
            metavar="TIME",
            help="Only events due before this time.",
        ),
        click.option(
            "--start",
            "start_ms",
            callback=time,
            metavar="TIME",
            help="Only events due at or after this time.",
        ),
    ):
        command = option(command)
    return command


_task_option = click.option(
    "--task",
    callback=parsed_by(check_task),
    metavar="NAME",
    help='Only jobs of this name, which is their header "task".',
)


@pending.command("list")
@click.argument("topic")
@_filter_options
@_task_option
@click.option("--limit", type=click.IntRange(min=1), help="List at most this many events.")
@pass_app
def list_pending(
    app: App,
    topic: str,
    *,
    start_ms: int | None,
    end_ms: int | None,
    key: str | None,
    task: str | None,
    limit: int | None,
) -> None:
    """List the pending events of TOPIC, earliest due time first."""

    async def show(db: Client) -> int:
        shown = 0
        events = db.pending(topic, start=start_ms, end=end_ms, key=_key(key), task=task)
        async for event in events:
            _show(app, topic, event)
            shown += 1
            if shown == limit:
                break
        return shown

    shown = app.run(show)
    if not app.json:
        app.output.note(counted(shown, "pending event"))


@pending.command()
@click.argument("topic")
@_filter_options
@_task_option
@pass_app
def count(
    app: App,
    topic: str,
    *,
    start_ms: int | None,
    end_ms: int | None,
    key: str | None,
    task: str | None,
) -> None:
    """Count the pending events of TOPIC."""
    number = app.run(
        lambda db: db.count_pending(topic, start=start_ms, end=end_ms, key=_key(key), task=task)
    )
    if app.json:
        app.output.json({"topic": topic, "pending": number})
    else:
        app.output.text([str(number)])


@pending.command()
@click.argument("topic")
@click.argument("message_id", metavar="[ID]", required=False)
@_filter_options
@_task_option
@click.option("--all", "everything", is_flag=True, help="Cancel every pending event of TOPIC.")
@click.option("--dry-run", is_flag=True, help="Count the matching events without cancelling them.")
@click.option(
    "--queued", is_flag=True, help="Also withdraw due events that no handler has started."
)
@click.option("--retries", is_flag=True, help="Like --queued, and also stop retries that wait.")
@click.option("--running", is_flag=True, help="Like --retries, and also stop running jobs.")
@yes_option
@pass_app
def cancel(
    app: App,
    topic: str,
    message_id: str | None,
    *,
    start_ms: int | None,
    end_ms: int | None,
    key: str | None,
    task: str | None,
    everything: bool,
    dry_run: bool,
    queued: bool,
    retries: bool,
    running: bool,
    yes: bool,
) -> None:
    """Cancel pending events of TOPIC, or queued and running ones.

    Select one event by ID, or many with --task, --start, --end, --key or --all. On a terminal, the
    command asks before it cancels more than one event.

    With --queued, a due event is withdrawn from each group that has not started it. If another
    group has, the outcome is "partly cancelled", and the exit code is that of a conflict.
    With --retries, an event whose retry was stopped is "partly cancelled" too, because it has run,
    but the command succeeds. So is one that --running stops. The command does not wait until its
    handlers have ended.
    """
    retries |= running
    reach: dict[str, Any] = {"queued": queued, "retries": retries, "running": running}
    if message_id is not None:
        if start_ms is not None or end_ms is not None or task or everything or dry_run:
            raise click.UsageError(
                "An ID cannot be combined with --task, --start, --end, --all or --dry-run."
            )
        result = app.run(lambda db: db.cancel(topic, message_id, key=_key(key), **reach))
        _report(
            app,
            topic,
            result,
            wanted={"cancelled", "partly_cancelled"} if retries else {"cancelled"},
        )
        return
    if {start_ms, end_ms, key, task} == {None} and not everything:
        raise click.UsageError(
            "No events selected: pass an ID, --task, --start, --end, --key or --all."
        )
    where: dict[str, Any] = {"start": start_ms, "end": end_ms, "key": _key(key), "task": task}
    found = None
    if not (yes or dry_run) and sys.stdin.isatty() and sys.stderr.isatty():
        found = app.run(
            lambda db: (
                db.cancel_where(topic, **where, dry_run=True, **reach)
                if queued or retries
                else db.count_pending(topic, **where)
            )
        )
        kinds = "pending or queued" if queued else "pending"
        kinds = "pending, queued or retrying" if retries else kinds
        kinds = "pending, queued, retrying or running" if running else kinds
        events = counted(found, f"{kinds} event")
        confirm(f'Cancel {events} of topic "{topic}"?', yes=found <= 1)
    period = CancelPeriod()
    number = None
    try:
        with app.output.steps("counting" if dry_run else "cancelling", found) as show:
            options = {"dry_run": dry_run, "period": period, "progress": show, **where, **reach}
            number = app.run(lambda db: db.cancel_where(topic, **options))
    finally:
        undo = None if dry_run or number == 0 else _undo_command(topic, period)
        if undo and number is None:
            app.output.note(f"some events may have been cancelled; to undo that: {undo}")
    if app.json:
        counts = {"topic": topic, "cancelled": number, "dry_run": dry_run}
        app.output.json(counts | ({"undo": undo} if undo else {}))
        return
    app.output.text([("would cancel " if dry_run else "cancelled ") + counted(number, "event")])
    if undo:
        scope = " for the pending events" if queued or retries else ""
        app.output.note(f"to undo this{scope}, within the topic's dedup window: {undo}")


def _undo_command(topic: str, period: CancelPeriod) -> str | None:
    """Return the command that restores what a bulk cancel took; None if no node has answered."""
    if period.cancel_id is None:
        return None
    option = f"--cancel-id={period.cancel_id}"
    words = [option, "--", topic] if topic.startswith("-") else [topic, option]
    return shlex.join(["chronos", "pending", "restore", *words])


@pending.command()
@click.argument("topic")
@click.option(
    "--cancel-id",
    callback=parsed_by(check_cancel_id),
    metavar="ID",
    help="Only the events of the bulk cancel that printed this id, unless cancelled again since.",
)
@click.option(
    "--since",
    "since_ms",
    callback=parsed_by(cli_bound),
    metavar="TIME",
    help="Only events cancelled at or after this time. Required without --cancel-id.",
)
@click.option(
    "--until",
    "until_ms",
    callback=parsed_by(cli_bound),
    metavar="TIME",
    help="Only events cancelled before this time.",
)
@_filter_options
@click.option(
    "--overdue",
    type=click.Choice(OVERDUE_CHOICES),
    help="Deliver events whose due time has passed at once, or leave them cancelled. Required if"
    " there are any.",
)
@click.option("--dry-run", is_flag=True, help="Count the matching events without restoring them.")
@pass_app
def restore(
    app: App,
    topic: str,
    *,
    cancel_id: str | None,
    since_ms: int | None,
    until_ms: int | None,
    start_ms: int | None,
    end_ms: int | None,
    key: str | None,
    overdue: Overdue | None,
    dry_run: bool,
) -> None:
    """Make cancelled events of TOPIC pending again.

    They keep their ids, keys, content, due times and expiry. Events that were replaced, erased or
    expired, or whose id is in use again, are counted and left alone, so repeating this is safe.
    Without --cancel-id, all cancels of the period are undone, even those that were repeated since.

    It works for the topic's dedup window after a cancellation: 7 days by default. To see what was
    cancelled when, run `chronos replay TOPIC --by cancelled`.
    """
    where: dict[str, Any] = {"start": start_ms, "end": end_ms, "key": _key(key)}
    if cancel_id is not None:
        where["cancel_id"] = cancel_id
    elif since_ms is None:
        raise click.UsageError("No events selected: pass --cancel-id or --since.")
    where |= {"since": since_ms, "until": until_ms, "overdue": overdue, "dry_run": dry_run}
    title = "restoring" if overdue else "checking, then restoring"
    try:
        with app.output.steps("counting" if dry_run else title, None) as show:
            result = app.run(lambda db: db.restore_cancelled(topic, **where, progress=show))
    except Conflict as error:
        if "overdue" not in error.details:
            raise
        raise Failure(
            f"nothing was restored, because {counted(error.details['overdue'], 'event')} would be"
            " overdue: pass --overdue deliver to deliver them at once, or --overdue skip to leave"
            " them cancelled",
            Exit.CONFLICT,
        ) from None
    if cancel_id is not None and result == RestoreResult():
        app.output.note(
            "no events found: check the topic and the id, which lasts for the dedup window"
        )
    _show_restored(app, topic, result, dry_run=dry_run)


def _show_restored(app: App, topic: str, result: RestoreResult, *, dry_run: bool) -> None:
    if app.json:
        app.output.json({"topic": topic, **asdict(result), "dry_run": dry_run})
        return
    lines = [("would restore " if dry_run else "restored ") + counted(result.restored, "event")]
    lines += [
        f"left alone: {counted(number, 'event')} {reason}"
        for name, reason in _LEFT_ALONE.items()
        if (number := getattr(result, name))
    ]
    if result.searched_from is not None:
        first = format_time(result.searched_from)
        lines.append(f"not searched: cancellations before {first}, which retention has deleted")
    app.output.text(lines)


@pending.command()
@click.argument("topic")
@click.argument("message_id", metavar="ID")
@click.option(
    "--at",
    "at_ms",
    callback=parsed_by(cli_time),
    metavar="TIME",
    help="New due time: ISO-8601 with a zone, or epoch ms.",
)
@tz_option
@click.option(
    "--after",
    "after_ms",
    callback=parsed_by(parse_delay_ms),
    metavar="DURATION",
    help="New delay from now, such as 30s, 5m, 2h or 1d.",
)
@click.option("--now", is_flag=True, help="Make the event due immediately.")
@click.option("--key", help="The event's key, to search one partition instead of all.")
@pass_app
def move(
    app: App,
    topic: str,
    message_id: str,
    *,
    at_ms: int | None,
    after_ms: int | None,
    now: bool,
    key: str | None,
) -> None:
    """Reschedule the pending event ID of TOPIC."""
    if [at_ms is not None, after_ms is not None, now].count(True) != 1:
        raise click.UsageError("Pass exactly one of --at, --after and --now.")
    after = None if after_ms is None else after_ms / 1000
    result = app.run(
        lambda db: db.reschedule(topic, message_id, at=exact(at_ms), after=after, key=_key(key))
    )
    _report(app, topic, result, wanted={"rescheduled"})


def _show(app: App, topic: str, event: StoredEvent) -> None:
    if app.json:
        app.output.json(event_as_json(topic, event))
        return
    key = "" if event.key is None else f"  key={bytes_text(event.key)}"
    payload = content_text(event.meta, event.payload)
    app.output.text([f"{format_time(event.schedule_ts)}  {event.message_id}{key}  {payload}"])


def _report(app: App, topic: str, result: ChangeResult, *, wanted: set[str]) -> None:
    """Print the outcome of a cancel or reschedule; exit nonzero if it is not a `wanted` one."""
    details: dict[str, Any] = {
        "topic": topic,
        "message_id": result.message_id,
        "outcome": result.outcome,
    }
    if app.json:
        app.output.json(details)
    elif result.outcome == "not_found":
        raise Failure(f'topic "{topic}" has no event "{result.message_id}"', Exit.NOT_FOUND)
    else:
        app.output.text([f"{result.message_id}: {result.outcome.replace('_', ' ')}"])
    if result.outcome not in wanted:
        raise click.exceptions.Exit(
            Exit.NOT_FOUND if result.outcome == "not_found" else Exit.CONFLICT
        )


def _key(key: str | None) -> bytes | None:
    return None if key is None else os.fsencode(key)
