"""The proposal that stores cancelled events again."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import ChronosError

_OVERHEAD: Final = 256


class RestoreProposal:
    """Publishes copies of cancelled events, unless one was erased or its id was used since.

    `outcome` gets the number of copies, including those of an earlier request with the same token.
    """

    sheddable = True
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        batch: EventBatch,
        originals: Mapping[int, int],
        token: bytes,
        outcome: Callable[[int | ChronosError], None],
    ) -> None:
        """Prepare to copy some rows of `batch`. `originals` maps them to their offsets."""
        self._batch = batch
        self._originals = originals
        self._token = token
        self._outcome = outcome
        self._count = 0
        self.nbytes = len(batch.blob) + _OVERHEAD

    def decide(self, staging: Staging) -> Draft | None:
        earlier, ids = staging.receipt(self._token), self._batch.ids()
        holders = staging.find(ids) or [None] * len(ids)
        rows = [
            row
            for row, offset in self._originals.items()
            if holders[row] == offset and staging.state.may_show(offset)
        ]
        self._count = len(rows) + (earlier or 0)
        if not rows:
            return None
        batch, start = self._batch.select(rows), staging.next_offset
        offsets = {ids[row]: offset for offset, row in enumerate(rows, start)}
        staging.add(Stored(batch, start, staging.now_ms), offsets)
        draft = records.publish(batch, staging.now_ms, staging.epoch)
        if earlier is not None:
            return draft
        return records.atomic([draft, staging.add_receipt(self._token, len(rows))])

    def committed(self) -> None:
        self._outcome(self._count)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)
