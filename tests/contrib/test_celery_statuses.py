"""The judge of Celery's statuses (I45): each must agree with the task's own record of what it did."""

import os
import signal
import time
from contextlib import contextmanager

import httpx
import pytest

from chronosdb.client.sync import connect
from chronosdb.contrib.celery.leases import Ending, Leases, StartControl
from tests.contrib.celery_brokers import on_chronos
from tests.contrib.celery_support import Site, close_clients
from tests.contrib.conftest import running_node
from tests.process.cluster_nodes import FOUNDERS
from tests.process.harness import free_port
from tests.support.soak import soak, soak_after
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

POOLS = ("prefork", "threads", "gevent", "eventlet", "solo")
ACKS = ("early", "late")
#: A task's last note, and the status that it must then have.
STATUS_AFTER = {
    "returned": "succeeded",
    "raised": "failed",
    "exited": "failed",
    "killed itself": "failed",
    "lost its result": "failed",
    "rejected": "failed",
    "ignored": "ignored",
    "retried": "retried",
}
#: What can keep a task from running, and the status that it must then have.
OBSTACLES = {
    "revoked": "cancelled",
    "expired": "expired",
    "undecodable": "failed",
    "unregistered": "failed",
}


class Judge:
    """Sends tasks that note what they do, and compares their notes with their stories."""

    def __init__(self, site, db, topic):
        self.site = site
        self.db = db
        self.topic = topic
        #: The status of each task in case it notes no end.
        self.otherwise = {}

    def send(self, ack, way, *, waits=False, **options):
        """Send a task. With `waits`, it ends only after `release`."""
        label = f"{ack}-{way.replace(' ', '-')}-{len(self.otherwise)}"
        self.otherwise[label] = OBSTACLES.get(way, "running" if waits else "any ending")
        name = "missing" if way == "unregistered" else f"judged {ack}"
        # kombu's decoder refuses a type that nobody has registered.
        argument = {"__type__": "missing", "__value__": 1} if way == "undecodable" else way
        if way == "revoked":
            self.site.app.control.revoke(label)
        if way == "expired":
            options["expires"] = 0.001
        self.site.app.send_task(name, [argument, waits], task_id=label, **options)
        return label

    def start(self, ack, way):
        """Return a task that runs, and will end in some way after `release`."""
        label = self.send(ack, way, waits=True)
        until(lambda: self.notes(label))
        return label

    def release(self, label):
        (self.site.directory / label).touch()
        until(lambda: self.notes(label)[-1] != "started")

    def notes(self, label):
        notes = (one.split(": ") for one in self.site.labels())
        return [what for task, what in notes if task == label]

    def truths(self):
        last = {label: self.notes(label)[-1:] for label in self.otherwise}
        return {
            label: STATUS_AFTER.get("".join(last[label]), otherwise)
            for label, otherwise in self.otherwise.items()
        }

    def statuses(self):
        return {one: self.db.story(self.topic, one).of("celery").status for one in self.otherwise}

    def check(self):
        """Give the reports time to arrive, and then compare."""
        deadline_s = time.monotonic() + 30
        while (statuses := self.statuses()) != (truths := self.truths()):
            if time.monotonic() > deadline_s:
                break
            time.sleep(0.05)
        assert statuses == truths


@contextmanager
def judging(servers, prefix, directory, **settings):
    site = Site(f"chronos://{servers}/{prefix}?timeout=60s", directory, **settings)
    try:
        with site.app, connect(servers, timeout=60) as db:
            yield Judge(site, db, f"{prefix}.celery")
    finally:
        close_clients(servers)


@pytest.fixture
def judge(server, name, tmp_path):
    with judging(server, name, tmp_path) as one:
        yield one


@pytest.mark.parametrize("pool", soak_after(3, POOLS))
def test_each_ending_has_its_status(judge, pool):
    ways = ["returned", "raised", "exited", "rejected", "ignored", "retried", *OBSTACLES]
    with judge.site.worker(pool, "-c", "2"):
        for ack in ACKS:
            for way in [*ways, "killed itself"] if pool == "prefork" else ways:
                judge.send(ack, way)
        judge.check()


