"""What a user of recurring schedules can observe, written from the manual; see `model.py`."""

from collections import Counter
from dataclasses import dataclass
from hashlib import blake2b

#: Every schedule starts here, so that its occurrences lie at half past.
START = 0.5
_HOUR_MS = 3_600_000
#: The calls of one hour take less than this part of it.
_CALLS = 0.2


@dataclass
class Schedule:
    payload: str
    every: int
    catch_up: str
    #: In hours.
    jitter: int = 0
    paused: bool = False


@dataclass
class Delayed:
    """A run whose occurrence has passed, and which its jitter still delays."""

    name: str
    payload: str
    due: float


class ScheduleModel:
    """Each change returns whether the schedule was found."""

    def __init__(self, start_ms):
        self._start_ms = start_ms
        self.now = 0
        self.schedules = {}
        #: The events that have fired, by payload and due time.
        self.runs = Counter()
        self._delayed = []
        #: The names and half hours whose runs depend on timing, or on an edit that the node may forget.
        self.unsure = set()

    def put(self, name, **fields):
        """Create or replace a schedule. That does not undo a pause."""
        was_paused = name in self.schedules and self.schedules[name].paused
        old = self.schedules.get(name)
        self.schedules[name] = new = Schedule(**fields, paused=was_paused)
        if new != old:
            self.unsure |= {(name, _half(run.due)) for run in self._delayed if run.name == name}
        return True

    def pause(self, name, paused=True):
        if name in self.schedules:
            self.schedules[name].paused = paused
        return name in self.schedules

    def resume(self, name):
        return self.pause(name, paused=False)

    def delete(self, name):
        self._delayed = [run for run in self._delayed if run.name != name]
        return self.schedules.pop(name, None) is not None

    def trigger(self, name):
        """Run a schedule once now, even if it is paused."""
        if name in self.schedules:
            self.runs[self.schedules[name].payload, self.now] += 1
        return name in self.schedules

    def advance(self, hours):
        """Let time pass while the nodes are suspended, so that every occurrence is a missed one."""
        for name, one in self.schedules.items():
            passed = range(self.now, self.now + hours)
            missed = [hour + START for hour in passed if hour % one.every == 0 and not one.paused]
            wanted = {"all": missed, "latest": missed[-1:], "none": []}[one.catch_up]
            self._delayed += (Delayed(name, one.payload, self._due(name, at)) for at in wanted)
        self.now += hours
        # A pause drops the runs that fall due in it, and no others.
        for run in self._delayed:
            if run.due <= self.now and not self.schedules[run.name].paused:
                self.runs[run.payload, _half(run.due)] += 1
            elif self.now < run.due < self.now + _CALLS:
                self.unsure.add((run.name, _half(run.due)))
        self._delayed = [run for run in self._delayed if run.due > self.now]

    def _due(self, name, occurrence):
        """Add the jitter, as node/FORMAT.md defines it."""
        text = f"{name}/{self._start_ms + round(occurrence * _HOUR_MS)}"
        number = int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")
        return occurrence + number % (self.schedules[name].jitter * _HOUR_MS + 1) / _HOUR_MS


def _half(hours):
    return hours * 2 // 1 / 2
