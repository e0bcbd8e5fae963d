"""The write request behind `publish(..., replace=True)`."""

from __future__ import annotations

from typing_extensions import override

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome, PublishProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.single import SingleEvent


class ReplaceProposal(PublishProposal):
    """A request to store events and, in the same record, cancel pending ones with their ids.

    Message ids cannot tell a retry from a further replacement, so each request has a unique token.
    """

    def __init__(
        self, batch: EventBatch | SingleEvent, outcome: PublishOutcome, acks: Acks, token: bytes
    ) -> None:
        super().__init__(batch, outcome, acks)
        self._token = token

    @override
    def decide(self, staging: Staging) -> Draft | None:
        if (first_offset := staging.receipt(self._token)) is not None:
            self._placement = Placement(first_offset)
            return None
        verbs = bytes([Verb.REPLACE]) * self._batch.count
        plan = EffectPlan(staging, Effects(verbs, self._batch), {})
        plan.check()
        self._placement = Placement(staging.next_offset)
        receipt = staging.add_receipt(self._token, staging.next_offset)
        return records.atomic([*plan.stage(), receipt])
