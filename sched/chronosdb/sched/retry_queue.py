"""Failed deliveries that wait for their next attempt."""

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from chronosdb.sched.retry_table import RetryTable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from chronosdb.sched.retry_table import Retry, RetryRows
    from chronosdb.sched.runs import RunSet


class RetryQueue:
    """Failed deliveries that wait for their next attempt.

    A retry is *waiting* until `has_due` finds that its time has come, and is then *due*. It stays
    due even if the clock steps back. Due retries are taken in the order in which their events
    fired. A *withheld* retry cannot become due until `end_withholding` or `release`.
    """

    __slots__ = ("_due", "_waiting", "_withheld", "count", "on_due")

    def __init__(self, retries: Mapping[int, Retry] | None = None) -> None:
        # Invariant: no position is in two of these tables.
        self._withheld = RetryTable()
        self._waiting = RetryTable(retries)
        self._due = RetryTable()
        #: The number of retries.
        self.count = len(self._waiting)
        #: Called with the retries that have just been found to be due.
        self.on_due: Callable[[RetryRows], None] | None = None

    def __len__(self) -> int:
        return self.count

    def __contains__(self, position: int) -> bool:
        return position in self._waiting or position in self._due

    def view(self) -> Mapping[int, Retry]:
        """Return a snapshot of all retries, keyed by the event's sequence number."""
        snapshot = RetryTable(self._waiting)
        snapshot.update(self._due.rows())
        snapshot.update(self._withheld.rows())
        return snapshot

    def following(self, start: int, limit: int) -> RetryRows:
        """Return the first `limit` retries from the event numbered `start` on."""
        merged = RetryTable()
        for table in (self._waiting, self._due, self._withheld):
            if table:
                merged.update(table.following(start, limit))
        return merged.following(start, limit)

    def withhold(self, positions: RunSet, due_by_ms: int) -> RetryRows:
        """Withhold the retries at `positions` that are due by `due_by_ms`; return them."""
        already = self._withheld.rows()
        rows = self._waiting.rows()
        is_chosen = positions.holds(rows["position"].copy()) & (rows["due_ms"] <= due_by_ms)
        self._waiting = RetryTable()
        self._waiting.update(rows.compress(~is_chosen))
        self._withheld.update(chosen := rows.compress(is_chosen))
        return np.concatenate(
            (chosen, already.compress(positions.holds(already["position"].copy())))
        )

    def hold(self, position: int) -> None:
        """Withhold one waiting retry."""
        _move(position, self._waiting, self._withheld)

    def release(self, position: int) -> None:
        """Let one withheld retry become due."""
        _move(position, self._withheld, self._waiting)

    def waiting(self, position: int) -> Retry | None:
        """Return an event's retry unless it is due or withheld."""
        return self._waiting.get(position)

    def end_withholding(self) -> None:
        """Let the withheld retries become due."""
        self._waiting.update(self._withheld.rows())
        self._withheld = RetryTable()

    def reschedule(self, rows: RetryRows) -> None:
        """Replace retries with `rows`, skipping any that no longer waits for the same attempt."""
        is_waiting = [
            (retry := self._waiting.get(position)) is not None and retry.attempt == attempt
            for position, attempt, *_ in rows.tolist()
        ]
        self._waiting.update(rows.compress(is_waiting))

    def bring_forward(self, position: int, due_ms: int) -> None:
        """Make a waiting retry due by `due_ms` at the latest."""
        if (retry := self._waiting.get(position)) is not None and retry.due_ms > due_ms:
            self._waiting.put(position, position + 1, replace(retry, due_ms=due_ms))

    def due(self, position: int) -> Retry | None:
        """Return an event's retry if `has_due` has found it to be due."""
        return self._due.get(position)

    def put(self, position: int, retry: Retry, count: int = 1) -> None:
        """Queue the same retry for `count` consecutive events, which must not be queued yet."""
        assert position not in self
        self._waiting.put(position, position + count, retry)
        self._recount()

    def drop(self, start: int, stop: int) -> None:
        """Remove the retries of the events numbered in `[start, stop)`."""
        self._waiting.drop(start, stop)
        self._due.drop(start, stop)
        self._withheld.drop(start, stop)
        self._recount()

    def _recount(self) -> None:
        self.count = len(self._waiting) + len(self._due) + len(self._withheld)

    def set_back(self, by_ms: int, latest_ms: int) -> RetryRows:
        """Subtract `by_ms` from the due time of retries, and return those that changed.

        Only retries due after `latest_ms` are affected.
        """
        changed = RetryTable()
        for table in (self._waiting, self._due, self._withheld):
            rows = table.rows()
            late = rows.compress(rows["due_ms"] > latest_ms)
            late["due_ms"] -= by_ms
            table.update(late)
            changed.update(late)
        return changed.rows()

    def take(self, limit: int, end: int, now_ms: int) -> list[tuple[int, Retry]]:
        """Remove and return up to `limit` due retries, in the order in which the events fired.

        Only events with a sequence number below `end` are considered.
        """
        taken = self._due.pop_first(limit, end) if limit and self.has_due(end, now_ms) else []
        self.count -= len(taken)
        return taken

    def has_due(self, end: int, now_ms: int) -> bool:
        """Tell whether a retry is due for any event with a sequence number below `end`.

        This first marks the waiting retries whose time has come as due, and passes them to
        `on_due`. From then on `next_due_ms` ignores them.
        """
        due_ms = self._waiting.earliest_ms()
        if due_ms is not None and due_ms <= now_ms:
            self._due.update(rows := self._waiting.pop_due(now_ms))
            if self.on_due is not None:
                self.on_due(rows)
        return self._due.has_below(end)

    def next_due_ms(self) -> int | None:
        """Return the earliest due time among the retries that are still waiting."""
        return self._waiting.earliest_ms()


def _move(position: int, source: RetryTable, target: RetryTable) -> None:
    target.put(position, position + 1, source[position])
    source.drop(position, position + 1)
