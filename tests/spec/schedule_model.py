"""What a user of recurring schedules can observe, written from the manual; see `model.py`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

#: Every schedule starts here, so that its occurrences lie at half past.
START = 0.5


@dataclass
class Schedule:
    payload: str
    every: int
    catch_up: str
    paused: bool = False


class ScheduleModel:
    """Each change returns whether the schedule was found."""

    def __init__(self):
        self.now = 0
        self.schedules = {}
        #: The events that have fired, by payload and due time.
        self.runs = Counter()

    def put(self, name, **fields):
        """Create or replace a schedule. That does not undo a pause."""
        was_paused = name in self.schedules and self.schedules[name].paused
        self.schedules[name] = Schedule(**fields, paused=was_paused)
        return True

    def pause(self, name, paused=True):
        if name in self.schedules:
            self.schedules[name].paused = paused
        return name in self.schedules

    def resume(self, name):
        return self.pause(name, paused=False)

    def delete(self, name):
        return self.schedules.pop(name, None) is not None

    def trigger(self, name):
        """Run a schedule once now, even if it is paused."""
        if name in self.schedules:
            self.runs[self.schedules[name].payload, self.now] += 1
        return name in self.schedules

    def advance(self, hours):
        """Let time pass while the nodes are suspended, so that every occurrence is a missed one."""
        for one in self.schedules.values():
            passed = range(self.now, self.now + hours)
            missed = [hour + START for hour in passed if hour % one.every == 0 and not one.paused]
            wanted = {"all": missed, "latest": missed[-1:], "none": []}[one.catch_up]
            self.runs.update((one.payload, due) for due in wanted)
        self.now += hours
