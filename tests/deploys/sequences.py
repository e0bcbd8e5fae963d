"""Seeded sequences of deploys: what each release declares, and which releases run when.

For a campaign: `CHRONOSDB_TEST_DEPLOYS=2000 pytest tests/deploys`.
"""

import datetime as dt
import os
from random import Random
from typing import NamedTuple

from tests.support.soak import soak_after

ZONES = ("UTC", "Europe/Berlin", "America/New_York")
NAMES = ("cleanup", "report", "sync")
QUEUES = ("default", "urgent")
#: A crontab's minute and hour, or an interval in seconds.
TIMINGS = (("*/20", "*"), ("10", "*"), ("30", "1,2"), ("0", "*/2"), ("50", "3"), 1800, 4200)
#: The changes of the clocks in Berlin and in New York.
CLOCK_CHANGES = ("2090-03-26T01:00Z", "2090-10-29T01:00Z", "2090-03-12T07:00Z", "2090-11-05T06:00Z")


class Entry(NamedTuple):
    task: str
    timing: tuple[str, str] | int
    argument: int
    queue: str
    #: For beat, a schedule with a class or a clock of its own. Otherwise, `overlap="skip"`.
    is_special: bool

    @property
    def options(self) -> dict[str, object]:
        """The timing, as arguments of `Schedules.put`."""
        overlap = "skip" if self.is_special else "allow"
        if isinstance(self.timing, int):
            return {"every": self.timing, "overlap": overlap}
        return {"cron": "{} {} * * *".format(*self.timing), "overlap": overlap}


class Release(NamedTuple):
    number: int
    zone: str
    entries: dict[str, Entry]


class Phase(NamedTuple):
    """A time during which the same releases run: none, one, or two side by side."""

    start: dt.datetime
    end: dt.datetime
    #: In the order in which they start. One that ran in the phase before goes on.
    releases: list[Release]


def seeds(quick: int) -> list[object]:
    """Return the seeds of a test, of which `make test` runs the first `quick`."""
    return soak_after(quick, range(int(os.environ.get("CHRONOSDB_TEST_DEPLOYS", 3 * quick))))


def deploys(rng: Random, start: dt.datetime | None = None) -> list[Phase]:
    """Return some hours of deploys. No phase begins within minutes of a crontab's time."""
    if start is None:
        change = dt.datetime.fromisoformat(rng.choice(CLOCK_CHANGES))
        start = change - dt.timedelta(minutes=rng.randrange(5, 200, 10))
    history = [Release(0, rng.choice(ZONES), {name: _entry(rng) for name in NAMES[:2]})]
    current = history[0]
    steps = [[current]]
    for _ in range(4):
        if rng.random() < 0.3:
            following = rng.choice(history)  # A rollback, or only a restart.
        else:
            history.append(following := _changed(rng, current, len(history)))
        if following == current:
            steps.append([])
        else:
            rolling = [[current, following]]
            straggler = [[following], [following, current]]
            steps += rng.choice([[], [[]], rolling, straggler])
        steps.append([following])
        current = following
    phases = []
    for releases in steps:
        end = start + dt.timedelta(minutes=rng.choice([20, 30, 50] if releases else [10, 40, 130]))
        phases.append(Phase(start, end, releases))
        start = end
    return phases


def _entry(rng: Random) -> Entry:
    task = rng.choice(["echo", "double"])
    return Entry(
        task, rng.choice(TIMINGS), rng.randrange(9), rng.choice(QUEUES), rng.random() < 0.3
    )


def _changed(rng: Random, release: Release, number: int) -> Release:
    entries = dict(release.entries)
    for name in rng.sample(NAMES, rng.randint(1, 2)):
        if name not in entries:
            entries[name] = _entry(rng)
        elif rng.random() < 0.3:
            del entries[name]
        else:
            field = rng.choice(["task", "timing", "timing", "argument", "queue", "queue"])
            entries[name] = entries[name]._replace(**{field: getattr(_entry(rng), field)})
    return Release(number, rng.choice(ZONES) if rng.random() < 0.2 else release.zone, entries)
