"""`chronos consume`: print events as they are delivered, then ack them."""

from typing import Any, Final, TypeAlias

import anyio
import anyio.to_thread
import click

from chronosdb.client import Client, Delivery, DeliveryBatch, Subscription
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.time_options import (
    cli_start,
    tz_option,
)
from chronosdb.client.cli.values import (
    Seconds,
    bytes_fields,
    bytes_text,
    format_time,
    json_meta,
    parsed_by,
)
from chronosdb.common.arguments import MODES
from chronosdb.wire.choices import Mode
from chronosdb.wire.limits import MAX_CREDITS

_CREDITS: Final = 256
_BATCH_EVENTS: Final = 500

Start: TypeAlias = str | int


@click.command(cls=Command)
@click.argument("topic")
@click.option(
    "--group", required=True, help="Consumer group to join; created if it does not exist."
)
@click.option("--count", type=click.IntRange(1, MAX_CREDITS), help="Stop after this many events.")
@click.option("--follow", is_flag=True, help="Keep consuming until interrupted (the default).")
@click.option(
    "--until-idle",
    "idle_s",
    type=Seconds(min=0, min_open=True),
    metavar="SECONDS",
    help="Stop after this many seconds without an event.",
)
@click.option(
    "--mode",
    type=click.Choice(MODES),
    help="ordered: each partition is delivered to one group member at a time. shared: any member"
    " can receive any event. keyed: like shared, but the events of one key come one at a time,"
    " in order. fair: like shared, but keys take turns. HTTP consumers cannot use ordered."
    "  [default: the mode of the group, or ordered if it is new]",
)
@click.option(
    "--start",
    metavar="earliest|latest|TIME",
    default="earliest",
    callback=parsed_by(cli_start),
    help="Starting position if the group is new.  [default: earliest]",
)
@tz_option
@click.option(
    "--ack/--no-ack",
    default=True,
    help="Ack printed events (the default), or leave them for redelivery.",
)
@pass_app
def consume(
    app: App,
    topic: str,
    *,
    group: str,
    count: int | None,
    follow: bool,
    idle_s: float | None,
    mode: Mode | None,
    start: Start,
    ack: bool,
) -> None:
    """Print the events of TOPIC as they fire, one per line.

    Each event is acked after its line is written, so events that could not be written are
    redelivered. With --no-ack, all events are redelivered to the group's next member.
    """
    if follow and idle_s is not None:
        raise click.UsageError("--follow and --until-idle cannot be combined.")
    if not ack and count is None:
        raise click.UsageError(
            "--no-ack needs --count, because a consumer can hold only a limited number"
            " of unacked events."
        )
    # Only acks return credits, so --no-ack must request all of them up front.
    allowed = min(_CREDITS, count or _CREDITS) if ack or count is None else count

    async def read(db: Client) -> None:
        async with db.consume(
            topic, group=group, mode=mode, credits=allowed, start=start
        ) as events:
            try:
                return await _print(app, topic, events, count=count, idle_s=idle_s, ack=ack)
            except OSError as error:
                failure = error
        # Raised inside the block, a closed pipe would count as a crash caused by the events.
        raise failure

    app.run(read)


async def _print(
    app: App,
    topic: str,
    events: Subscription,
    *,
    count: int | None,
    idle_s: float | None,
    ack: bool,
) -> None:
    left = count
    while left is None or left > 0:
        batch = await _next_batch(events, min(_BATCH_EVENTS, left or _BATCH_EVENTS), idle_s)
        if batch is None:
            return
        if app.json:
            lines = [json_line(_as_json(topic, event)) for event in batch]
        else:
            lines = [_as_text(event) for event in batch]
        # Write in a thread, so that the connection stays alive while stdout blocks.
        await anyio.to_thread.run_sync(app.output.text, lines, abandon_on_cancel=True)
        if ack:
            await batch.ack()
        left = None if left is None else left - len(batch)


async def _next_batch(
    events: Subscription, max_events: int, idle_s: float | None
) -> DeliveryBatch | None:
    """Return the next batch, or None after `idle_s` seconds without an event."""
    with anyio.move_on_after(idle_s):
        return await anext(events.batches(max_events), None)
    return None


def _as_json(topic: str, event: Delivery) -> dict[str, Any]:
    return {
        "topic": topic,
        "message_id": event.message_id,
        "partition": event.partition,
        "offset": event.offset,
        "position": event.position,
        "attempt": event.attempt,
        "schedule_ts": event.schedule_ts,
        "expires_ts": event.expires_ts,
        "published_ts": event.published_ts,
        "lateness_ms": event.lateness_ms,
        **bytes_fields("key", event.key),
        "meta": json_meta(event.meta),
        **bytes_fields("payload", event.payload),
    }


def _as_text(event: Delivery) -> str:
    parts = [
        format_time(event.schedule_ts),
        f"+{event.lateness_ms}ms",
        f"{event.partition}/{event.offset}",
        event.message_id,
    ]
    if event.attempt > 1:
        parts.append(f"attempt={event.attempt}")
    if event.key is not None:
        parts.append(f"key={bytes_text(event.key)}")
    parts += [f"{name}={value}" for name, value in json_meta(event.meta).items()]
    return "  ".join((*parts, bytes_text(event.payload)))
