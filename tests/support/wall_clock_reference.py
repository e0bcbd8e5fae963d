"""A brute-force reference for cron occurrences, independent of `chronosdb.sched`.

Every UTC minute is converted to local time and matched against the cron fields. Local minutes that
never occur are the daylight saving gaps.
"""

import datetime as dt
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from zoneinfo import ZoneInfo

MINUTE = dt.timedelta(minutes=1)


@dataclass(frozen=True)
class Times:
    """The fields of a cron expression. `None` means `*`, and Sunday is weekday 0."""

    minutes: frozenset[int]
    hours: frozenset[int] | None = None
    days: frozenset[int] | None = None
    weekdays: frozenset[int] | None = None

    @property
    def cron(self) -> str:
        fields = (self.minutes, self.hours, self.days, None, self.weekdays)
        return " ".join("*" if f is None else ",".join(map(str, sorted(f))) for f in fields)

    def match(self, wall: dt.datetime) -> bool:
        day = self.days is None or wall.day in self.days
        weekday = self.weekdays is None or (wall.weekday() + 1) % 7 in self.weekdays
        both = self.days is not None and self.weekdays is not None
        return (
            wall.minute in self.minutes
            and (self.hours is None or wall.hour in self.hours)
            and ((day or weekday) if both else (day and weekday))
        )


class WallClock:
    """A zone's local time for each UTC minute in [start, stop)."""

    def __init__(self, zone: ZoneInfo, start: dt.datetime, stop: dt.datetime) -> None:
        self.shown: defaultdict[dt.datetime, list[int]] = defaultdict(list)
        instant = start
        while instant < stop:
            wall = instant.astimezone(zone).replace(tzinfo=None, fold=0)
            self.shown[wall].append(round(instant.timestamp() * 1000))
            instant += MINUTE
        self.gaps = self._gaps()

    def occurrences(self, times: Times, gap: str, fold: str) -> list[int]:
        """Return the matching instants in epoch ms, sorted and without duplicates."""
        found: set[int] = set()
        for wall, instants in self.shown.items():
            if times.match(wall):
                chosen = {"first": instants[:1], "last": instants[-1:], "both": instants}[fold]
                found.update(chosen)
        if gap == "shift":
            found.update(instant for wall, instant in self.gaps.items() if times.match(wall))
        return sorted(found)

    def _gaps(self) -> dict[dt.datetime, int]:
        """Map each skipped local minute to its instant when shifted by the gap's length."""
        missing: dict[dt.datetime, int] = {}
        walls = sorted(self.shown)
        for before, after in pairwise(walls):
            length = after - before - MINUTE
            for n in range(length // MINUTE):
                wall = before + (n + 1) * MINUTE
                missing[wall] = self.shown[wall + length][0]
        return missing
