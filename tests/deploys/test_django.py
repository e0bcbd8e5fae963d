"""Through generated deploys, Django's schedules converge on what the living workers declare."""

import json
import threading
from importlib import import_module
from random import Random

import pytest
from django.test import override_settings

from chronosdb.client.sync import connect
from tests.contrib.django_site import FRAMEWORK, backend, set_up_django
from tests.deploys.sequences import QUEUES, deploys, seeds

pytestmark = [
    pytest.mark.filterwarnings("ignore::chronosdb.client.ScheduleWarning"),
]

JOBS = "tests.contrib.django_jobs"


@pytest.fixture
def start(chronos_node):
    """Return a function that starts a release's worker, as far as schedules are concerned."""
    set_up_django()
    convergence = import_module("chronosdb.contrib.django.convergence")
    clients = set()

    def start(release):
        schedules = {
            name: {"task": f"{JOBS}.{one.task}", "args": [one.argument], "queue_name": one.queue}
            | one.options
            for name, one in release.entries.items()
        }
        tasks = backend(chronos_node.address, "shop", schedules=schedules) | {"QUEUES": QUEUES}
        with override_settings(TASKS={"default": tasks}, TIME_ZONE=release.zone):
            own = import_module(FRAMEWORK).task_backends["default"]
            clients.add(own.topics.db)
            worker = convergence.Convergence(own)
        worker.step()
        return worker

    yield start
    for client in clients:
        client.close()
    import_module("chronosdb.contrib.django.topics").shared_topics.cache_clear()


def declared(releases):
    """The model: each name as the last release that has it defines it."""
    return {
        f"shop.{name}": (
            f"{JOBS}.{one.task}",
            [one.argument],
            f"shop.{one.queue}",
            one.options.get("every") or (one.options["cron"], release.zone),
            one.options["overlap"],
        )
        for release in releases
        for name, one in release.entries.items()
    }


def definition(schedule):
    record = json.loads(schedule.payload)
    timing = schedule.every or (schedule.cron, schedule.tz)
    return record["task"], record["args"], schedule.topic, timing, schedule.overlap


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4))
def test_the_schedules_are_those_of_the_living_workers(chronos_node, start, seed):
    rng = Random(seed)
    workers = {}
    expected = {}
    before = {}
    with connect(chronos_node.address) as db:
        for phase in deploys(rng):
            workers = {one.number: workers.get(one.number) or start(one) for one in phase.releases}
            expected = declared(phase.releases) if workers else expected
            if rng.random() < 0.2:
                chronos_node.advance(seconds=60)  # An outage, in which all releases seem to end.
            for _ in range(6):
                chronos_node.advance(seconds=5)
                for worker in rng.sample(list(workers.values()), len(workers)):
                    worker.step()
                    assert expected.keys() <= {one.name for one in db.schedules.list()}
            stored = {one.name: one for one in db.schedules.list()}
            assert {name: definition(one) for name, one in stored.items()} == expected
            for name in stored.keys() & before.keys():
                if definition(before[name]) == expected[name]:
                    assert stored[name].generation == before[name].generation
            before = stored


def test_a_manual_change_gives_a_warning_and_is_undone(chronos_node, start, caplog):
    release = next(
        one for phase in deploys(Random(0)) for one in phase.releases if len(one.entries) > 0
    )
    worker = start(release)
    with connect(chronos_node.address) as db:
        schedule = next(db.schedules.list())
        assert not caplog.messages
        db.schedules.delete(schedule.name)
        assert "pause it instead" in caplog.messages.pop()
        worker.step()
        assert "is restored from the settings" in caplog.messages.pop()
        db.schedules.put(schedule.name, schedule.topic, b"", cron="@yearly")
        assert "pause it instead" in caplog.messages.pop()
        worker.step()
        assert db.schedules.get(schedule.name).payload == schedule.payload


def test_the_thread_reports_an_unexpected_error_and_goes_on(start, monkeypatch, caplog):
    worker = start(next(one for phase in deploys(Random(0)) for one in phase.releases))
    steps = threading.Semaphore(0)

    def step():
        steps.release()
        raise KeyError("unexpected")

    monkeypatch.setattr(worker, "step", step)
    monkeypatch.setattr("chronosdb.client.Releases.step_s", 0.001)
    with worker.running():
        assert steps.acquire(timeout=30)
        assert steps.acquire(timeout=5)
    assert "KeyError: 'unexpected'" in caplog.text
