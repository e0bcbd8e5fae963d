"""Recurrence rules: a cron expression in a time zone, or a fixed interval.

An *occurrence* is an instant that matches the rule, in milliseconds since the epoch. Occurrences
depend only on the rule and the time zone data.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, takewhile
from typing import Final, get_args

from chronosdb.sched.cron import CronPattern
from chronosdb.sched.errors import RecurrenceError
from chronosdb.sched.local_time import Fold, Gap, instants
from chronosdb.sched.zones import zone

EVERY_MIN_MS: Final = 1_000
EVERY_MAX_MS: Final = 100 * 366 * 86_400_000
JITTER_MAX_MS: Final = 3_600_000
#: The first day of the year 9999: calendars end soon after.
TIME_MAX_MS: Final = 253_370_764_800_000


@dataclass(frozen=True, slots=True)
class Recurrence:
    """A rule with exactly one of `cron` and `every_ms`, active in [`start_ms`, `end_ms`).

    An interval occurs at `start_ms`, `start_ms + every_ms`, …, regardless of daylight saving. `tz`,
    `gap` and `fold` apply only to cron expressions.

    Raises:
        RecurrenceError: an argument is invalid.
    """

    start_ms: int
    cron: str | None = None
    every_ms: int | None = None
    tz: str = "UTC"
    gap: Gap = "skip"
    fold: Fold = "first"
    end_ms: int | None = None
    jitter_ms: int = 0

    def __post_init__(self) -> None:
        if (self.cron is None) == (self.every_ms is None):
            raise RecurrenceError("a schedule needs a cron expression or an interval, and not both")
        if self.cron is not None:
            CronPattern(self.cron)
        zone(self.tz)
        _check_word("gap", self.gap, get_args(Gap))
        _check_word("fold", self.fold, get_args(Fold))
        _check_number("start", self.start_ms, 0, TIME_MAX_MS)
        _check_number("end", self.end_ms, self.start_ms, TIME_MAX_MS)
        _check_number("every", self.every_ms, EVERY_MIN_MS, EVERY_MAX_MS)
        _check_number("jitter", self.jitter_ms, 0, JITTER_MAX_MS)

    def after(self, after_ms: int) -> Iterator[int]:
        """Iterate over the distinct occurrences after `after_ms`, in order; possibly forever."""
        return (found for found in self.search(after_ms) if found is not None)

    def search(self, after_ms: int) -> Iterator[int | None]:
        """Iterate like `after`, and also yield None between the short steps of the search."""
        end_ms = TIME_MAX_MS if self.end_ms is None else self.end_ms
        from_ms = max(after_ms, self.start_ms - 1)
        if from_ms >= end_ms:
            return iter(())
        found = self._by_interval(from_ms) if self.cron is None else self._by_cron(from_ms)
        return takewhile(lambda occurrence: occurrence is None or occurrence < end_ms, found)

    def due_ms(self, name: str, occurrence: int) -> int:
        """Return the due time of a schedule's occurrence, delayed by its deterministic jitter."""
        if not self.jitter_ms:
            return occurrence
        seed = hashlib.blake2b(f"{name}/{occurrence}".encode(), digest_size=8).digest()
        return occurrence + int.from_bytes(seed, "little") % (self.jitter_ms + 1)

    def _by_interval(self, after_ms: int) -> Iterator[int]:
        assert self.every_ms is not None
        passed = (after_ms - self.start_ms) // self.every_ms + 1
        return count(self.start_ms + passed * self.every_ms, self.every_ms)

    def _by_cron(self, after_ms: int) -> Iterator[int | None]:
        assert self.cron is not None
        matches = CronPattern(self.cron).matches
        return instants(matches, after_ms, zone(self.tz), self.gap, self.fold)


def _check_word(name: str, value: str, known: tuple[str, ...]) -> None:
    if value not in known:
        raise RecurrenceError(f"{name} is {value[:64]!r}: it must be one of {', '.join(known)}")


def _check_number(name: str, value: int | None, least: int, most: int) -> None:
    if value is not None and not least <= value <= most:
        raise RecurrenceError(f"{name} is {value} ms: it must be from {least} to {most}")
