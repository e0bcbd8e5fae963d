"""The stories of Celery's tasks tell how they have ended, in real workers of each pool."""

import celery
import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_support import Site, close_clients
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long

POOLS = ["prefork", "threads", *map(soak, ("gevent", "eventlet", "solo"))]
each_ack = pytest.mark.parametrize("task", ["end early", "end late"])


@pytest.fixture(scope="module")
def db(server):
    with connect(server) as client:
        yield client
    close_clients(server)


def new_site(server, directory, prefix, **settings):
    site = Site(f"chronos://{server}/{prefix}", directory, **settings)
    site.topic = f"{prefix}.celery"
    return site


@pytest.fixture(scope="module", params=POOLS)
def site(request, server, tmp_path_factory):
    site = new_site(server, tmp_path_factory.mktemp("site"), f"outcomes-{request.param}")
    site.pool = request.param
    with site.app, site.worker(request.param, "-c", "1"):
        yield site


@pytest.fixture
def history(site, db):
    db.update_group(site.topic, "celery", history=True)
    yield
    db.update_group(site.topic, "celery", history=None)


def ended(db, site, task_id, status, place=None):
    """Wait until a task has ended in some way, and return its outcome."""

    def outcome():
        found = db.story(site.topic, task_id, place=place).of("celery")
        return found and found.status == status and found

    return until(outcome)


@each_ack
def test_a_task_that_raises_has_failed_with_only_a_type_and_a_place(site, db, name, task):
    outcome = ended(db, site, site.send(task, name, "raise").id, "failed")
    [failure] = outcome.failures
    assert outcome.state == "acked"
    assert failure.error_type == "KeyError"
    assert failure.error_place.endswith(" in _end_as")
    assert "secret card" not in repr(outcome)


@each_ack
def test_a_retry_shows_as_one(site, db, name, task):
    sent = site.send(task, name, "retry")
    until(lambda: len(site.times(name)) == 2)
    first = next(one for one in db.replay(site.topic) if one.message_id == sent.id)
    outcome = ended(db, site, sent.id, "retried", (first.partition, first.offset))
    assert outcome.failures[0].error_type == "ConnectionError"


def test_an_automatic_retry_has_the_place_of_its_cause(site, db, name):
    sent = site.send("end early", name, "autoretry")
    until(lambda: len(site.times(name)) == 2)
    first = next(one for one in db.replay(site.topic) if one.message_id == sent.id)
    outcome = ended(db, site, sent.id, "retried", (first.partition, first.offset))
    assert outcome.failures[0].error_place.endswith(" in _end_as")


@each_ack
@pytest.mark.usefixtures("history")
@pytest.mark.parametrize(("way", "ended_as"), [("", "succeeded"), ("raise", "failed")])
def test_a_history_has_a_tasks_own_duration(site, db, name, *, task, way, ended_as):
    for sent in [site.send(task, name, way) for _ in range(2)]:
        [attempt] = ended(db, site, sent.id, ended_as).attempts
        assert attempt.ended_as == ended_as
        assert attempt.is_exact
        assert attempt.duration_ms >= 190


@each_ack
def test_a_task_that_reaches_its_time_limit_has_failed(site, db, name, task):
    if site.pool not in {"prefork", "gevent"}:
        pytest.skip("this pool has no time limits")
    outcome = ended(db, site, site.send(task, name, "hang", time_limit=1).id, "failed")
    assert outcome.failures[0].error_type.endswith("TimeLimitExceeded")


@each_ack
def test_a_task_whose_process_dies_has_failed(site, db, name, task):
    if site.pool != "prefork":
        pytest.skip("this pool has one process")
    outcome = ended(db, site, site.send(task, name, "death").id, "failed")
    assert outcome.failures[0].error_type.endswith("WorkerLostError")


@pytest.mark.usefixtures("history")
@pytest.mark.parametrize(("way", "reason"), [("death", "worker_lost"), ("requeue", "nacked")])
def test_a_requeued_task_has_the_true_reason(site, db, name, way, reason):
    if way == "death" and site.pool != "prefork":
        pytest.skip("this pool has one process")
    outcome = ended(db, site, site.send("end requeued", name, way).id, "succeeded")
    assert [one.ended_as for one in outcome.attempts] == [reason, "succeeded"]


def test_a_revoked_task_has_not_succeeded(site, db, name):
    task = site.send("end early", name, "", countdown=1.5)
    task.revoke()
    assert ended(db, site, task.id, "cancelled").failures == []


def test_an_option_adds_the_message_and_the_traceback(server, db, tmp_path, name):
    options = {"store_tracebacks": True}
    site = new_site(server, tmp_path, "tracebacks", broker_transport_options=options)
    with site.app, site.worker("prefork", "-c", "1"):
        [failure] = ended(db, site, site.send("end early", name, "raise").id, "failed").failures
    assert failure.reason == "KeyError: 'secret card'"
    assert 'raise KeyError("secret card")' in failure.traceback


@each_ack
@pytest.mark.parametrize("pool", POOLS)
def test_a_task_that_fails_during_a_clean_stop_is_reported(server, db, tmp_path, task, pool):
    if pool == "prefork" and celery.VERSION < (5, 7):
        pytest.skip("on any broker, this Celery ignores the result of a task that ends in a stop")
    site = new_site(server, tmp_path, f"stop-{pool}-{task.split()[1]}")
    with site.app, site.worker(pool, "-c", "1") as worker:
        sent = [site.send(task, str(n), "raise in the stop") for n in range(8)]
        until(site.labels)
        if pool == "prefork":
            site.wait_for_reported_start()
        worker.terminate()
        assert worker.wait(30) == 0
    for n, one in enumerate(sent):
        outcome = db.story(site.topic, one.id).of("celery")
        if site.times(str(n)):
            assert outcome.status == "failed"
        else:
            assert outcome.status == "waiting"
