"""The proposal that erases events."""

from __future__ import annotations

from collections.abc import Callable, Sequence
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
    """Erases events, and cancels those that are pending. See `Erasure` for the arguments."""

    sheddable = False
    exclusive = True
    acks = Acks.QUORUM

    def __init__(
        self,
        offsets: Sequence[int],
        failures: Sequence[int],
        copies: bytes,
        outcome: Callable[[Counts | ChronosError], None],
    ) -> None:
        self._offsets = offsets
        self._failures = failures
        self._copies = copies
        self._outcome = outcome
        self._counts = Counts(0, 0)
        self.nbytes = _OVERHEAD + 16 * len(offsets) + 9 * len(failures)

    def decide(self, staging: Staging) -> Draft | None:
        new = [offset for offset in self._offsets if staging.state.may_show(offset)]
        pending = [offset for offset in new if staging.event_state(offset) is EventState.PENDING]
        self._counts = Counts(len(new), len(pending))
        if not (new or self._copies):
            return None
        erasure = records.Erasure(np.array(new, "<i8").tobytes(), [*self._failures], self._copies)
        draft = records.erase(erasure, staging.now_ms, staging.epoch)
        if not pending:
            return draft
        staging.cancel(pending)
        cancel = records.cancel(np.array(pending, np.int64), staging.now_ms, staging.epoch)
        return records.atomic([cancel, draft])

    def committed(self) -> None:
        self._outcome(self._counts)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)
