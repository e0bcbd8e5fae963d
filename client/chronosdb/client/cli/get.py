"""`chronos get`: look up an event by its id, or wait for its job's end."""

import math
import os
from typing import Any

import anyio
import click

from chronosdb.client import Client, StoredEvent, Story
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.outcomes import outcome_as_json, outcome_rows
from chronosdb.client.cli.values import Seconds, bytes_fields, bytes_text, format_time, json_meta
from chronosdb.wire.statuses import has_ended


@click.command(cls=Command)
@click.argument("topic")
@click.argument("message_id", metavar="ID")
@click.option("--key", help="The event's key, to search one partition instead of all.")
@click.option("--group", help="Show only this group, and wait only for it.")
@click.option(
    "--wait",
    type=Seconds(min=0, min_open=True),
    is_flag=False,
    flag_value=math.inf,
    metavar="[DURATION]",
    help="Wait until the job has ended, or for at most this long. Without a duration, put it last.",
)
@pass_app
def get(
    app: App, topic: str, message_id: str, *, key: str | None, group: str | None, wait: float | None
) -> None:
    """Show an event, and its status and result in each group.

    With --wait, the exit code is 0 if the job has succeeded, 8 after any other ending, and 9 if the
    time is up.
    """
    raw_key = None if key is None else os.fsencode(key)

    async def look_up(db: Client) -> Story | None:
        if wait is not None:
            with anyio.move_on_after(wait):
                return await db.wait(topic, message_id, key=raw_key, group=group)
        return await db.story(topic, message_id, key=raw_key, group=group)

    story = app.run(look_up)
    if story is None:
        raise Failure(f'topic "{topic}" has no event "{message_id}"', Exit.NOT_FOUND)
    _show(app, topic, story)
    if wait is None:
        return
    if not all(map(has_ended, [story.status, *(one.status for one in story.groups)])):
        raise Failure(f'job "{message_id}" has not ended within {wait:g} s', Exit.NOT_ENDED)
    if story.status != "succeeded":
        raise Failure(f'job "{message_id}" has the status {story.status}', Exit.NOT_SUCCEEDED)


def _show(app: App, topic: str, story: Story) -> None:
    if app.json:
        fired = {
            "position": story.position,
            "fired_ts": story.fired_ts,
            "withdrawn": story.withdrawn,
            "groups": list(map(outcome_as_json, story.groups)),
        }
        app.output.json(event_as_json(topic, story.event) | fired)
        return
    rows = _as_rows(topic, story.event)
    if story.withdrawn:
        rows.append(("withdrawn", "from all groups, including future ones"))
    rows += [row for outcome in story.groups for row in outcome_rows(outcome)]
    app.output.text([f"{name:<13}{value}" for name, value in rows])


def event_as_json(topic: str, event: StoredEvent) -> dict[str, Any]:
    """Convert a stored event to its `--json` form."""
    return {
        "topic": topic,
        "message_id": event.message_id,
        "state": event.state,
        "partition": event.partition,
        "offset": event.offset,
        "schedule_ts": event.schedule_ts,
        "expires_ts": event.expires_ts,
        "published_ts": event.published_ts,
        **bytes_fields("key", event.key),
        "meta": json_meta(event.meta),
        **bytes_fields("payload", event.payload),
    }


def _as_rows(topic: str, event: StoredEvent) -> list[tuple[str, object]]:
    return [
        ("message id", event.message_id),
        ("state", event.state),
        ("topic", f"{topic}  partition {event.partition}  offset {event.offset}"),
        ("due", format_time(event.schedule_ts)),
        *([] if event.expires_ts is None else [("expires", format_time(event.expires_ts))]),
        ("published", format_time(event.published_ts)),
        *([] if event.key is None else [("key", bytes_text(event.key))]),
        *(("meta", f"{name}={value}") for name, value in json_meta(event.meta).items()),
        ("payload", bytes_text(event.payload)),
    ]