@pytest.mark.parametrize("pool", ["prefork", "gevent", soak("eventlet")])
def test_a_terminated_task_has_no_other_ending(judge, pool):
    with judge.site.worker(pool, "-c", "2"):
        labels = [judge.start(ack, "returned") for ack in ACKS]
        judge.check()
        until(lambda: len(judge.site.app.control.inspect(limit=1).active()["one@test"]) == 2)
        judge.site.app.control.revoke(labels, terminate=True)
        judge.otherwise = dict.fromkeys(labels, "terminated")
        judge.check()


@pytest.mark.parametrize("way", ["raised", soak("returned")])
@pytest.mark.parametrize("pool", ["threads", *map(soak, ("prefork", "gevent", "eventlet"))])
def test_a_failing_result_backend_hides_no_ending(judge, pool, way):
    with judge.site.worker(pool, "-c", "2"):
        labels = [judge.start(ack, way) for ack in ACKS]
        (judge.site.directory / "results").rename(judge.site.directory / "gone")
        for label in labels:
            judge.release(label)
        judge.check()


@pytest.mark.soak
@pytest.mark.parametrize("ack", ACKS)
def test_a_failing_result_backend_ends_a_solo_worker_but_hides_no_ending(judge, ack):
    results = judge.site.directory / "results"
    with judge.site.worker("solo") as worker:
        label = judge.start(ack, "raised")
        gone = results.rename(results.with_name("gone"))
        judge.release(label)
        worker.wait(30)
    gone.rename(results)
    with judge.site.worker("solo"):
        judge.check()


def go_through_faults(broker, directory, pool, ack):
    with judging(broker.nodes.servers, "faults", directory) as judge:
        broker.topic = judge.topic
        with judge.site.worker(pool, "-c", "1") as worker:
            for way, kill in ("returned", True), ("raised", False):
                label = judge.start(ack, way)
                judge.check()
                broker.stop(kill=kill)
                judge.release(label)
                broker.start()
                judge.check()
            label = judge.start(ack, "returned")
            os.killpg(worker.pid, signal.SIGKILL)
        (directory / label).touch()
        judge.otherwise[label] = "lost" if ack == "early" else "succeeded"
        with judge.site.worker(pool, "-c", "1") as worker:
            judge.send(ack, "returned")
            judge.check()
            worker.terminate()
            worker.wait(30)
        judge.check()
        assert judge.notes(label)[-1] == ("started" if ack == "early" else "returned")


@pytest.mark.parametrize(
    ("pool", "ack"),
    [("prefork", "early")]
    + [soak(pool, ack) for pool in POOLS for ack in ACKS if (pool, ack) != ("prefork", "early")],
)
async def test_statuses_stay_true_through_kills_and_restarts(tmp_path, pool, ack):
    await on_chronos(
        tmp_path / "nodes", 1, lambda broker: go_through_faults(broker, tmp_path, pool, ack)
    )


def test_clean_stops_of_a_busy_worker_send_no_task_again(judge):
    for _ in range(150):
        judge.send("early", "returned")
    for _ in range(2):
        before = len(judge.site.labels())
        with judge.site.worker("prefork", "-c", "4") as worker:
            until(lambda before=before: len(judge.site.labels()) > before + 20)
            worker.terminate()
            worker.wait(20)
    judge.otherwise = dict.fromkeys(judge.otherwise, "waiting")
    judge.check()
    assert len(list(judge.db.replay(judge.topic))) == 150


@pytest.mark.soak
async def test_a_task_that_is_sent_again_after_its_early_ack_is_retried(tmp_path):
    def scenario(broker):
        with judging(broker.nodes.servers, "again", tmp_path) as judge:
            broker.topic = judge.topic
            with judge.site.worker("prefork", "-c", "1") as worker:
                first = judge.start("early", "returned")
                second = judge.send("early", "returned")
                until(lambda: f"[{second}] received" in (tmp_path / "log").read_text())
                node = broker.nodes[FOUNDERS[0]].process
                os.kill(node.pid, signal.SIGSTOP)
                judge.release(first)
                until(lambda: f"[{first}] succeeded" in (tmp_path / "log").read_text())
                time.sleep(0.3)
                worker.send_signal(signal.SIGQUIT)
                time.sleep(2)
                os.kill(node.pid, signal.SIGCONT)
                worker.wait(30)
            places = [(one.partition, one.offset) for one in judge.db.replay(judge.topic)]
            return [judge.db.story(judge.topic, second, place=one).status for one in places[1:]]

    assert await on_chronos(tmp_path / "nodes", 1, scenario) == ["retried", "waiting"]


