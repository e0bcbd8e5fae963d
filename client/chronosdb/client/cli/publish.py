"""`chronos publish`: publish one event from arguments, or many from a file."""

import os
import re
from collections.abc import Sequence
from io import BufferedIOBase
from typing import Any, Final

import click

from chronosdb.client import Client, PublishResult
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.importing.command import check_file, publish_file
from chronosdb.client.cli.importing.event_file import EventFile
from chronosdb.client.cli.importing.options import ReadOptions
from chronosdb.client.cli.time_options import cli_time, current_zone, exact, tz_option
from chronosdb.client.cli.values import parse_header, parsed_by, struct_json
from chronosdb.client.publishing.new_event import new_event
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.arguments import ACKS, span_ms
from chronosdb.common.reuse import check_reuse
from chronosdb.wire.choices import AckLevel, IfPending, Until
from chronosdb.wire.limits import MAX_DELAY_MS
from chronosdb.wire.text import quoted
from chronosdb.wire.times import format_time, is_now, parse_delay_ms

_FILE_OPTIONS: Final = (
    "dry_run",
    "encoding",
    "columns",
    "import_id",
    "dialect",
    "rest_as_payload",
    "empty_due",
)
_EVENT_OPTIONS: Final = (
    "payload",
    "at_ms",
    "after_ms",
    "expires_at_ms",
    "expires_after_ms",
    "message_id",
    "key",
    "meta",
)


#: The \b marker stops click from rewrapping the paragraph after it.
_HELP: Final = """\
Publish one event, or a file of events, to TOPIC.

Without --at or --after, the event is due immediately. --file reads JSON lines, a JSON array, or CSV
with the field names in a header row:

\b
{"payload": "text", "id": "pay-42", "key": "u7",
 "at": "2030-01-31T08:00:00Z", "meta": {"k": "v"}}

Use "payload_b64" and "key_b64" for binary data. "at", "after", "expires_at" and "expires_after"
take the same values as the options of those names. A file is checked before anything is published;
a pipe is published as it arrives.
"""


def _parse_due(text: str) -> int | str:
    """Parse --at. "now" is left to the node's clock, so that a repeated command is a duplicate."""
    return text if is_now(text) else cli_time(text)


def _parse_encoding(name: str) -> str:
    try:
        "".encode(name)
    except LookupError:
        raise ValueError(f"{quoted(name)} is not a text encoding, such as windows-1252") from None
    return name


def _parse_import_id(text: str) -> str:
    if not re.fullmatch(r"[!-~]{1,100}", text):
        raise ValueError("it must be 1 to 100 ASCII characters without spaces")
    return text


@click.command(cls=Command, help=_HELP)
@click.argument("topic")
@click.argument("payload", required=False)
@click.option(
    "--at",
    "at_ms",
    metavar="TIME",
    callback=parsed_by(_parse_due),
    help="Due time: ISO-8601 with a zone, or epoch ms.",
)
@click.option(
    "--after",
    "after_ms",
    metavar="DURATION",
    callback=parsed_by(parse_delay_ms),
    help="Delay until the event is due, such as 30s, 5m, 2h or 1d.",
)
@click.option(
    "--expires-at",
    "expires_at_ms",
    metavar="TIME",
    callback=parsed_by(cli_time),
    help="Expire the event at this time. Expired events are not delivered.",
)
@click.option(
    "--expires-after",
    "expires_after_ms",
    metavar="DURATION",
    callback=parsed_by(parse_delay_ms),
    help="Expire the event this long after its due time.",
)
@tz_option
@click.option(
    "--id",
    "message_id",
    help="Message id. Republishing an id within the dedup window does not store a second event.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Replace the event that has the same id, instead of reporting a duplicate or conflict.",
)
@click.option(
    "--max-wait",
    metavar="DURATION",
    help="With --replace: the time within which the event or a replacement of it is due.",
)
@click.option(
    "--if-pending",
    type=click.Choice(["keep"]),
    help="Store nothing while the id is pending, and otherwise a new event.",
)
@click.option(
    "--until",
    type=click.Choice(["due", "started"]),
    help="With --replace or --if-pending: whether that applies to an earlier event until it is due,"
    " or until a handler has started it.  [default: due]",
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
    help='Publish the events of this JSON or CSV file; "-" reads stdin.',
)
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip"]),
    default="stop",
    show_default=True,
    help="Whether to stop at a rejected line of --file or skip it.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only check --file and count its events. Needs no node."
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=parsed_by(_parse_encoding),
    help="Encoding of --file, such as windows-1252.  [default: detect UTF-8, UTF-16 or UTF-32]",
)
@click.option(
    "--column",
    "columns",
    metavar="TITLE=FIELD",
    multiple=True,
    callback=parsed_by(parse_header),
    help="Read a column or JSON field as this field, or ignore it if FIELD is empty. Repeatable.",
)
@click.option(
    "--rest-as-payload",
    is_flag=True,
    help="Make a JSON payload of the columns other than id, key, times and headers.",
)
@click.option(
    "--dialect",
    type=click.Choice(["csv", "json", "copy"]),
    help="Say whether --file has the backslash escapes of PostgreSQL's COPY text format, or is"
    " plain CSV or JSON.  [default: plain, but report backslashes that could be COPY's]",
)
@click.option(
    "--empty-due",
    type=click.Choice(["error", "now"]),
    default="error",
    show_default=True,
    help="Whether a null or empty due time in --file is an error or means now.",
)
@click.option(
    "--import-id",
    metavar="NAME",
    callback=parsed_by(_parse_import_id),
    help="Derive missing ids in --file from NAME and the line number, so that a rerun with the same"
    " NAME stores nothing twice.  [default: a new name, printed if the import fails]",
)
@pass_app
def publish(
    app: App,
    /,
    topic: str,
    *,
    source: BufferedIOBase | None,
    on_error: str,
    dry_run: bool,
    encoding: str | None,
    columns: tuple[tuple[str, str], ...],
    rest_as_payload: bool,
    dialect: str | None,
    empty_due: str,
    import_id: str | None,
    acks: AckLevel | None,
    replace: bool,
    max_wait: str | None,
    if_pending: IfPending | None,
    until: Until | None,
    **event_options: Any,
) -> None:
    """Publish one event or a file of events."""
    check_reuse(replace, max_wait, if_pending, until)
    given = {
        "acks": acks,
        "replace": replace,
        "max_wait": max_wait,
        "if_pending": if_pending,
        "until": until,
    }
    how: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if source is None:
        if names := _given(_FILE_OPTIONS):
            raise click.UsageError(f"{names} can be used only with --file.")
        _check_payload(app, event_options["payload"])
        _publish_one(app, topic, **how, **event_options)
        return
    if names := _given(_EVENT_OPTIONS):
        raise click.UsageError(
            f"--file cannot be combined with {names}; set these values in each line of the file."
        )
    options = ReadOptions(
        topic=topic,
        encoding=encoding,
        renames=dict(columns),
        zone=current_zone(),
        dialect=dialect,
        rest_as_payload=rest_as_payload,
        empty_is_now=empty_due == "now",
    )
    file = EventFile(source, options)
    skip = on_error == "skip"
    if dry_run:
        check_file(app, topic, file, skip=skip)
    else:
        publish_file(app, topic, file, skip=skip, import_id=import_id, **how)


