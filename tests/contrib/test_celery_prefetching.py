"""Which prefetched tasks leave a real Celery worker, and which stay."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_support import Site, close_clients
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until
from tests.tidy.doc_runner import ADDRESS, steps
from tests.tidy.repository import read

pytestmark = pytest.mark.long


@pytest.fixture
def db(server):
    with connect(server) as client:
        yield client


@pytest.fixture
def make_site(server, name, tmp_path):
    options = {"task_queues": None, "task_ignore_result": True}
    yield lambda **settings: Site(f"chronos://{server}/{name}", tmp_path, **options, **settings)
    close_clients(server)


def received(site):
    return (site.directory / "log").read_text().count("] received")


@pytest.mark.parametrize(("kind", "pool"), [("strategy", "prefork"), soak("pool", "custom")])
def test_a_task_whose_start_is_not_checked_runs_once(make_site, db, name, kind, pool):
    site = make_site(unusual=kind, worker_prefetch_multiplier=0)
    place = f"{name}.celery", "celery"
    labels = [str(number) for number in range(40)]
    with site.worker(pool, "-c", "1"):
        for label in labels:
            site.app.send_task("unusual", [label], {"wait": True})
        until(lambda: max(received(site), site.counts()["collected"]) == len(labels))
        db.pause_group(*place)
        with site.worker(pool, "-c", "1", name="two"):
            db.resume_group(*place)
            assert len(list(db.group_events(*place, state="running"))) == len(labels)
            (site.directory / "go").touch()
            until(lambda: not db.group(*place).lag)
    assert [site.counts()[label] for label in labels] == [1] * len(labels)


@contextmanager
def collecting(site, count):
    """Run a worker from when it holds `count` tasks, and kill it when the block ends."""
    before = site.counts()["collected"]
    with site.worker("prefork", "-c", "1") as process:
        until(lambda: site.counts()["collected"] >= before + count)
        yield process


def batches(site):
    return [label for label in site.labels() if label != "collected"]


def test_crashes_while_a_batch_waits_neither_split_nor_free_it(make_site, db, name):
    site = make_site(unusual="batch", worker_prefetch_multiplier=0)
    place = f"{name}.celery", "celery"
    for label in "abcde":
        site.app.send_task("unusual", [label])
    for crashes in range(3):
        with collecting(site, 1):
            attempts = [one.outcome.attempt for one in db.group_events(*place, state="running")]
            assert max(attempts, default=0) == min(crashes + 1, 2)
            until(lambda: site.counts()["collected"] == 5 * (crashes + 1))  # noqa: B023
    with collecting(site, 5):
        db.pause_group(*place)
        assert len(list(db.group_events(*place, state="running"))) == 5
        (site.directory / "go").touch()
        until(lambda: not db.group(*place).lag)
    assert batches(site) == ["a,b,c,d,e"]


def test_a_task_that_kills_its_batches_workers_ends_as_a_dead_letter_alone(make_site, db, name):
    site = make_site(unusual="batch", worker_prefetch_multiplier=0)
    topic = f"{name}.celery"
    db.create_topic(topic, 1, max_attempts=1)
    site.app.send_task("unusual", ["fine"])
    poison = site.app.send_task("unusual", ["poison"])
    for _ in range(2):
        with collecting(site, 2) as process:
            (site.directory / "go").touch()
            process.wait(40)
        (site.directory / "go").unlink()
    with collecting(site, 1) as process:
        (site.directory / "go").touch()
        process.wait(40)
    with site.worker("prefork", "-c", "1") as process:
        until(lambda: process.poll() or not db.group(topic, "celery").lag)
    assert sorted(batches(site)) == ["fine", "fine,poison", "fine,poison", "poison"]
    assert [letter.message_id for letter in db.dlq.list(topic)] == [poison.id]


@pytest.mark.parametrize(
    ("kind", "pool"),
    [
        ("request", "prefork"),
        soak("request", "threads"),
        ("pool", "custom"),
        ("wrapped", "threads"),
    ],
)
def test_a_pause_takes_back_the_tasks_of_a_derived_class(make_site, db, name, kind, pool):
    site = make_site(unusual=kind, worker_prefetch_multiplier=10)
    site.custom_pool = "celery_app:DerivedPool"
    place = f"{name}.celery", "celery"
    labels = [str(number) for number in range(5)]
    with site.worker(pool, "-c", "1"):
        for label in labels:
            site.app.send_task("unusual", [label], {"wait": True})
        until(lambda: received(site) == len(labels) and site.labels())
        db.pause_group(*place)
        until(lambda: db.group(*place).members[0].leased == 1, within_s=10)
        (site.directory / "go").touch()
        db.resume_group(*place)
        until(lambda: not db.group(*place).lag)
    assert sorted(site.labels()) == labels


def test_a_strategy_gets_its_whole_prefetch_count_beside_another_worker(make_site):
    site = make_site(unusual="strategy", worker_prefetch_multiplier=0)
    with site.worker("solo"), site.worker("solo", name="two"):
        for number in range(200):
            site.app.send_task("unusual", [str(number)])
        until(lambda: site.counts()["collected"] == 200)


@pytest.mark.parametrize(
    ("pool", "task"),
    [("solo", "late"), ("prefork", "limited"), soak("solo", "limited"), soak("threads", "limited")],
)
def test_an_idle_worker_gets_the_tasks_behind_a_long_one(make_site, pool, task):
    site = make_site(worker_prefetch_multiplier=10)
    site.send(task, "long", kwargs={"wait": True})
    labels = [str(number) for number in range(8)]
    for label in labels:
        site.send(task, label)
    with site.worker(pool, "-c", "1"):
        until(lambda: site.times("long"))
        with site.worker(pool, "-c", "1", name="two"):
            until(lambda: len(site.labels()) > len(labels), within_s=20)
    assert sorted(site.labels()) == [*labels, "long"]


def test_a_task_that_a_pause_has_taken_back_costs_no_token(make_site, db, name):
    site = make_site(worker_prefetch_multiplier=30)
    place = f"{name}.celery", "celery"
    for number in range(25):
        site.app.send_task("scarce", [str(number)])
    with site.worker("threads", "-c", "1"):
        until(lambda: received(site) == 25)
        db.pause_group(*place)
        until(lambda: not db.group(*place).members[0].leased)
        db.reset_group(*place, to="latest", force=True)
        site.send("scarce", "next")
        db.resume_group(*place)
        until(lambda: site.times("next"), within_s=20)  # Their tokens would take 48 s.


def test_a_countdown_passes_a_backlog_only_in_a_queue_of_its_own(make_site, db, server, name):
    site = make_site(worker_prefetch_multiplier=1)
    module, *_, recipe = (step.body for step in steps(read("docs/celery.md")))
    module = module.replace(ADDRESS, f"{server}/{name}").replace("acks_late=True", 'name="record"')
    (site.directory / "shop.py").write_text(module)
    with site.worker("threads", "-c", "1", "-Q", "celery,timed"):
        subprocess.run([sys.executable, "-c", recipe], cwd=site.directory, check=True)
        same_queue = site.send("record", "same queue", countdown=86400)
        for _ in range(30):
            site.send("late", "backlog", kwargs={"wait": True, "pause": 0.02})
        db.reschedule(f"{name}.celery", same_queue.id, after=0)
        until(lambda: not any(db.count_pending(f"{name}.{one}") for one in ("celery", "timed")))
        (site.directory / "go").touch()
        until(lambda: len(site.labels()) == 32)
    assert site.labels().index(10) <= 5
    assert site.labels()[-1] == "same queue"
