"""`chronos topic split`."""

from contextlib import ExitStack
from datetime import timedelta

import click

from chronosdb.client import SplitStatus
from chronosdb.client.cli.context import App, pass_app
from chronosdb.client.cli.output import Advance
from chronosdb.client.cli.values import parsed_by, struct_json
from chronosdb.wire.units import format_bytes, parse_duration_ms


@click.command()
@click.argument("name")
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    help="The new number of partitions: the present one times a power of two.",
)
@click.option(
    "--max-pause",
    metavar="DURATION",
    callback=parsed_by(parse_duration_ms),
    help="How long deliveries may wait for jobs that cannot keep their leases."
    " After that, the split is given up.  [default: 1m]",
)
@click.option("--dry-run", is_flag=True, help="Only check the split, and show what it would copy.")
@click.option("--no-wait", is_flag=True, help="Return as soon as the split has begun.")
@click.option("--status", "shows", is_flag=True, help="Show the present or last split.")
@click.option("--cancel", is_flag=True, help="Give up the present split.")
@pass_app
def split(
    app: App,
    name: str,
    *,
    partitions: int | None,
    max_pause: int | None,
    dry_run: bool,
    no_wait: bool,
    shows: bool,
    cancel: bool,
) -> None:
    """Multiply the partitions of the topic NAME while it is in use.

    Events, ids, key order and every group's progress carry over, and running jobs go on. Publishes
    and deliveries pause for a few seconds at the end. The split goes on if this command is
    interrupted: run it again to wait for it. Partitions cannot be merged again.
    """
    if (partitions is not None) + shows + cancel != 1:
        raise click.UsageError("Give exactly one of --partitions N, --status and --cancel.")
    if partitions is None:
        if dry_run or no_wait or max_pause is not None:
            raise click.UsageError("--dry-run, --no-wait and --max-pause need --partitions.")
        _show(app, app.run(lambda db: (db.cancel_split if cancel else db.split_status)(name)))
        return
    with ExitStack() as stack:
        advance: Advance | None = None
        shown = 0

        def show(status: SplitStatus) -> None:
            nonlocal advance, shown
            advance = advance or stack.enter_context(
                app.output.progress(f"splitting {name}", status.total_bytes)
            )
            copied = max(shown, status.copied_bytes)
            advance(copied - shown, status.phase)
            shown = copied

        status = app.run(
            lambda db: db.split_topic(
                name,
                partitions,
                max_pause=None if max_pause is None else timedelta(milliseconds=max_pause),
                dry_run=dry_run,
                wait=not no_wait,
                on_progress=show,
            )
        )
    _show(app, status)


def _show(app: App, status: SplitStatus) -> None:
    if app.json:
        app.output.json(struct_json(status))
        return
    total = format_bytes(status.total_bytes)
    counts = f"from {status.partitions} to {status.target} partitions"
    match status.phase:
        case "none" | "done":
            has = "has 1 partition" if status.target == 1 else f"has {status.target} partitions"
            summary = f"{has}, and was never split" if status.phase == "none" else f"now {has}"
        case "planned":
            summary = f"can be split {counts}; all nodes together would copy {total}"
        case "failed":
            summary = f"was not split {counts}"
        case "opening":
            summary = f"was split, and its {status.target} partitions are being opened"
        case phase:
            copied = format_bytes(status.copied_bytes)
            summary = f"is being split {counts}: {phase}, {copied} of {total} copied"
    app.output.text([f'topic "{status.topic}" {summary}', *filter(None, [status.detail])])
