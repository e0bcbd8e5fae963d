"""Finds the place of a job that was sent in a transaction or through the outbox."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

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
    #: The options of its publish.
    options: Mapping[str, Any]
    sent_ms: int
    #: The node remembers under this which job the call has stored or found.
    token: bytes
    #: Tells whether its transaction has stored nothing, because an earlier one had the same id.
    is_repeat: Callable[[], bool] = lambda: False

    @property
    def is_unique(self) -> bool:
        """Whether the id was generated, so that no earlier job has it."""
        return self.options.get("message_id") is None

    def is_overdue(self, now_ms: int) -> bool:
        """Tell whether a job that is not found was rolled back, or has been deleted."""
        return now_ms - self.sent_ms >= ARRIVAL_S * 1000

    async def place(
        self, link: Link, topic: str, message_id: str, key: Key | None
    ) -> tuple[int, int] | None:
        """Return the job's partition and offset, or None if it has not arrived.

        Raises:
            Conflict: it was not stored, because a job with other arguments has the id, or because
                its transaction was a repeat and its id does not name the first one's job.
        """
        if self.is_repeat() and (self.is_unique or self._reuses):
            raise Conflict(
                "the job was not stored, because its transaction repeats an earlier one: to follow"
                " that one's job, send it with a message_id, and use task.job(message_id)"
            )
        is_upgraded = True
        try:
            place = await link.db._locate_job(topic, message_id, key, self.token)  # noqa: SLF001
        except Conflict as error:
            if "feature_level" not in error.details:
                raise
            is_upgraded = False
            place = None
        if place is not None and (self.is_unique or self._reuses):
            return place
        story = await link.db.story(topic, message_id, key=key, place=place)
        if story is None:
            return place
        if place is None and not self._is_unrecorded(story, is_upgraded=is_upgraded):
            return None
        if not (self._reuses or self.signature.is_same_call(self.payload, story.event.payload)):
            raise Conflict(
                f"the job was not stored, because one with other arguments has the id {message_id!r}"
            )
        return story.event.partition, story.event.offset

    @property
    def _reuses(self) -> bool:
        return bool(self.options.get("replace") or self.options.get("if_pending"))

    def _is_unrecorded(self, story: Story, *, is_upgraded: bool) -> bool:
        """Tell whether an id's newest job is this one, stored without its token.

        The nodes and the relays of the previous release do that, and a repeated transaction has
        another token. Where the token may still come, only a job that is certain counts.
        """
        event = story.event
        if not self._reuses:
            is_certain = self.is_unique or self.is_repeat() or story.status == "succeeded"
            return is_certain or not is_upgraded
        if event.meta.get("send") == self.options["meta"]["send"]:
            return True
        if is_upgraded or not self.options.get("if_pending") or event.state == "cancelled":
            return False
        return story.fired_ts is None or story.fired_ts >= self.sent_ms or story.status == "waiting"
