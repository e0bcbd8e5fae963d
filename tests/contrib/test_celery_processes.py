"""The prefork pool's processes come and go. ChronosDB keeps the same tasks as Redis does."""

import json
import os
import shutil
import signal
import subprocess

import celery
import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_brokers import redis_server
from tests.contrib.celery_support import Site, close_clients
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

ALONE = "--without-mingle", "--without-gossip"
BEHIND = [f"behind-{number}" for number in range(3)]


class OnChronos:
    def __init__(self, db, server, name):
        self.url = f"chronos://{server}/{name}"
        self._db = db
        self._topic = f"{name}.celery"

    def status(self, task_id):
        return self._db.story(self._topic, task_id).of("celery").status

    def kept(self, task_ids):
        """Return the tasks that are left for another worker, after theirs was killed."""
        until(lambda: "running" not in map(self.status, task_ids))
        return [one for one in task_ids if self.status(one) in {"waiting", "retrying"}]


class OnRedis:
    def __init__(self, url):
        self.url = url

    def kept(self, task_ids):
        stored = self._call("hvals", "unacked") + self._call("lrange", "celery", "0", "-1")
        return [one for one in task_ids if json.dumps(one) in stored]

    def _call(self, *words):
        return subprocess.check_output(["redis-cli", "-u", self.url, *words], text=True)


@pytest.fixture(params=["chronos", soak("redis")])
def broker(request, server, name, tmp_path):
    if request.param == "chronos":
        with connect(server) as db:
            yield OnChronos(db, server, name)
        close_clients(server)
    elif shutil.which("redis-server") is None:
        pytest.skip("needs Redis")
    else:
        with redis_server(tmp_path) as url:
            yield OnRedis(url)


def send_behind(site):
    for label in BEHIND:
        site.send("early", label, task_id=label)


def kill_with_prefetched(site, worker):
    """Kill a worker once it has the tasks `BEHIND`, and has had several turns to ack them."""
    inspect = site.app.control.inspect(limit=1, timeout=20)
    until(lambda: {one["id"] for one in inspect.reserved()["one@test"]} >= set(BEHIND))
    for _ in range(3):
        inspect.ping()
    os.killpg(worker.pid, signal.SIGKILL)
    assert not set(site.labels()) & set(BEHIND)


@pytest.fixture
def site(broker, tmp_path):
    settings = {
        "worker_prefetch_multiplier": 16,
        "worker_proc_alive_timeout": 60,
        "worker_soft_shutdown_timeout": 3,
    }
    site = Site(broker.url, tmp_path, **settings)
    with site.app:
        yield site


def test_unstarted_tasks_outlive_a_worker_that_has_recycled_children(site, broker):
    with site.worker("prefork", *ALONE, "-c", "1", "--max-tasks-per-child", "1") as worker:
        for label in "abcd":
            site.send("early", label)
        site.app.tasks["early"].delay("long", wait=True)
        send_behind(site)
        until(lambda: site.times("long"))
        kill_with_prefetched(site, worker)
    assert broker.kept(BEHIND) == BEHIND


def test_unstarted_tasks_outlive_a_worker_whose_child_starts_slowly(site, broker):
    with site.worker("prefork", *ALONE, "-c", "1", "--max-tasks-per-child", "1") as worker:
        site.app.tasks["early"].delay("first", wait=True)
        until(lambda: site.times("first"))
        (site.directory / "slow").touch()
        send_behind(site)
        (site.directory / "go").touch()
        until(lambda: "succeeded" in (site.directory / "log").read_text())
        kill_with_prefetched(site, worker)
    assert broker.kept(BEHIND) == BEHIND


def test_unstarted_tasks_outlive_a_worker_that_has_grown(site, broker):
    with site.worker("prefork", *ALONE, "--autoscale", "2,1") as worker:
        for label in "ab":
            site.app.tasks["early"].delay(label, wait=True)
        send_behind(site)
        until(lambda: site.times("a") and site.times("b"))
        kill_with_prefetched(site, worker)
    assert broker.kept(BEHIND) == BEHIND


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="its prefork pool does not read the result")
@pytest.mark.parametrize("ack", ["early", "late"])
def test_a_task_that_returns_in_a_soft_shutdown_has_succeeded(site, broker, ack):
    with site.worker("prefork", *ALONE, "-c", "2") as worker:
        task = site.send(f"judged {ack}", "returned", True, task_id="ends")
        site.send(f"judged {ack}", "returned", True, task_id="hangs")
        inspect = site.app.control.inspect(limit=1, timeout=20)
        until(lambda: len(inspect.active()["one@test"]) == 2)
        worker.send_signal(signal.SIGQUIT)
        until(lambda: "Soft Shutdown" in (site.directory / "log").read_text())
        (site.directory / "ends").touch()
        worker.wait(60)
    assert task.state == "SUCCESS"
    assert broker.kept(["ends", "hangs"]) == ["hangs"] * (ack == "late")
    if isinstance(broker, OnChronos):
        assert broker.status("ends") == "succeeded"
        assert ack == "late" or broker.status("hangs") == "failed"
