"""Through generated deploys, the schedules that each process puts at its start follow a model."""

import datetime as dt
from dataclasses import dataclass
from random import Random
from zoneinfo import ZoneInfo

import pytest
from celery.schedules import crontab

from chronosdb.testing import Broker
from tests.deploys.sequences import QUEUES, Entry, deploys, seeds

pytestmark = pytest.mark.filterwarnings("ignore::chronosdb.client.ScheduleWarning")


@dataclass
class Model:
    """One schedule. Times are epoch seconds."""

    entry: Entry
    zone: str
    #: What an interval counts from.
    since: int
    edited: int = 0
    #: The queue of the unfinished run, if runs must not overlap.
    running_in: str | None = None

    def put(self, entry, zone, now):
        if entry.timing != self.entry.timing:
            self.since = now
        if (entry._replace(task=""), zone) != (self.entry._replace(task=""), self.zone):
            self.edited = now
        self.entry = entry
        self.zone = zone

    def runs(self, start, end):
        for time in sorted(self.times(start, end)):
            is_left_behind = self.running_in != self.entry.queue and time >= self.edited + 3600
            is_held = self.entry.is_special and self.running_in and not is_left_behind
            if start < time < end and not is_held:
                if self.entry.is_special:
                    self.running_in = self.entry.queue
                yield time, self.entry.queue, self.entry.argument

    def times(self, start, end):
        timing = self.entry.timing
        if isinstance(timing, int):
            return range(self.since + timing, end, timing)
        rule = crontab(*timing)
        zone = ZoneInfo(self.zone)
        grid = [dt.datetime.fromtimestamp(one, zone) for one in range(start // 600 * 600, end, 600)]
        if any(field.startswith("*") for field in timing):  # It keeps its pace.
            found = [one for one in grid if one.minute in rule.minute and one.hour in rule.hour]
        else:  # Once a day. Python shifts a skipped time as a crontab does.
            found = [
                one.replace(hour=hour, minute=int(timing[0]), fold=0)
                for one in grid
                for hour in rule.hour
            ]
        return {int(one.timestamp()) for one in found}


async def deploy(db, release, models, now):
    for name, entry in release.entries.items():
        await db.schedules.put(
            name, entry.queue, json=entry.argument, tz=release.zone, **entry.options
        )
        models.setdefault(name, Model(entry, release.zone, now)).put(entry, release.zone, now)
    for name in models.keys() - release.entries.keys():
        await db.schedules.delete(name)
        del models[name]


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(10))
async def test_the_runs_are_those_of_the_model(autojump_clock, seed):  # noqa: ARG001
    rng = Random(seed)
    models = {}
    expected = []
    phases = deploys(rng)
    async with Broker(phases[0].start) as broker, broker.connect() as db:
        for topic in (*QUEUES, "campaigns"):
            await db.create_topic(topic)
            await db.create_group(topic, "app")
        for number, phase in enumerate(phases, 1):
            start = broker.now_ms // 1000
            end = int(phase.end.timestamp()) + 10 * number  # Never the time of an interval.
            for release in phase.releases:
                await deploy(db, release, models, start)
                await db.schedules.put("campaign", "campaigns", b"", every=600, end=phases[1].end)
            await broker.advance_to(end * 1000)
            expected += [
                (name, *run) for name, one in models.items() for run in one.runs(start, end)
            ]
            if rng.random() < 0.5:  # All runs finish.
                for queue in QUEUES:
                    await db.reset_group(queue, "app", to="latest")
                for model in models.values():
                    model.running_in = None
        runs = [
            (one.message_id.partition("/")[0], one.schedule_ts // 1000, queue, one.json())
            for queue in QUEUES
            async for one in db.replay(queue)
        ]
    assert sorted(runs) == sorted(expected)
