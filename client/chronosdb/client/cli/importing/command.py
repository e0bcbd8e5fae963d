"""The steps and the output of `chronos publish --file`."""

from dataclasses import asdict
from functools import partial
from typing import Any

import anyio

from chronosdb.client import Client
from chronosdb.client.cli.context import App
from chronosdb.client.cli.exits import Failure, outcome
from chronosdb.client.cli.importing.checker import Checker
from chronosdb.client.cli.importing.event_file import EventFile
from chronosdb.client.cli.importing.importer import Counts, Importer
from chronosdb.client.cli.output import counted
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.times import format_time


def check_file(app: App, topic: str, file: EventFile, *, skip: bool) -> None:
    """Print what an import would publish, without connecting to a node."""
    checker = Checker(app.output, skip=skip)
    anyio.run(checker.check, file, backend="trio")
    if app.json:
        counts = {"skipped": checker.invalid, "cancelled": checker.cancelled}
        counts["due_now"] = checker.due_now
        app.output.json({"topic": topic, "dry_run": True, "events": checker.events, **counts})
    else:
        text = f"would publish {counted(checker.events, 'event')} to {topic}"
        if checker.due_range_ms:
            text += f", with due times from {' to '.join(map(format_time, checker.due_range_ms))}"
        if checker.due_now:
            text += f"; {checker.due_now:,} would be due now"
        app.output.text([text + _left_out(checker.cancelled)])
    if checker.invalid:
        raise Failure(
            f"would skip {counted(checker.invalid, 'invalid line')}; omit --on-error to see why"
        )


def publish_file(
    app: App, topic: str, file: EventFile, *, skip: bool, import_id: str | None, **options: Any
) -> None:
    """Check a regular file, then publish it. `options` are passed to `Client.publish_many`."""

    async def run(db: Client) -> None:
        # Look the topic up first, so that a missing topic is not blamed on line 1.
        max_delay_ms = (await db.topic(topic)).settings.get("max_delay_ms", 0)
        publish = partial(db.publish_many, topic, **options)
        on_skipped = app.output.note if skip else None
        replaces = options["replace"] or "if_pending" in options
        importer = Importer(publish, on_skipped, import_id, replaces=replaces)
        try:
            if file.size is not None:
                await Checker(app.output, skip=skip, max_delay_ms=max_delay_ms).check(file)
            await _import(app, topic, file, importer)
        finally:
            _report(app, topic, importer.counts)

    app.run(run)


async def _import(app: App, topic: str, file: EventFile, importer: Importer) -> None:
    """Publish a file, and explain how to resume if that ends early for any reason."""
    try:
        await file.read(importer.publish, app.output, f"publishing to {topic}")
    except (Failure, ChronosError, OSError) as error:
        code, message = outcome(error)
        raise Failure(f"{message}. {importer.rerun_advice}", code) from None
    except KeyboardInterrupt, anyio.get_cancelled_exc_class():
        app.output.note(importer.rerun_advice)
        raise
    if skipped := importer.counts.skipped:
        raise Failure(
            f"skipped {counted(skipped, 'rejected line')}; see the messages above."
            f" {importer.rerun_advice}"
        )


def _report(app: App, topic: str, counts: Counts) -> None:
    if app.json:
        app.output.json({"topic": topic, **asdict(counts)})
        return
    text = f"published {counted(counts.published, 'event')} to {topic}"
    if counts.duplicates:
        text += f", {counts.duplicates:,} of them already stored"
    if counts.unconfirmed:
        text += f"; {counts.unconfirmed:,} more were not confirmed and may be stored"
    app.output.text([text + _left_out(counts.cancelled)])


def _left_out(cancelled: int) -> str:
    return f"; left out {counted(cancelled, 'cancelled event')}" if cancelled else ""