@pytest.mark.parametrize(("ending", "status"), [(Ending("failed"), "failed"), (None, "unknown")])
def test_a_further_delivery_of_an_acked_task_is_no_success(server, name, ending, status):
    with connect(server) as db:
        db.create_topic(name)
        db.create_group(name, "celery", mode="shared")
        db.publish(name, b"", message_id="task")
        leases = Leases(db, lambda: None)
        leases.subscribe(name, "tag", (0, 0), StartControl(frozenset()))
        lease = until(leases.next)
        leases.start(lease, ack=False)
        lease.event.release()
        until(lambda: db.story(name, "task").of("celery").attempt == 2)
        db.ping()
        lease.ending = ending
        leases.ack(lease)
        lease.feed.ready = True
        assert leases.next() is None
        leases.close()
        assert db.story(name, "task").status == status


def test_a_failed_task_runs_again_in_the_worker_that_has_acked_it(tmp_path):
    http = f"127.0.0.1:{free_port()}"
    with running_node(tmp_path, "--http", http) as server, connect(server) as db:
        db.create_topic("t")
        db.create_group("t", "celery", mode="shared")
        db.publish("t", b"", message_id="task")
        leases = Leases(db, lambda: None)
        leases.subscribe("t", "tag", (0, 0), StartControl(frozenset()))
        lease = until(leases.next)
        leases.start(lease, ack=True)
        lease.end(Ending("failed"))
        assert db.wait("t", "task", timeout=30).status == "failed"
        job = {"message_id": "task", "partition": lease.event.partition, "offset": 0}
        httpx.post(f"http://{http}/api/v1/topics/t/rerun", json=job).raise_for_status()
        assert until(leases.next).event.attempt == 2
        leases.close()


def test_a_purge_hides_no_ending(judge):
    with judge.site.worker("threads", "-c", "1") as worker:
        for way in "returned", "raised":
            judge.send("early", way)
        judge.check()
        worker.terminate()
        worker.wait(30)
    judge.otherwise[judge.send("early", "returned")] = "skipped"
    assert judge.site.app.control.purge() == 1
    judge.check()


@pytest.mark.parametrize("kind", ["batch", soak("strategy")])
def test_a_task_whose_strategy_tells_no_ending_is_unknown(server, name, tmp_path, kind):
    (tmp_path / "go").touch()
    with judging(server, name, tmp_path, unusual=kind) as judge, judge.site.worker("threads"):
        sent = judge.site.app.send_task("unusual", ["one"])
        assert judge.db.wait(judge.topic, sent.id, timeout=30).status == "unknown"


@pytest.mark.parametrize("way", ["returned", soak("raised")])
def test_a_task_that_celery_acks_in_its_own_time_runs_until_its_end(server, name, tmp_path, way):
    with judging(server, name, tmp_path) as judge:
        judge.site.custom_pool = "celery_app:PlainPool"
        with judge.site.worker("custom", "-c", "1"):
            label = judge.start("early", way)
            until(lambda: judge.db.story(judge.topic, label).of("celery").state == "acked")
            judge.check()
            judge.release(label)
            judge.check()


def test_dead_letters_say_why_they_were_rejected(server, name, tmp_path):
    settings = {"task_acks_on_failure_or_timeout": False}
    with judging(server, name, tmp_path, **settings) as judge, judge.site.worker("threads"):
        labels = [judge.send("late", way) for way in ("raised", "rejected", "unregistered")]
        judge.check()
        until(lambda: len(list(judge.db.dlq.list(judge.topic))) == 3)  # They follow the reports.
        reasons = {one.message_id: one.reason for one in judge.db.dlq.list(judge.topic)}
    assert [reasons[one].removeprefix("the consumer rejected the message: ") for one in labels] == [
        "KeyError",
        "celery.exceptions.Reject",
        "the task 'missing' is not registered",
    ]
