"""The header that asks the relay to create a row's topic, for writers that reach no node."""

import re
from contextlib import suppress
from typing import Any, Final

from chronosdb.client import AuthError, Conflict, Event, InvalidArgument, NotFound
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.queue_layout import Layout

_HEADER: Final = "chronosdb.outbox.create"
#: A stored row may lack the layout, which then is the default one.
_VALUE: Final = re.compile(r"(\S*) (\d{1,19})(?: ([01]) (\d{1,4}))?")
_DJANGO_BAND: Final = re.compile(r"\.(high|low)$")


def creation_header(group: str, retention_ms: int, layout: Layout) -> dict[str, str]:
    """Return the header that asks for a topic with a group. The relay removes it."""
    return {_HEADER: f"{group} {retention_ms} {layout.fair:d} {layout.partitions}"}


def asks_for_group(event: Event, group: str) -> bool:
    """Tell whether an event has the creation header, and it names `group`."""
    return str(event.meta.get(_HEADER)).startswith(f"{group} ")


def create_topic(db: SyncClient, topic: str, event: Event) -> bool:
    """If `event` has the creation header, create its topic and group, and return True."""
    if (text := event.meta.get(_HEADER)) is None:
        return False
    if (parts := _VALUE.fullmatch(str(text))) is None:
        raise InvalidArgument(f"the row is malformed: its header {_HEADER} is {text!r:.80}")
    group, retention, fair, partitions = parts.groups()
    layout = Layout(fair == "1", int(partitions or 1))
    # An operator may have created the topic with other settings, and this user may not be allowed
    # to create topics.
    with suppress(Conflict, AuthError):
        db.create_topic(
            topic, layout.partitions, retention_ms=int(retention), dedup_window_ms=int(retention)
        )
    with suppress(AuthError, NotFound):  # Without a group, retention would not wait for a worker.
        if group == "django":
            layout = layout.like_queue(db, topic, _DJANGO_BAND.sub("", topic), group)
        layout.create_group(db, topic, group)
    return True


def without_header(event: Event) -> Event:
    """Return an event without the creation header, which is not published."""
    if _HEADER not in event.meta:
        return event
    return changed(event, meta={name: one for name, one in event.meta.items() if name != _HEADER})


def changed(event: Event, **changes: Any) -> Event:
    """Return a copy of an event with other values for some fields."""
    return Event(**{name: getattr(event, name) for name in event.__struct_fields__} | changes)
