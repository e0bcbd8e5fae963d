"""The proposal that stores cancelled events again."""

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.partition.writing import links
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.cancel_results import LookUp
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import ChronosError

_OVERHEAD: Final = 256


class RestoreProposal:
    """Publishes copies of cancelled events, unless one was erased or its id was used since.

    `outcome` gets the number of copies, including those of an earlier request with the same request id.
    """

    sheddable = True
    exclusive = False
    acks = Acks.QUORUM

    def __init__(
        self,
        batch: EventBatch,
        originals: Mapping[int, int],
        request_id: bytes,
        outcome: Callable[[int | ChronosError], None],
        *,
        latest: EventBatch,
        barred: Callable[[LookUp], set[int]],
    ) -> None:
        """Prepare to copy some rows of `batch`. `originals` maps each row to its old offset.

        `barred` is called when the proposal is decided, and returns the rows to leave out. `latest`
        is the batch with its latest due times. A copy is published as its original was and then
        moved, so that a repeat of the original publish is still a duplicate.
        """
        self._latest = latest
        self._barred = barred
        self._batch = batch
        self._originals = originals
        self._request_id = request_id
        self._outcome = outcome
        self._count = 0
        self.nbytes = len(batch.blob) + 16 * len(originals) + _OVERHEAD

    def decide(self, staging: Staging) -> Draft | None:
        earlier = staging.stored_result(self._request_id)
        ids = self._batch.ids()
        holders = staging.find(ids) or [None] * len(ids)
        barred = self._barred(staging.stored_results)
        rows = [
            row
            for row, offset in self._originals.items()
            if holders[row] == offset and staging.state.may_show(offset) and row not in barred
        ]
        self._count = len(rows) + (earlier or 0)
        if not rows:
            return None
        is_whole = len(rows) == len(ids)
        batch = self._batch if is_whole else self._batch.select(rows)
        start = staging.next_offset
        offsets = {ids[row]: offset for offset, row in enumerate(rows, start)}
        originals = {offset: self._originals[row] for offset, row in enumerate(rows, start)}
        targets = links.of_successors(staging, originals)
        latest = self._latest if is_whole else self._latest.select(rows)
        staging.add(Stored(batch, start, staging.now_ms), offsets, moved=latest)
        parts = [records.publish(batch, staging.now_ms, staging.epoch)]
        parts += _stage_moves(staging, batch, latest, start)
        parts += links.note_all(staging, targets)
        if earlier is None:
            parts.append(staging.store_result(self._request_id, len(rows)))
        return records.atomic(parts) if len(parts) > 1 else parts[0]

    def committed(self) -> None:
        self._outcome(self._count)

    def refused(self, error: ChronosError) -> None:
        self._outcome(error)


def _stage_moves(
    staging: Staging, batch: EventBatch, latest: EventBatch, start: int
) -> list[Draft]:
    """Reschedule the copies whose originals were rescheduled, and return the MOVE record."""
    due_ms = np.frombuffer(latest.due, np.int64)
    rows = np.flatnonzero(due_ms != np.frombuffer(batch.due, np.int64))
    for row in rows.tolist():
        staging.move(start + row, latest.due[row])
        if latest.due[row] <= staging.now_ms:  # It fires with this write group.
            staging.withdrawn[start + row] = EventState.FIRED
    moved = Due(due_ms[rows], rows + start)
    return [records.move(moved, staging.now_ms, staging.epoch)] if moved.size else []
