"""Looks up old events by id, also those for which no checkpoint has stored an entry yet."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import trio

from chronosdb.node.partition.views.event_state import EventState, event_state
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.runtime.disk.loop_reads import CURRENT, ReadNeeded

_InThread: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]

#: More ids than this are looked up by a thread, `_STEP_IDS` at a time.
_FEW_IDS: Final = 16
_STEP_IDS: Final = 256


class SearchNeeded(ReadNeeded):
    """The read may go through a backlog of events, so no commit may wait for it."""


class OldSearch:
    """A leader's access to `views/old_events.py`."""

    def __init__(self, state: PartitionState) -> None:
        self._state = state
        self._reading = trio.Lock()
        #: The last `forgotten_lsn` that was read, and its position.
        self._lsn = self._position = 0

    def find(self, ids: Sequence[bytes], in_thread: _InThread) -> list[list[int]]:
        """Return the offsets of each id's old events, the latest first. Raises ReadNeeded."""
        state = self._state
        reads = CURRENT.reads
        is_incomplete = False
        if ids and state.old.may_precede(state.forgotten_lsn):
            unread, is_incomplete = state.old.unread(self._position)
            # The window moves on, so a request that has read once must not begin again.
            if (unread or self._lsn != state.forgotten_lsn) and not (reads and self in reads):
                raise SearchNeeded(partial(self._read, in_thread, reads))
        if len(ids) <= _FEW_IDS or reads is None or not state.old.has_entries:
            entries = state.old.look_up(ids)()
        elif not (entries := reads.setdefault((self, "entries"), {})).keys() >= set(ids):
            raise SearchNeeded(partial(self._look_up, ids, in_thread, entries))
        found = []
        for message_id in ids:
            offsets = [one.offset for one in state.old.unfinished(entries[message_id])]
            # No id is deleted from the dedup index while entries are missing.
            last = state.dedup.last(message_id) if is_incomplete else None
            if last is not None and event_state(state.timers, last) is EventState.FIRED:
                offsets = list(dict.fromkeys([last, *offsets]))
            found.append([at for at in offsets if state.may_show(at)])
        return found

    async def _look_up(
        self, ids: Sequence[bytes], in_thread: _InThread, entries: dict[bytes, set[bytes]]
    ) -> None:
        for at in range(0, len(ids), _STEP_IDS):
            entries |= await in_thread(self._state.old.look_up(ids[at : at + _STEP_IDS]))

    async def _read(self, in_thread: _InThread, reads: dict[Any, Any] | None) -> None:
        old = self._state.old
        async with self._reading:
            if self._lsn != (lsn := self._state.forgotten_lsn):
                self._position = await in_thread(partial(old.position_at, lsn))
                self._lsn = lsn
            positions, _ = old.unread(self._position)
            steps = old.read(positions)
            while positions and (step := await in_thread(partial(next, steps, None))):
                old.remember(*step)
        if reads is not None:
            reads[self] = True
