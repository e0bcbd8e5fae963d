"""The proposal that erases events."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire.errors import ChronosError

_OVERHEAD: Final = 192


class Counts(NamedTuple):
    """How many events were erased, and how many of those were pending."""

    events: int
    pending: int


class EraseProposal:
    """Erases events, and cancels those that are pending.

    Events that were erased before are not counted, but every replica looks for their bytes again.
    """

    sheddable = False
    exclusive = True
    acks = Acks.QUORUM

    def __init__(
        self, erasure: records.Erasure, outcome: Callable[[Counts | ChronosError], None]
    ) -> None:
        self._erasure = erasure
        self._outcome = outcome
        self._counts = Counts(0, 0)
        self.nbytes = _OVERHEAD + 2 * len(erasure.offsets) + 9 * len(erasure.failures)

    def decide(self, staging: Staging) -> Draft | None:
        offsets = np.frombuffer(self._erasure.offsets, "<i8").tolist()
        new = [offset for offset in offsets if staging.state.may_show(offset)]
        pending = [offset for offset in new if staging.event_state(offset) is EventState.PENDING]
        self._counts = Counts(len(new), len(pending))
        draft = records.erase(self._erasure, staging.now_ms, staging.epoch)
        if not pending:
            return draft
        staging.cancel(pending)
        cancel = records.cancel(np.array(pending, np.int64), staging.now_ms, staging.epoch)
        return records.atomic([cancel, draft])

    def committed(self) -> None:
        self._outcome(self._counts)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)
