"""The write request behind `publish(..., replace=True)`."""

from __future__ import annotations

from collections.abc import Sequence

from typing_extensions import override

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.relay_records import Entry
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.effects import EffectPlan, Reads, enqueue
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
        self,
        batch: EventBatch | SingleEvent,
        outcome: PublishOutcome,
        acks: Acks,
        token: bytes,
        elsewhere: Sequence[Entry] = (),
    ) -> None:
        super().__init__(batch, outcome, acks)
        self._token = token
        #: Cancels of the events that a Kafka producer placed in other partitions.
        self._elsewhere = elsewhere
        self._reads: Reads = {}

    @override
    def decide(self, staging: Staging) -> Draft | None:
        if (first_offset := staging.receipt(self._token)) is not None:
            self._placement = Placement(first_offset)
            return None
        verbs = bytes([Verb.REPLACE]) * self._batch.count
        plan = EffectPlan(staging, Effects(verbs, self._batch), self._reads)
        plan.check()
        relayed = enqueue(staging, self._elsewhere)
        staging.has_effects |= bool(relayed)
        self._placement = Placement(staging.next_offset)
        receipt = staging.add_receipt(self._token, staging.next_offset)
        return records.atomic([*plan.stage(), *relayed, receipt])
