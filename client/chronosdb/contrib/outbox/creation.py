"""Rows that have the relay create their topic, for writers that cannot reach a node themselves."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from chronosdb.client import AuthError, Conflict, Event, InvalidArgument, NotFound
from chronosdb.client.sync import SyncClient

_HEADER: Final = "chronosdb.outbox.create"


def creation_header(group: str, retention_ms: int) -> dict[str, str]:
    """Return the header that asks for a topic with a shared group. The relay removes it."""
    return {_HEADER: f"{group} {retention_ms}"}


def asks_for_group(event: Event, group: str) -> bool:
    """Tell whether an event has the header, for this group."""
    return str(event.meta.get(_HEADER)).startswith(f"{group} ")


def create_topic(db: SyncClient, topic: str, event: Event) -> bool:
    """Create a topic if its event asks for that, and tell whether it does."""
    if (text := event.meta.get(_HEADER)) is None:
        return False
    group, _, retention = str(text).partition(" ")
    if not retention.isdecimal():
        raise InvalidArgument(f"the row is malformed: its header {_HEADER} is {text!r:.80}")
    # An operator may have created it with other settings, and kept that right to themselves.
    with suppress(Conflict, AuthError):
        db.create_topic(topic, retention_ms=int(retention), dedup_window_ms=int(retention))
    with suppress(AuthError, NotFound):  # Without a group, retention would not wait for a worker.
        db.create_group(topic, group)
    return True


def without_header(event: Event) -> Event:
    """Return an event as it is published."""
    if _HEADER not in event.meta:
        return event
    return changed(event, meta={name: one for name, one in event.meta.items() if name != _HEADER})


def changed(event: Event, **changes: Any) -> Event:
    """Return a copy of an event with other values for some fields."""
    return Event(**{name: getattr(event, name) for name in event.__struct_fields__} | changes)
