"""The proposal behind a publish with `replace` or `if_pending`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count

from typing_extensions import override

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.relay_records import Entry
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan, Reads, enqueue
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome, PublishProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.reuse import KEEP, Reuse
from chronosdb.wire.single import SingleEvent


class ReplaceProposal(PublishProposal):
    """A request to store events and, in the same record, cancel pending ones with their ids.

    With KEEP, the pending events stay instead, and those with their ids are duplicates.
    Message ids cannot tell a retry from a further replacement, so each request has a unique token.
    """

    def __init__(
        self,
        batch: EventBatch | SingleEvent,
        outcome: PublishOutcome,
        acks: Acks,
        token: bytes,
        *,
        reuse: Reuse,
        elsewhere: Sequence[Entry] = (),
    ) -> None:
        super().__init__(batch, outcome, acks)
        self._token = token
        self._reuse = reuse
        #: Cancels of the events that a Kafka producer placed in other partitions.
        self._elsewhere = elsewhere
        self._reads: Reads = {}

    @override
    def decide(self, staging: Staging) -> Draft | None:
        if (first_offset := staging.receipt(self._token)) is not None:
            self._placement = self._placed(first_offset, self._kept_before(staging))
            return None
        verbs = bytes([Verb.KEEP if self._reuse == KEEP else Verb.REPLACE]) * self._batch.count
        plan = EffectPlan(
            staging, Effects(verbs, self._batch), self._reads, self._reuse.max_wait_ms
        )
        plan.check()
        self._placement = self._placed(staging.next_offset, plan.kept)
        if len(plan.kept) == self._batch.count:
            return None
        relayed = enqueue(staging, self._elsewhere)
        staging.has_effects |= bool(relayed)
        receipt = staging.add_receipt(self._token, staging.next_offset)
        kept = [staging.add_receipt(self._row_token(i), offset) for i, offset in plan.kept.items()]
        return records.atomic([*plan.stage(), *relayed, *kept, receipt])

    def _placed(self, first_offset: int, kept: Mapping[int, int]) -> Placement:
        """Return the result, given the first new offset and the kept events' offsets by index."""
        if not kept:
            return Placement(first_offset)
        new = count(first_offset)
        rows = range(self._batch.count)
        offsets = [kept[i] if i in kept else next(new) for i in rows]
        duplicates = [i in kept for i in rows]
        return Placement(offsets[0], offsets, duplicates, [EventState.PENDING] * len(kept))

    def _kept_before(self, staging: Staging) -> dict[int, int]:
        """Return the offsets of the events that the first attempt has kept, by index."""
        rows = range(self._batch.count if self._reuse == KEEP else 0)
        found = ((i, staging.receipt(self._row_token(i))) for i in rows)
        return {i: offset for i, offset in found if offset is not None}

    def _row_token(self, i: int) -> bytes:
        return self._token + i.to_bytes(4, "big")
