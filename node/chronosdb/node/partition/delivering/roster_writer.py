"""Writes a group's ROSTER records; see `grace.py`. Changes that come together share a record."""

from collections.abc import Callable, Collection
from functools import partial
from itertools import islice
from typing import Final

from chronosdb.node.partition.stored.records import Handover, RosterChange
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.views.roster import Roster, pack_entries
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.wire.errors import ChronosError, NotLeader, Overloaded

#: The most entries, and the most runs of a handover, in one record.
RECORD_ROWS: Final = 4096
_RETRY_MS: Final = 100


class RosterWriter:
    """Keeps one group's roster in the log. `on_logged` is called when `logged` has grown."""

    def __init__(
        self,
        name: str,
        saved: GroupState,
        *,
        generation: int,
        committer: Committer,
        agenda: Agenda,
        on_logged: Callable[[], None],
    ) -> None:
        self._name = name
        self._saved = saved
        self._generation = generation
        self._committer = committer
        self._agenda = agenda
        self._on_logged = on_logged
        roster = saved.roster or Roster()
        #: The entries that the log has, or may have once all changes are written.
        self.entries = roster.entries.copy()
        #: The entries whose members may be sent events, because any next leader waits for them.
        self.logged: set[int] = set() if roster.handover else roster.entries.copy()
        #: The handover that the next leader would find.
        self.handover = roster.handover
        #: The changes that wait, and those being written. True adds an entry, and False removes it.
        self._queued: dict[int, bool] = {}
        self._writing: dict[int, bool] = {}
        self._is_closed = False

    def add(self, entry: int) -> None:
        """Have an entry written, unless it is logged or about to be."""
        if entry not in self.logged and not self._queued.get(entry, self._writing.get(entry)):
            self.entries.add(entry)
            self.handover = None
            self._queued[entry] = True
            self._agenda.soon(self._write)

    def remove(self, entry: int) -> None:
        """Have an entry removed. The record follows all acks that were received so far."""
        if entry in self.entries:
            self.entries.remove(entry)
            self.logged.discard(entry)
            self._queued[entry] = False
            self._agenda.soon(self._write)

    def hand_over(self, holders: Collection[int], handover: Handover, outcome: Outcome) -> None:
        """Log a handover, which replaces the whole roster with `holders`.

        No entry counts as `logged` afterwards. Each must be added again before its member gets
        another event, which tells the next leader that the handover is out of date.
        """
        self.entries = set(holders)
        self.handover = handover
        self.logged.clear()
        self._queued = {}
        self._writing = {}
        self._submit(pack_entries(holders), b"", handover, outcome)

    def close(self) -> None:
        """Write nothing more."""
        self._is_closed = True
        self._agenda.cancel(self._write)

    def _write(self) -> None:
        """Submit the queued changes as one record, unless a record is still being written."""
        if self._writing or self._is_closed or not self._queued:
            return
        chosen = list(islice(self._queued, RECORD_ROWS))
        batch = self._writing = {entry: self._queued.pop(entry) for entry in chosen}
        added = pack_entries(entry for entry in batch if batch[entry])
        removed = pack_entries(entry for entry in batch if not batch[entry])
        self._submit(added, removed, None, partial(self._written, batch))

    def _submit(
        self, added: bytes, removed: bytes, handover: Handover | None, outcome: Outcome
    ) -> None:
        change = RosterChange(self._name, added, removed, handover, self._generation)
        try:
            self._committer.submit(proposals.roster(self._saved, change, outcome))
        except (Overloaded, NotLeader) as error:
            outcome(error)

    def _written(self, batch: dict[int, bool], error: ChronosError | None) -> None:
        """Mark a committed record's new entries as logged, or retry a failed record later."""
        if batch is not self._writing or self._is_closed:  # A handover may have replaced it.
            return
        self._writing = {}
        if error is not None:
            self._queued = batch | self._queued
            self._agenda.after(_RETRY_MS, self._write)
            return
        self.logged.update(entry for entry in batch if batch[entry] and entry not in self._queued)
        self._on_logged()
        self._write()
