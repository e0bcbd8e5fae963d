"""Result types of publish and lookup requests."""

from dataclasses import dataclass
from typing import Any

import msgspec

from chronosdb.common.bulk import RestoreResult as RestoreResult  # noqa: PLC0414
from chronosdb.common.json_payload import decode_json
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.choices import EventState, JobStatus
from chronosdb.wire.event import MetaValue
from chronosdb.wire.meta import decode_meta
from chronosdb.wire.routing import Outcome
from chronosdb.wire.statuses import STATUSES
from chronosdb.wire.text import text_id


# One is created per event, so use a cheap msgspec struct without GC tracking.
class PublishResult(msgspec.Struct, frozen=True, eq=False, gc=False):
    """The result of a publish: the event's message id, partition and offset.

    If `duplicate` is true, the event was already stored and `offset` is that of the original.
    """

    message_id: str
    partition: int
    offset: int
    duplicate: bool
    #: For a duplicate, the state of the original: "pending", "fired" or "cancelled".
    state: EventState | None = None

    def __eq__(self, other: object) -> bool:
        """Compare all fields but `state`, which changes over time."""
        return isinstance(other, PublishResult) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    @property
    def _identity(self) -> tuple[str, int, int, bool]:
        return self.message_id, self.partition, self.offset, self.duplicate


@dataclass(frozen=True, slots=True)
class ChangeResult:
    """The result of `Client.cancel` or `Client.reschedule`.

    An event that has already fired is reported in `outcome`, not as an error.
    """

    message_id: str
    outcome: Outcome


class EraseResult(msgspec.Struct, frozen=True):
    """The numbers of events and dead letters erased. `pending` counts the events still pending."""

    events: int
    pending: int
    dead_letters: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvent:
    """A stored event. `state` is "pending", "fired" or "cancelled"."""

    state: EventState
    message_id: str
    payload: bytes
    #: Malformed headers appear as raw bytes under "undecodable".
    meta: dict[str, MetaValue]
    key: bytes | None
    #: The due time in epoch ms.
    schedule_ts: int
    #: The expiry time in epoch ms, or None if the event never expires.
    expires_ts: int | None = None
    #: The time at which the leader stored the event, in epoch ms.
    published_ts: int
    partition: int
    offset: int

    def json(self) -> Any:
        """Decode the payload as JSON; raise ValueError if it is not JSON."""
        return decode_json(self.payload, self.message_id)


@dataclass(frozen=True, slots=True)
class Story:
    """An event, and what became of it in each consumer group."""

    event: StoredEvent
    #: The event's index in its partition's delivery order, and when it fired, in epoch ms. Both are
    #: None until it fires, and once compaction has passed over it.
    position: int | None
    fired_ts: int | None
    #: Whether it was withdrawn from all groups, including those that are created later.
    withdrawn: bool
    #: Sorted by group name. Empty unless the event has a `position`.
    groups: list[m.GroupOutcome]

    @property
    def status(self) -> JobStatus:
        """The job's status in the group that needs attention most; see `GroupOutcome.status`.

        An event that has not fired is "waiting" or "cancelled".
        """
        if self.withdrawn or self.event.state == "cancelled":
            return "cancelled"
        if not self.groups:
            is_deleted = self.event.state == "fired" and self.position is None
            return "unknown" if is_deleted else "waiting"
        found = {outcome.status for outcome in self.groups}
        known = (status for status in STATUSES if status in found)
        return next(known, self.groups[0].status or "unknown")

    def of(self, group: str) -> m.GroupOutcome | None:
        """Return the outcome in one group, or None if the story has none."""
        return next((outcome for outcome in self.groups if outcome.group == group), None)


@dataclass(frozen=True, slots=True)
class GroupEvent:
    """An event in a listing of a group's jobs. `outcome` has only its last failure."""

    event: StoredEvent
    position: int
    outcome: m.GroupOutcome


def page_events(
    state: EventState, partition: int, page: m.PendingPage | m.GroupEventsPage
) -> list[StoredEvent]:
    """Decode the events of a listing's page. Raises ProtocolError if it is malformed."""
    if not page.batch:
        return []
    batch = EventBatch(page.batch)
    offsets = checked_column("offsets", page.offsets, batch.count)
    published = checked_column("published", page.published, batch.count)
    return [
        StoredEvent(
            state=state,
            message_id=text_id(batch.message_id(i)),
            payload=batch.payload(i),
            meta=decode_meta(batch.meta(i)),
            key=batch.key(i),
            schedule_ts=batch.due[i],
            expires_ts=batch.expires(i),
            published_ts=published[i],
            partition=partition,
            offset=offsets[i],
        )
        for i in range(batch.count)
    ]


def story_of(partition: int, reply: m.StoryReply) -> Story | None:
    """Decode a story, or return None if the node has found no event."""
    if not reply.event.state:
        return None
    event = stored_event(partition, reply.event)
    return Story(event, reply.position, reply.fired_ms, reply.withdrawn, reply.groups)


def stored_event(partition: int, reply: m.GetReply) -> StoredEvent:
    """Decode the event in a node's response to a lookup by message id.

    Raises:
        ProtocolError: the reply does not hold one whole event.
    """
    assert reply.state
    batch = EventBatch(reply.batch)
    return StoredEvent(
        state=reply.state,
        message_id=text_id(batch.message_id(0)),
        payload=batch.payload(0),
        meta=decode_meta(batch.meta(0)),
        key=batch.key(0),
        schedule_ts=batch.due[0],
        expires_ts=batch.expires(0),
        published_ts=reply.published_ms,
        partition=partition,
        offset=reply.offset,
    )
