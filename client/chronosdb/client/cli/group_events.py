"""`chronos group events` and `chronos group retry`: a group's unfinished and failed jobs."""

from collections.abc import AsyncIterator

import click

from chronosdb.client import Client, GroupEvent, Seams
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.get import event_as_json
from chronosdb.client.cli.outcomes import outcome_as_json, summary
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.values import bytes_text, format_age, job_suffix
from chronosdb.wire.choices import ActiveState, ListedStatus
from chronosdb.wire.statuses import FAILURES
from chronosdb.wire.tasks import task_in


@click.command(cls=Command)
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.option("--state", type=click.Choice(["running", "retrying"]), help="List only these events.")
@click.option(
    "--status",
    "statuses",
    type=click.Choice(["running", "retrying", *FAILURES]),
    multiple=True,
    help="List the jobs with this status, in order of delivery. Repeat it for several.",
)
@click.option("--task", help="List only the jobs of this name.")
@click.option("--limit", type=click.IntRange(min=1), help="List at most this many events.")
@pass_app
def events(
    app: App,
    topic: str,
    name: str,
    *,
    state: ActiveState | None,
    statuses: tuple[ListedStatus, ...],
    task: str | None,
    limit: int | None,
) -> None:
    """List a group's running and retrying events, or its failed jobs.

    Running jobs come first, the longest first. Events that only wait in a worker's buffer are not
    running. With --json, the order is that of delivery. Only --status lists the jobs that were acked
    before they started, as Celery's are.
    """
    if state and statuses:
        raise click.UsageError("Pass either --state or --status.")

    async def show(db: Client) -> int:
        shown = 0
        async for one in (
            db.group_events(topic, name, status=statuses)
            if statuses
            else _by_state(app, db, topic, name, state)
        ):
            if task is not None and task_in(one.event.meta) != task:
                continue
            _show(app, topic, one, one.outcome.status if statuses else None)
            shown += 1
            if shown == limit:
                break
        return shown

    shown = app.run(show)
    if not app.json:
        app.output.note(counted(shown, "event"))


@click.command(cls=Command)
@click.argument("topic")
@click.argument("name", metavar="GROUP")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Select all of the group's retries.")
@pass_app
def retry(app: App, topic: str, name: str, ids: tuple[str, ...], everything: bool) -> None:
    """Make a group's waiting retries due now.

    Select them by ID or --all. For events that have run out of attempts, use "chronos dlq retry".
    """
    if bool(ids) == everything:
        raise click.UsageError("Pass either IDs or --all.")
    count = app.run(lambda db: db.retry_now(topic, name, ids=ids or None))
    if ids and not count:
        message = f'group "{name}" has no waiting retry of {", ".join(ids)}; see "chronos get"'
        raise Failure(message, Exit.NOT_FOUND)
    if app.json:
        app.output.json({"topic": topic, "group": name, "retried": count})
    else:
        app.output.text([f"{counted(count, 'event')} due now"])


async def _by_state(
    app: App, db: Client, topic: str, name: str, state: ActiveState | None
) -> AsyncIterator[GroupEvent]:
    is_sorted = state != "retrying" and not app.json
    if is_sorted:
        running = [one async for one in db.group_events(topic, name, state="running")]
        # A job whose start is unknown has run since before a split.
        for one in sorted(running, key=lambda one: one.outcome.started_ts or 0):
            yield one
    if not (is_sorted and state == "running"):
        async for one in db.group_events(topic, name, state="retrying" if is_sorted else state):
            yield one


def _show(app: App, topic: str, one: GroupEvent, word: str | None) -> None:
    if app.json:
        details = {"position": one.position, "outcome": outcome_as_json(one.outcome)}
        app.output.json(event_as_json(topic, one.event) | details)
        return
    reason = "".join(f"; last failure: {failure.reason}" for failure in one.outcome.failures)
    started_ts = one.outcome.started_ts
    age = "" if started_ts is None else f" ({format_age(max(0, Seams().now_ms() - started_ts))})"
    progress = one.outcome.progress_json
    reason += "" if progress is None else f"; progress: {bytes_text(progress.encode())}"
    job = job_suffix(one.event.meta, one.event.payload)
    app.output.text([f"{one.event.message_id}  {summary(one.outcome, word)}{age}{reason}{job}"])
