"""Through generated deploys, beat sends what Celery's own scheduler does.

`Reference` is that scheduler with the differences that docs/reference/rules.md lists.
"""

import datetime as dt
from collections import Counter
from functools import partial
from random import Random
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import celery
import pytest
from celery import Celery, beat
from celery.schedules import crontab, schedstate, schedule

from chronosdb.client.sync import connect
from chronosdb.contrib.celery import Scheduler
from tests.contrib.celery_support import close_clients
from tests.deploys.sequences import NAMES, QUEUES, deploys, seeds

_ORDINARY_TIME = dt.datetime(2090, 6, 1, 0, 5, tzinfo=dt.UTC)


class FirstHalf(crontab):
    """An application's own rule."""

    def is_due(self, last_run_at):
        return schedstate(
            super().is_due(last_run_at).is_due and self.now().minute < 30,
            300 - self.now().timestamp() % 300,
        )


class InKolkata(crontab):
    """A crontab with a zone and a clock of its own."""

    tz = ZoneInfo("Asia/Kolkata")

    def now(self):
        return self.app.now().astimezone(self.tz)


class Delayed(crontab):
    """A class that has only an estimate of its own, which is not a whole minute."""

    def remaining_estimate(self, last_run_at):
        delay = dt.timedelta(seconds=30)
        return super().remaining_estimate(last_run_at - delay) + delay


