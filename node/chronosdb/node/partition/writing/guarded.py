"""The proposal behind a publish with a `guard`."""

from collections.abc import Mapping
from typing import override

from chronosdb.common.reuse import REPLACE
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.proposals import PublishOutcome, PublishProposal
from chronosdb.node.partition.writing.replace import ReplaceProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import Conflict
from chronosdb.wire.meta import decode_meta


class GuardedProposal(ReplaceProposal):
    """Stores one event, and replaces a pending one with its id only if that has some headers.

    If the pending event lacks those headers or has another key, the request fails with Conflict. A
    new id costs no more than in a plain publish, because the event's content identifies a retry.
    """

    def __init__(
        self,
        batch: EventBatch,
        outcome: PublishOutcome,
        acks: Acks,
        request_id: bytes,
        headers: Mapping[str, object] | None,
    ) -> None:
        super().__init__(batch, outcome, acks, request_id, reuse=REPLACE)
        self._headers = headers
        #: The events that were read from disk, by offset.
        self._earlier: dict[int, tuple[EventBatch, int]] = {}

    @override
    def decide(self, staging: Staging) -> Draft | None:
        [offset] = staging.find(self._batch.ids()) or [None]
        if offset is None:
            return PublishProposal.decide(self, staging)
        if staging.stored_result(self._request_id) is None and staging.state.may_show(offset):
            stored, row = self._stored(staging, offset)
            if self._batch.same_content(0, stored, row):
                return PublishProposal.decide(self, staging)
            is_pending = staging.event_state(offset) is EventState.PENDING
            if is_pending and not self._may_replace(stored, row):
                raise guard_failed(staging.limits.topic, self._batch.message_id(0))
        return super().decide(staging)

    def _may_replace(self, stored: EventBatch, row: int) -> bool:
        if self._headers is None or stored.key(row) != self._batch.key(0):
            return False
        return self._headers.items() <= decode_meta(stored.meta(row)).items()

    def _stored(self, staging: Staging, offset: int) -> tuple[EventBatch, int]:
        """Return the batch and the row of an event. Raises ReadNeeded if it must be read first."""
        if (stored := staging.in_memory(offset)) is not None:
            return stored.batch, offset - stored.start

        def keep(_i: int, at: int, page: Page, row: int) -> None:
            self._earlier[at] = page.batch, row

        staging.read_first([] if offset in self._earlier else [(0, offset)], keep)
        return self._earlier[offset]


def guard_failed(topic: str, message_id: bytes) -> Conflict:
    """Return the error for a pending event that a guard does not allow."""
    name = message_id.decode(errors="replace")
    return Conflict(
        f"nothing was stored, because the guard does not allow the pending event {name!r} of"
        f" topic {topic!r}"
    )
