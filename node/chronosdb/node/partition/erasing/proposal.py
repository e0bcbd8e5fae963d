"""The proposal that erases events."""

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import ChronosError

_OVERHEAD: Final = 256
_COUNT_BITS: Final = 32


class Counts(NamedTuple):
    """How many events were erased, and how many of those were pending."""

    events: int
    pending: int

    @classmethod
    def of_result(cls, result: int | None) -> Counts:
        """Decode the stored result of a request id, which is None if it has erased nothing."""
        return cls(*divmod(result or 0, 1 << _COUNT_BITS))

    def to_result(self) -> int:
        """Encode the counts as one number."""
        return (self.events << _COUNT_BITS) + self.pending


class EraseProposal:
    """Erases events, and cancels those that are pending.

    Events that were erased before are not counted, but every replica looks for their bytes again.
    With a request id, the counts include those of all earlier proposals that had it.
    """

    sheddable = False
    exclusive = True
    acks = Acks.QUORUM

    def __init__(
        self,
        erasure: records.Erasure,
        outcome: Callable[[Counts | ChronosError], None],
        request_id: bytes = b"",
    ) -> None:
        self._erasure = erasure
        self._outcome = outcome
        self._request_id = request_id
        self._counts = Counts(0, 0)
        self.nbytes = _OVERHEAD + 2 * len(erasure.offsets) + 9 * len(erasure.failures)

    def decide(self, staging: Staging) -> Draft | None:
        offsets = np.frombuffer(self._erasure.offsets, "<i8").tolist()
        new = [offset for offset in offsets if staging.state.may_show(offset)]
        pending = [offset for offset in new if staging.event_state(offset) is EventState.PENDING]
        before = Counts.of_result(
            staging.stored_result(self._request_id) if self._request_id else None
        )
        self._counts = Counts(before.events + len(new), before.pending + len(pending))
        drafts = [records.erase(self._erasure, staging.now_ms, staging.epoch)]
        if pending:
            staging.cancel(pending)
            cancel = records.cancel(np.array(pending, np.int64), staging.now_ms, staging.epoch)
            drafts.insert(0, cancel)
        if self._request_id and new:
            drafts.append(staging.store_result(self._request_id, self._counts.to_result()))
        return records.atomic(drafts) if len(drafts) > 1 else drafts[0]

    def committed(self) -> None:
        self._outcome(self._counts)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)