class FromEpoch(schedule):
    """Difference: intervals count from the epoch."""

    def is_due(self, last_run_at):
        turn, passed_s = divmod(self.now().timestamp(), self.seconds)
        return schedstate(turn > last_run_at.timestamp() // self.seconds, self.seconds - passed_s)


class File(dict):
    def sync(self):
        pass


class FirstPassEntry(beat.ScheduleEntry):
    def is_due(self):
        """Difference: a crontab fires only in the first pass of a repeated hour."""
        last = self.last_run_at.astimezone(self.schedule.now().tzinfo)
        if last.fold and isinstance(self.schedule, crontab):
            last = last.replace(minute=59, fold=0)
        return self.schedule.is_due(last)


class Reference(beat.PersistentScheduler):
    Entry = FirstPassEntry
    producer = None

    def __init__(self, app, site):
        self.site = site
        super().__init__(app)

    def tick(self):
        """Before Celery 5.6, an entry that is asked early stays first in the heap, and delays the others."""
        self._heap = None
        return super().tick()

    def _open_schedule(self):
        """Difference: the file is that of all processes that ran last."""
        file = File(entries={}, tz=self.app.conf.timezone, utc_enabled=True, __version__="")
        same_zone = [one for one in self.site.last if one.app.conf.timezone == file["tz"]]
        if self.site.last and not same_zone:
            file["tz"] = self.site.last[0].app.conf.timezone
        declared = {(name, one["task"]) for name, one in self.app.conf.beat_schedule.items()}
        entries = [entry for one in same_zone or self.site.last for entry in one.schedule.values()]
        entries.sort(key=lambda e: ((e.name, e.task) in declared, e.last_run_at.timestamp()))
        for one in entries:
            file["entries"][one.name] = self.Entry(
                one.name, last_run_at=one.last_run_at, app=self.app
            )
        return file

    def apply_async(self, entry, **_):
        self.site.sent[entry.name, entry.task, self.site.minute()] += 1
        self.share(self.schedule[entry.name])

    def share(self, entry):
        """Difference: processes share the last run of an entry with the same name and task."""
        for process in self.site.processes:
            other = process.scheduler.schedule.get(entry.name)
            if other is not None and other.task == entry.task:
                other.last_run_at = entry.last_run_at


class Killed(BaseException):
    pass


class Mortal(Scheduler):
    """Sometimes dies between its claim and its commit."""

    def __init__(self, app, site):
        self.site = site
        super().__init__(app)

    def apply_async(self, entry, **options):
        super().apply_async(entry, **options)
        if self.site.killed_in != self.site.minute() and self.site.rng.random() < 0.1:
            self.site.killed_in = self.site.minute()
            raise Killed
        self.site.sent[entry.name, entry.task, self.site.minute()] += 1


class Site:
    """The beat processes of one application, on a virtual clock."""

    def __init__(self, kind, url, name, rng, seed):
        self.seed = seed
        self.kind = kind
        self.url = url
        self.name = name
        self.rng = rng
        self.processes = []
        self.last = []
        self.now = self.killed_in = None
        self.sent = Counter()

    def minute(self):
        return f"{self.now:%d %H:%M}"

    def start(self, release):
        app = Celery(self.name, broker=self.url, set_as_current=False)
        app.now = lambda: self.now.astimezone(app.timezone)
        app.conf.update(timezone=release.zone, result_expires=None, task_default_queue=self.name)
        app.conf.beat_schedule = {
            name: {
                "task": entry.task,
                "schedule": self.schedule(name, entry, app),
                "args": [entry.argument],
                "options": {"queue": entry.queue},
            }
            for name, entry in release.entries.items()
        }
        return self.kind(app, self)

    def schedule(self, name, entry, app):
        if isinstance(entry.timing, int):
            return FromEpoch(entry.timing) if self.kind is Reference else entry.timing
        if not entry.is_special:
            return crontab(*entry.timing)
        with_clock = partial(crontab, nowfun=lambda: app.now().astimezone(InKolkata.tz))
        kinds = FirstHalf, InKolkata, Delayed, with_clock
        return kinds[(self.seed + NAMES.index(name)) % len(kinds)](*entry.timing)

    def run(self, phase):
        self.now = phase.start
        self.processes = [one for one in self.processes if one.release in phase.releases]
        for release in phase.releases:
            if all(one.release != release for one in self.processes):
                for _ in range(1 if self.kind is Reference else self.rng.randint(1, 2)):
                    scheduler = self.start(release)
                    self.processes.append(
                        SimpleNamespace(release=release, scheduler=scheduler, wake=self.now)
                    )
                if self.kind is Reference:
                    for entry in scheduler.schedule.values():
                        scheduler.share(entry)
        while ready := [one for one in self.processes if one.wake < phase.end]:
            self.tick(min(ready, key=lambda one: one.wake))
        self.last = [one.scheduler for one in self.processes] or self.last

    def tick(self, process):
        self.now = process.wake
        try:
            process.wake += dt.timedelta(seconds=max(process.scheduler.tick(), 0) + 0.02)
        except Killed:
            process.scheduler = self.start(process.release)


@pytest.mark.parametrize("seed", seeds(8))
@pytest.mark.long
def test_beat_sends_what_celerys_scheduler_does(chronos_node, seed):
    rng = Random(seed)
    sends = 0
    # Before 5.5.2, Celery's own crontab is wrong around a change of the clocks.
    phases = deploys(rng, None if celery.VERSION >= (5, 5, 2) else _ORDINARY_TIME)
    applications = {"shop": phases}
    if seed % 4 == 0:
        applications["billing"] = deploys(rng, phases[0].start)
    with connect(chronos_node.address) as db:
        for topic in ("celery__beat", *QUEUES):
            db.create_topic(topic)
        try:
            for name, its_phases in applications.items():
                theirs = Site(Reference, "memory://", name, rng, seed)
                ours = Site(Mortal, f"chronos://{chronos_node.address}", name, rng, seed)
                for phase in its_phases:
                    theirs.run(phase)
                    ours.run(phase)
                    extra = ours.sent - theirs.sent
                    missing = theirs.sent - ours.sent
                    assert ours.sent == theirs.sent, f"{extra=} {missing=}\n{phase}"
                sends += theirs.sent.total()
        finally:
            close_clients(chronos_node.address)
        assert sum(len(list(db.replay(queue))) for queue in QUEUES) == sends
