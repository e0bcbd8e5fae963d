"""`chronos publish`: publish one event from arguments, or many from JSON lines."""

from __future__ import annotations

import os
from dataclasses import asdict
from functools import partial
from io import BufferedIOBase
from typing import Any, Final

import click

from chronosdb.client import Client, PublishResult
from chronosdb.client.arguments import ACKS
from chronosdb.client.cli.bulk import BulkCounters, BulkPublisher
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.values import parse_header, parse_time_ms, parsed_by, struct_json
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.units import parse_duration_ms

_EVENT_OPTIONS: Final = (
    *("payload", "at_ms", "after_ms", "expires_at_ms", "expires_after_ms"),
    *("message_id", "key", "meta"),
)


#: The \b marker stops click from rewrapping the paragraph after it.
_HELP: Final = """\
Publish one event, or a file of events, to TOPIC.

Without --at or --after, the event is due immediately. With --file, each line is a JSON object:

\b
{"payload": "text", "id": "pay-42", "key": "u7",
 "at": "2030-01-31T08:00:00Z", "meta": {"k": "v"}}

Use "payload_b64" and "key_b64" for binary data. "at", "after", "expires_at" and "expires_after"
take the same values as the options of those names.
"""


@click.command(cls=Command, help=_HELP)
@click.argument("topic")
@click.argument("payload", required=False)
@click.option(
    "--at",
    "at_ms",
    metavar="TIME",
    callback=parsed_by(parse_time_ms),
    help="Due time: ISO-8601 with a zone, or epoch ms.",
)
@click.option(
    "--after",
    "after_ms",
    metavar="DURATION",
    callback=parsed_by(parse_duration_ms),
    help="Delay until the event is due, such as 30s, 5m, 2h or 1d.",
)
@click.option(
    "--expires-at",
    "expires_at_ms",
    metavar="TIME",
    callback=parsed_by(parse_time_ms),
    help="Expire the event at this time. Expired events are not delivered.",
)
@click.option(
    "--expires-after",
    "expires_after_ms",
    metavar="DURATION",
    callback=parsed_by(parse_duration_ms),
    help="Expire the event this long after its due time.",
)
@click.option(
    "--id",
    "message_id",
    help="Message id. Republishing an id within the dedup window does not store a second event.",
)
@click.option("--key", help="Partitioning key. Events with the same key go to the same partition.")
@click.option(
    "--meta",
    metavar="NAME=VALUE",
    multiple=True,
    callback=parsed_by(parse_header),
    help="Add a header to the event. Repeatable.",
)
@click.option(
    "--acks",
    type=click.Choice(ACKS),
    help="Replicas that must store the event before it is acknowledged.  [default: the topic's"
    " setting]",
)
@click.option(
    "--file",
    "source",
    type=click.File("rb"),
    help='Publish the events of this JSON Lines file; "-" reads stdin.',
)
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip"]),
    default="stop",
    show_default=True,
    help="Whether to stop at a rejected line of --file or skip it.",
)
@pass_app
def publish(
    app: App,
    /,
    topic: str,
    source: BufferedIOBase | None,
    on_error: str,
    acks: str | None,
    **event_options: Any,
) -> None:
    """Publish one event or a file of events."""
    given = [name for name in _EVENT_OPTIONS if event_options[name] not in (None, ())]
    if source is not None:
        if given:
            params = click.get_current_context().command.params
            names = ", ".join(param.opts[0] for param in params if param.name in given)
            raise click.UsageError(
                f"--file cannot be combined with {names}; set these values in each JSON line."
            )
        _publish_file(app, topic, source, acks, skip=on_error == "skip")
    elif "payload" not in given:
        raise click.UsageError(
            "Nothing to publish: pass a PAYLOAD or --file FILE (--file - reads stdin)."
        )
    else:
        _publish_one(app, topic, acks=acks, **event_options)


def _publish_one(
    app: App,
    topic: str,
    *,
    payload: str,
    at_ms: int | None,
    after_ms: int | None,
    expires_at_ms: int | None,
    expires_after_ms: int | None,
    message_id: str | None,
    key: str | None,
    meta: tuple[tuple[str, str], ...],
    acks: str | None,
) -> None:
    if at_ms is not None and after_ms is not None:
        raise click.UsageError("--at and --after cannot be combined.")
    if expires_at_ms is not None and expires_after_ms is not None:
        raise click.UsageError("--expires-at and --expires-after cannot be combined.")

    async def send(db: Client) -> PublishResult:
        return await db.publish(
            topic,
            os.fsencode(payload),
            message_id=message_id,
            key=None if key is None else os.fsencode(key),
            meta=dict(meta),
            at=at_ms,
            after=_seconds(after_ms),
            expires_at=expires_at_ms,
            expires_after=_seconds(expires_after_ms),
            acks=acks,
        )

    result = app.run(send)
    if app.json:
        app.output.json(struct_json(result))
        return
    duplicate = "  (duplicate: already stored)" if result.duplicate else ""
    place = f"partition {result.partition}  offset {result.offset}"
    app.output.text([f"{result.message_id}  {place}{duplicate}"])


def _publish_file(
    app: App, topic: str, source: BufferedIOBase, acks: str | None, *, skip: bool
) -> None:
    on_bad_line = app.output.note if skip else None

    async def send(db: Client) -> BulkCounters:
        # Look the topic up first, so that a missing topic is not blamed on line 1.
        partitions = (await db.topic(topic)).partitions
        store = partial(db.publish_many, topic, acks=acks)
        publisher = BulkPublisher(store, on_bad_line, Seams(), partitions=partitions)
        try:
            with app.output.progress(f"publishing to {topic}", _size(source)) as advance:
                await publisher.publish(source, advance)
        finally:
            _report(app, topic, publisher.counters)
        return publisher.counters

    skipped = app.run(send).skipped
    if skipped:
        raise Failure(f"skipped {counted(skipped, 'rejected line')}; see the messages above")


def _report(app: App, topic: str, counters: BulkCounters) -> None:
    if app.json:
        app.output.json({"topic": topic, **asdict(counters)})
        return
    duplicates = f", {counters.duplicates:,} of them already stored" if counters.duplicates else ""
    app.output.text([f"published {counted(counters.published, 'event')} to {topic}{duplicates}"])


def _seconds(ms: int | None) -> float | None:
    return None if ms is None else ms / 1000


def _size(source: BufferedIOBase) -> int | None:
    """Return the input's size in bytes, or None for a pipe or terminal."""
    try:
        return os.fstat(source.fileno()).st_size or None
    except OSError:
        return None
