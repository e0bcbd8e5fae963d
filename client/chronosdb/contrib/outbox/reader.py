"""Finds a relay's next rows without reading again what it has passed.

A search from the table's start would walk all parked and held rows, and all deleted ones that
PostgreSQL keeps for an open transaction. So searches begin above a *floor*: an id up to which no row
waits. A row can appear below the floor in three ways, and each lowers the floor again:

- Its transaction commits late. The floor only passes ids whose possible writers are known, and each
  search is followed by a check that none of those has ended. So the order of rows holds.
- `chronos outbox retry` frees the parked rows. Each search also checks the last few of those.
- Somebody edits the table. A *sweep*, which searches from the start, finds such a row. Sweeps take
  about a hundredth of the time, so in a small table each poll is one. Until then, no batch is
  stamped that would overtake a freed row with one of its message ids. Nor is one while a row waits
  just below the floor, where ids that were restarted must pass before they can overtake.

The floors are only in memory, so that relays of any version can share a table.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from chronosdb.contrib.outbox.parked import ParkedIndex
from chronosdb.contrib.outbox.runtime import now_s
from chronosdb.contrib.outbox.table import Earlier, Row, Table

#: The full topics, whose rows a search leaves out.
HeldTopics: TypeAlias = frozenset[str]

_NONE_HELD: Final[HeldTopics] = frozenset()
#: A floor rises by at least this many ids, because that takes a few statements.
_STRIDE: Final = 500
_SURVEY_S: Final = 2.0
_SWEEP_S: Final = 30.0
#: While one batch follows another, a sweep waits this much longer.
_BUSY_S: Final = 1.0
_FLOORS_MAX: Final = 64


class _Choice(NamedTuple):
    """What a relay has learned while it chose the rows of a batch."""

    rows: int
    held: HeldTopics
    #: It holds only once the turn has committed, and has so deleted the batch before.
    floor: int
    #: The parked rows that may share a message id with the batch.
    parked: list[int]


class Reader:
    """One relay's place in its table. It outlasts a connection."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget everything about the table."""
        #: A floor holds for each search that leaves out at least the topics of its key.
        self._floors: dict[HeldTopics, int] = {}
        #: Has every parked row that a floor has passed.
        self._parked = ParkedIndex()
        #: Up to this id, only the `_writers` can still commit rows.
        self._surveyed_id = 0
        #: By the id of an open SQL transaction: an id below those of all its rows.
        self._writers: dict[int, int] = {}
        #: The id that the last successful search has found.
        self._seen_id = 0
        #: The batch that this relay has stamped in its last turn.
        self._batch: str | None = None
        self._choice: _Choice | None = None
        self._next_survey_s = self._next_sweep_s = now_s()

    def has_work(self, table: Table, held: HeldTopics) -> bool:
        """Return whether a row that is not held is waiting or stamped, and raise the floor to it."""
        self._survey(table)
        if self._batch and now_s() < self._next_sweep_s + _BUSY_S:
            return True
        self._notice_retry(table)
        first = self._search(table, held)
        while self._notice_commits(table):
            first = self._search(table, held)
        if first is not None and first <= self._floor(held):
            self.reset()
            return self.has_work(table, held)
        self._seen_id = first or self._seen_id
        floor = self._surveyed_id if first is None else min(first - 1, self._surveyed_id)
        if floor >= self._floor(held) + _STRIDE:
            self._raise_floor(table, held, floor)
        return first is not None

    def oldest_seconds(self, table: Table) -> float:
        """Return the age of the first row that is not parked, or 0."""
        return table.oldest_seconds(self._floor(_NONE_HELD))

    def stamped(self, table: Table, held: HeldTopics) -> list[Row]:
        """Return the stamped batch. Call this first in each turn."""
        self._notice_retry(table)
        self._notice_commits(table)
        if self._batch and (rows := table.rows_of(self._batch)):
            return rows
        self._batch = self._choice = None
        rows = table.stamped(self._floor(held))
        if held and not rows:  # Another relay may be trying a held topic.
            return table.stamped(self._floor(_NONE_HELD))
        return rows

    def stamp(self, table: Table, name: str, limit: int, held: HeldTopics) -> None:
        """Stamp the next batch, unless a floor must be lowered first. No other may be stamped."""
        self._batch = self._choice = None
        approve = partial(self._approve, table, held)
        self._batch = table.stamp(name, limit, held, self._floor(held), approve)

    def stamp_committed(self) -> None:
        """Raise the floor to the batch, now that the turn which called `stamp` has committed."""
        if (choice := self._choice) and choice.floor > self._floor(choice.held):
            self._set_floor(choice.held, choice.floor)

    def _approve(self, table: Table, held: HeldTopics, chosen: dict[int, str]) -> bool:
        """Tell whether no other row must precede some, given as their message ids by id."""
        if self._notice_commits(table):
            return False
        ids = list(chosen)
        floor = self._floor(held)
        waiting = {}
        for row_id, message_id, error in table.passed_over(ids, held, floor, floor - _STRIDE):
            if error is None:
                waiting[row_id] = message_id
            else:
                self._parked.add(row_id, message_id)
        first = min([ids[0], *waiting])
        if first <= floor:
            if not self._notice_commits(table):
                self.reset()
            return False
        candidates = self._parked.candidates(chosen.values())
        parked = [one for one in candidates if one < ids[-1] and one not in chosen]
        if freed := [one.id for one in table.freed_among(parked) if one.topic not in held]:
            self._lower_floors(freed[0] - 1)
            return False
        if waiting and not set(waiting.values()).isdisjoint(chosen.values()):
            return False
        self._seen_id = ids[0]
        self._choice = _Choice(len(ids), held, min(first - 1, self._surveyed_id), parked)
        return True

    def parked_like(self, table: Table, rows: Sequence[Row], held: HeldTopics) -> list[Earlier]:
        """Return the parked rows that may precede a row of a batch and share its message id."""
        if self._choice and self._choice.rows == len(rows):
            # A row that was freed after the stamp can no longer go first, so it counts as parked.
            return table.unstamped_among(self._choice.parked)
        self._index_parked(table, held - {row.topic for row in rows}, rows[-1].id)
        return table.parked_among(self._parked.candidates(row.message_id for row in rows))

    def _floor(self, held: HeldTopics) -> int:
        return max((floor for key, floor in self._floors.items() if key <= held), default=0)

    def _raise_floor(self, table: Table, held: HeldTopics, floor: int) -> None:
        self._index_parked(table, held, floor)
        first = table.first_waiting(self._floor(held), held)
        if first is not None and first <= floor:  # It may have been retried before it was indexed.
            return
        self._set_floor(held, floor)

    def _set_floor(self, held: HeldTopics, floor: int) -> None:
        self._floors.pop(held, None)
        self._floors[held] = floor
        if len(self._floors) > _FLOORS_MAX:
            del self._floors[next(one for one in self._floors if one)]

    def _lower_floors(self, row_id: int) -> bool:
        """Lower the floors to an id, and return whether any was above it."""
        above = [key for key, floor in self._floors.items() if floor > row_id]
        self._floors |= dict.fromkeys(above, row_id)
        return bool(above)

    def _search(self, table: Table, held: HeldTopics) -> int | None:
        """Return the id of the first row to send. If a sweep is due, ignore the floor."""
        if (began_s := now_s()) < self._next_sweep_s:
            return table.first_waiting(self._floor(held), held)
        first = table.first_waiting(0, held)
        took_s = now_s() - began_s
        self._next_sweep_s = began_s + max(min(100 * took_s, _SWEEP_S), 10 * took_s)
        return first

    def _survey(self, table: Table) -> None:
        """Now and then, learn which ids are taken, and then which transactions may have them."""
        if now_s() < self._next_survey_s and self._seen_id < self._surveyed_id + _STRIDE:
            return
        if (last_id := table.last_id()) is None:
            last_id = table.highest_id(max(self._seen_id, self._surveyed_id))
        if last_id < self._surveyed_id:  # The table was replaced, as by a restore.
            self.reset()
        self._next_survey_s = now_s() + _SURVEY_S
        if last_id >= self._surveyed_id + _STRIDE and (writers := table.writers()) is not None:
            self._writers = dict.fromkeys(writers, self._surveyed_id) | self._writers
            self._surveyed_id = last_id

    def _notice_commits(self, table: Table) -> bool:
        """Lower the floors for the writers that have ended, and return whether one has changed."""
        ended = table.ended(self._writers) if self._writers else []
        return bool(ended) and self._lower_floors(min(map(self._writers.pop, ended)))

    def _notice_retry(self, table: Table) -> None:
        """Go back to the first parked row, if one of the latest waits again or all have gone."""
        if self._parked.lowest_id is not None:
            is_parked = table.are_parked(self._parked.latest)
            if not (is_parked and all(is_parked)):
                self._lower_floors(self._parked.lowest_id - 1)
                self._parked = ParkedIndex()

    def _index_parked(self, table: Table, held: HeldTopics, last_id: int) -> None:
        for row_id, message_id in table.parked_between(self._floor(held), last_id):
            self._parked.add(row_id, message_id)
