"""The options `fair` and `partitions`, with which Celery and Django create the topics of a queue."""

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, Self

from chronosdb.client import AuthError, Conflict, InvalidArgument, NotFound
from chronosdb.client.sync import SyncClient

log: Final = logging.getLogger("chronosdb.queues")

OPTIONS: Final = ("fair", "partitions")
_PARTITIONS_MAX: Final = 1024


class Layout(NamedTuple):
    """How a queue's topics are created. Existing ones stay as they are."""

    fair: bool = False
    partitions: int = 1

    def like_queue(self, db: SyncClient, topic: str, queue_topic: str, group: str) -> Layout:
        """Return the layout for `topic`, which holds one band of priorities of a queue.

        A band without a group yet becomes fair if the queue's main topic is, so that the queue's
        limits per key apply to it too.
        """
        if self.fair or queue_topic == topic:
            return self
        is_fair = _mode(db, queue_topic, group) == "fair" and _mode(db, topic, group) is None
        return self._replace(fair=is_fair)

    def create_group(self, db: SyncClient, topic: str, group: str) -> Literal["fair"] | None:
        """Create a group unless it exists.

        Return "fair" if the layout asks for that mode and the group has it, and otherwise None.
        """
        if self.fair:
            try:
                db.create_group(topic, group, mode="fair")
            except Conflict as error:
                log.warning("the option 'fair' has no effect on topic %r: %s", topic, error.message)
            else:
                return "fair"
        db.create_group(topic, group)
        return None


@dataclass(frozen=True, slots=True)
class Layouts:
    """The layout of every queue."""

    #: Each option's name, its queue or None for all queues, and its value.
    _given: tuple[tuple[str, str | None, Any], ...] = ()

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Self:
        """Parse `fair` and `partitions`, or raise InvalidArgument.

        Each is one value for all queues, or a dict from a queue's name to its value.
        """
        given = []
        for name in OPTIONS:
            option = options.get(name, {})
            for queue, value in option.items() if isinstance(option, Mapping) else [(None, option)]:
                _check(name, value)
                given.append((name, queue, value))
        return cls(tuple(given))

    @property
    def queues(self) -> set[str]:
        """The queues that an option names."""
        return {queue for _, queue, _ in self._given if queue is not None}

    def of(self, queue: str) -> Layout:
        """Return a queue's layout."""
        return Layout(**{name: value for name, own, value in self._given if own in {None, queue}})


def _mode(db: SyncClient, topic: str, group: str) -> str | None:
    """Return a group's mode, or None if it does not exist or may not be seen."""
    with suppress(NotFound, AuthError):
        return next((one.mode for one in db.groups(topic) if one.name == group), None)
    return None


def _check(name: str, value: object) -> None:
    if name == "fair" and not isinstance(value, bool):
        raise InvalidArgument(
            f"fair must be True, False or a dict of those by queue, not {value!r:.40}"
        )
    if name == "partitions" and not (type(value) is int and 1 <= value <= _PARTITIONS_MAX):
        raise InvalidArgument(
            f"partitions must be 1 to {_PARTITIONS_MAX} or a dict of those by queue, not {value!r:.40}"
        )