def _given(names: Sequence[str]) -> str:
    """List those of the named parameters that are on the command line."""
    context = click.get_current_context()
    typed = click.core.ParameterSource.COMMANDLINE
    given = [name for name in names if context.get_parameter_source(name) is typed]
    return ", ".join(param.opts[0] for param in context.command.params if param.name in given)


def _check_payload(app: App, payload: str | None) -> None:
    """Catch a PAYLOAD that was meant for --file. It could be a real one, so this only warns."""
    if payload is None:
        raise click.UsageError(
            "Nothing to publish: pass a PAYLOAD or --file FILE (--file - reads stdin)."
        )
    if payload == "-":
        app.output.note('warning: the payload is the text "-"; to read stdin, pass --file -')
    elif os.path.isfile(payload):  # noqa: PTH113 - Path.is_file raises for a long name
        app.output.note(
            f"warning: the payload is the text {quoted(payload)}, not the content of that file;"
            " to publish the events in a file, use --file"
        )


def _publish_one(
    app: App,
    topic: str,
    *,
    payload: str,
    at_ms: int | str | None,
    after_ms: int | None,
    expires_at_ms: int | None,
    expires_after_ms: int | None,
    message_id: str | None,
    key: str | None,
    meta: tuple[tuple[str, str], ...],
    **how: Any,
) -> None:
    if "if_pending" in how and message_id is None:
        raise click.UsageError("--if-pending needs the --id of the event to keep.")
    if how["replace"] and message_id is None:
        raise click.UsageError("--replace needs the --id of the event to replace.")
    if at_ms is not None and after_ms is not None:
        raise click.UsageError("--at and --after cannot be combined.")
    if expires_at_ms is not None and expires_after_ms is not None:
        raise click.UsageError("--expires-at and --expires-after cannot be combined.")

    async def send(db: Client) -> tuple[PublishResult, int]:
        now_ms = Seams().now_ms()
        event = new_event(
            os.fsencode(payload),
            message_id=message_id,
            key=None if key is None else os.fsencode(key),
            meta=dict(meta),
            at=exact(at_ms),
            after=_seconds(after_ms),
            expires_at=exact(expires_at_ms),
            expires_after=_seconds(expires_after_ms),
            now_ms=lambda: now_ms,
        )
        [result] = await db.publish_many(topic, [event], **how)
        due_ms = now_ms if event.schedule_ts is None else event.schedule_ts
        if "max_wait" in how:
            due_ms = min(due_ms, now_ms + span_ms("max_wait", how["max_wait"], MAX_DELAY_MS))
        return result, due_ms

    _show(app, *app.run(send), max_wait=how.get("max_wait"))


def _show(app: App, result: PublishResult, due_ms: int, max_wait: str | None) -> None:
    """Print the result of a publish. A duplicate keeps the original's due time, unknown here."""
    if app.json:
        app.output.json(struct_json(result) | {"schedule_ts": None if result.duplicate else due_ms})
        return
    state = f", {result.state}" if result.state else ""
    due = f"due {format_time(due_ms)}{' (now)' if due_ms <= Seams().now_ms() else ''}"
    if max_wait is not None:
        due += f", or {max_wait} after the burst began if that is earlier"
    place = f"partition {result.partition}  offset {result.offset}"
    outcome = f"(duplicate: already stored{state})" if result.duplicate else due
    app.output.text([f"{result.message_id}  {place}  {outcome}"])


def _seconds(ms: int | None) -> float | None:
    return None if ms is None else ms / 1000
