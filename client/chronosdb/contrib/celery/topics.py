"""The creation of topics on first use. A topic that exists keeps its settings."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from chronosdb.client import Conflict, NotFound
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.names import GROUP

#: A queue's finished tasks can be looked up for a day. Unfinished ones are kept however old they are.
RETENTION_MS: Final = 24 * 3_600_000


def has_topic(db: SyncClient, topic: str) -> bool:
    """Tell whether a topic exists."""
    try:
        db.topic(topic)
    except NotFound:
        return False
    return True


def ensure_topic(db: SyncClient, topic: str, settings: Mapping[str, Any]) -> None:
    """Create a topic unless it exists. Only creating it needs the `administer` grant."""
    if not has_topic(db, topic):
        with suppress(Conflict):  # Somebody else was faster.
            db.create_topic(topic, **settings)


def group_mode(db: SyncClient, topic: str) -> str | None:
    """Return the mode of the workers' group, or None if the topic lacks it."""
    return next((group.mode for group in db.groups(topic) if group.name == GROUP), None)


def or_create[T](use: Callable[[], T], create: Callable[[], object]) -> T:
    """Call `use`. If its topic is missing, call `create` and then `use` again."""
    with suppress(NotFound):
        return use()
    create()
    return use()
