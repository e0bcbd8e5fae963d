"""The proposal behind a publish with `replace` or `if_pending`, and behind a job's with an id."""

from collections.abc import Mapping, Sequence
from itertools import count
from typing import override

from chronosdb.common.reuse import Reuse
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.relay_records import Entry
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan, Reads, enqueue
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome, PublishProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.single import SingleEvent


class ReplaceProposal(PublishProposal):
    """A request to store events and, in the same record, cancel pending ones with their ids.

    With KEEP, the pending events stay instead, and those with their ids are duplicates.
    Message ids cannot tell a retry from a further replacement, so each request has a unique id.
    """

    def __init__(
        self,
        batch: EventBatch | SingleEvent,
        outcome: PublishOutcome,
        acks: Acks,
        request_id: bytes,
        *,
        reuse: Reuse,
        elsewhere: Sequence[Entry] = (),
        fired: FiredEvents | None = None,
    ) -> None:
        super().__init__(batch, outcome, acks)
        self._request_id = request_id
        self._reuse = reuse
        #: Cancels of the events that a Kafka producer placed in other partitions.
        self._elsewhere = elsewhere
        self._fired = fired or FiredEvents()
        self._reads: Reads = {}

    @override
    def decide(self, staging: Staging) -> Draft | None:
        if (first_offset := staging.stored_result(self._request_id)) is not None:
            self._fired.is_repeat = True
            self._placement = self._placed(staging, first_offset, self._kept_before(staging))
            return None
        effects = Effects(bytes([self._reuse.verb]) * self._batch.count, self._batch)
        plan = EffectPlan(staging, effects, self._reads, self._reuse.terms, self._fired)
        plan.check()
        first_offset = staging.next_offset
        if len(plan.kept) == self._batch.count:
            self._placement = self._placed(staging, first_offset, plan.kept)
            return None
        relayed = enqueue(staging, self._elsewhere)
        staging.has_effects |= bool(relayed)
        stored = staging.store_result(self._request_id, first_offset)
        kept = [
            staging.store_result(self._row_request_id(i), offset) for i, offset in plan.kept.items()
        ]
        parts = plan.stage()
        self._placement = self._placed(staging, first_offset, plan.kept)
        return records.atomic([*parts, *relayed, *kept, stored])

    def _placed(self, staging: Staging, first_offset: int, kept: Mapping[int, int]) -> Placement:
        """Return the result, given the first new offset and the kept events' offsets by index."""
        if not kept:
            return Placement(first_offset)
        new = count(first_offset)
        rows = range(self._batch.count)
        offsets = [kept[i] if i in kept else next(new) for i in rows]
        duplicates = [i in kept for i in rows]
        states = [EventState.PENDING] * len(kept)
        if self._reuse.called_ms or self._reuse.is_job:
            states = list(map(staging.event_state, kept.values()))
        return Placement(offsets[0], offsets, duplicates, states)

    def _kept_before(self, staging: Staging) -> dict[int, int]:
        """Return the offsets of the events that the first attempt has kept, by index."""
        rows = range(0 if self._reuse.verb == Verb.REPLACE else self._batch.count)
        found = ((i, staging.stored_result(self._row_request_id(i))) for i in rows)
        return {i: offset for i, offset in found if offset is not None}

    def _row_request_id(self, i: int) -> bytes:
        return self._request_id + i.to_bytes(4, "big")
