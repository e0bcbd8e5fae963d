"""Finds the place of a job that was sent in a transaction or through the outbox."""

from dataclasses import dataclass
from typing import Final

from chronosdb.client import Conflict, Story
from chronosdb.tasks.links import Link
from chronosdb.tasks.signature import Signature
from chronosdb.wire.event import Key

#: How long such a job may take to reach its topic.
ARRIVAL_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class Arrival:
    """What tells one call of `send_in` from other jobs with its id."""

    signature: Signature
    payload: bytes
    sent_ms: int
    #: The header "send" of a job that reuses its id, and whether an earlier one may stand in for it.
    token: str | None
    keeps: bool
    #: Whether the id was generated, so that no earlier job has it.
    is_unique: bool

    async def place(
        self, link: Link, topic: str, message_id: str, key: Key | None
    ) -> tuple[int, int] | None:
        """Return the job's partition and offset, or None if it has not arrived.

        Raises:
            Conflict: it was not stored, because a job with other arguments has the id.
        """
        story = await link.db.story(topic, message_id, key=key)
        if story is None or not self._is_own(story):
            return None
        return story.event.partition, story.event.offset

    def is_overdue(self, now_ms: int) -> bool:
        """Tell whether a job that is not found was rolled back, or has been deleted."""
        return now_ms - self.sent_ms >= ARRIVAL_S * 1000

    def _is_own(self, story: Story) -> bool:
        event = story.event
        if self.token is None:
            if not self.signature.is_same_call(self.payload, event.payload):
                raise Conflict(
                    "the job was not stored, because one with other arguments has the id"
                    f" {event.message_id!r}"
                )
            return True
        if event.meta.get("send") == self.token:
            return True
        if not self.keeps or event.state == "cancelled":
            return False
        return story.fired_ts is None or story.fired_ts >= self.sent_ms or story.status == "waiting"
