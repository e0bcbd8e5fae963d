"""`chronos get`: look up an event by its id."""

from __future__ import annotations

import os
from typing import Any

import click

from chronosdb.client import Client, Conflict, StoredEvent, Story
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.outcomes import outcome_as_json, outcome_rows
from chronosdb.client.cli.values import bytes_fields, bytes_text, format_time, json_meta


@click.command(cls=Command)
@click.argument("topic")
@click.argument("message_id", metavar="ID")
@click.option("--key", help="The event's key, to search one partition instead of all.")
@pass_app
def get(app: App, topic: str, message_id: str, key: str | None) -> None:
    """Show an event, and what became of it in each group."""
    raw_key = None if key is None else os.fsencode(key)

    async def look_up(db: Client) -> Story | None:
        try:
            return await db.story(topic, message_id, key=raw_key)
        except Conflict as error:  # The node runs an earlier version.
            app.output.note(f"outcomes are not shown: {error.message}")
            event = await db.get(topic, message_id, key=raw_key)
            return None if event is None else Story(event, None, None, False, [])

    story = app.run(look_up)
    if story is None:
        raise Failure(f'topic "{topic}" has no event "{message_id}"', Exit.NOT_FOUND)
    if app.json:
        fired = {
            "position": story.position,
            "fired_ts": story.fired_ts,
            "withdrawn": story.withdrawn,
        }
        groups = list(map(outcome_as_json, story.groups))
        app.output.json(event_as_json(topic, story.event) | fired | {"groups": groups})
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
