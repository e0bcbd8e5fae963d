"""`chronos replay`: print stored events by offset, or by publish, due, fire or cancel time."""

import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import anyio
import anyio.to_thread
import click

from chronosdb.client import Client, Replay, ReplayedEvent
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.time_options import cli_bound, tz_option
from chronosdb.client.cli.values import (
    bytes_fields,
    bytes_text,
    content_text,
    format_time,
    json_meta,
)
from chronosdb.client.replay.options import ORDERS
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.limits import MAX_CREDITS
from chronosdb.wire.tasks import arguments_of, task_in

_BATCH_EVENTS: Final = 500


@click.command(cls=Command)
@click.argument("topic")
@click.option(
    "--by",
    type=click.Choice(ORDERS),
    default="offset",
    help="Field to order by; --start and --end refer to it too.  [default: offset]",
)
@click.option("--start", metavar="TIME|OFFSET", help="Start at this time or offset (inclusive).")
@click.option("--end", metavar="TIME|OFFSET", help="Stop at this time or offset (exclusive).")
@tz_option
@click.option("--partition", type=click.IntRange(min=0), help="Replay only this partition.")
@click.option("--key", help="Only events published with this key.")
@click.option("--follow", is_flag=True, help="Keep printing new events until interrupted.")
@click.option(
    "--from-followers",
    is_flag=True,
    help="Read from in-sync replicas where possible, to take load off the partition leaders.",
)
@click.option(
    "--speed",
    type=click.FloatRange(min=0, min_open=True),
    metavar="N",
    help="Reproduce the original timing between events, N times faster.",
)
@click.option(
    "--limit", type=click.IntRange(1, MAX_CREDITS), help="Print at most this many events."
)
@pass_app
def replay(
    app: App,
    topic: str,
    *,
    by: str,
    start: str | None,
    end: str | None,
    partition: int | None,
    key: str | None,
    follow: bool,
    from_followers: bool,
    speed: float | None,
    limit: int | None,
) -> None:
    """Print the stored events of TOPIC, one per line.

    Each event is printed once. Consumer groups are not affected.
    """
    first = _bound(by, "--start", start)
    stop = _bound(by, "--end", end)

    async def body(db: Client) -> None:
        begin = partial(
            db.replay,
            topic,
            by=by,
            start=first,
            end=stop,
            partition=partition,
            key=None if key is None else os.fsencode(key),
            follow=follow,
            from_followers=from_followers,
            speed=speed,
        )
        await _print(app, topic, by, begin, limit, follow=follow)

    app.run(body)


async def _print(
    app: App,
    topic: str,
    by: str,
    begin: Callable[..., Replay],
    limit: int | None,
    *,
    follow: bool,
) -> None:
    left = limit
    events = begin()
    last: ReplayedEvent | None = None
    while left is None or left > 0:
        try:
            first = await anext(events, None)
        except ChronosError as error:
            if not follow or not error.retryable:
                raise
            # The outage outlasted the request timeout. With --follow, resume and keep waiting.
            events = begin(token=None if last is None else last.token)
            continue
        if first is None:
            return
        batch = [first]
        capacity = min(_BATCH_EVENTS, left or _BATCH_EVENTS) - 1
        if capacity:
            batch += events.take(capacity)
        last = batch[-1]
        # An import would publish a retried dead letter as a second event, for every group.
        if not (batch := [event for event in batch if not event.is_retry]):
            continue
        if app.json:
            lines = [json_line(_as_json(topic, event)) for event in batch]
        else:
            lines = [_as_text(by, event) for event in batch]
        # Write in a thread, so that the connection stays alive while stdout blocks.
        await anyio.to_thread.run_sync(app.output.text, lines, abandon_on_cancel=True)
        left = None if left is None else left - len(batch)


def _bound(by: str, option: str, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        return int(text) if by == "offset" else cli_bound(text)
    except ValueError as error:
        why = "must be an integer with --by offset" if by == "offset" else str(error)
        raise click.BadParameter(why, param_hint=f"'{option}'") from None


def _as_json(topic: str, event: ReplayedEvent) -> dict[str, Any]:
    moved = event.latest_schedule_ts != event.schedule_ts
    return {
        "topic": topic,
        "message_id": event.message_id,
        "state": event.state,
        "partition": event.partition,
        "offset": event.offset,
        "position": event.position,
        "schedule_ts": event.latest_schedule_ts,
        **({"original_schedule_ts": event.schedule_ts} if moved else {}),
        "expires_ts": event.expires_ts,
        "published_ts": event.published_ts,
        "fired_ts": event.fired_ts,
        **({} if event.cancelled_ts is None else {"cancelled_ts": event.cancelled_ts}),
        **bytes_fields("key", event.key),
        "meta": json_meta(event.meta),
        **bytes_fields("payload", event.payload),
    }


def _as_text(by: str, event: ReplayedEvent) -> str:
    times = {
        "scheduled": event.schedule_ts,
        "fired": event.fired_ts,
        "cancelled": event.cancelled_ts,
    }
    time_ms = times.get(by)
    parts = [
        format_time(event.published_ts if time_ms is None else time_ms),
        f"{event.partition}/{event.offset}",
        event.message_id,
    ]
    if event.key is not None:
        parts.append(f"key={bytes_text(event.key)}")
    parts += [f"{name}={value}" for name, value in json_meta(event.meta).items()]
    is_call = task_in(event.meta) is not None and arguments_of(event.payload) is not None
    content = content_text(event.meta, event.payload) if is_call else bytes_text(event.payload)
    return "  ".join((*parts, content))
