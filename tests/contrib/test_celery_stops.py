"""A Celery task that `cancel(running=True)` has stopped, in real workers."""

import celery
import pytest

from chronosdb.client.sync import connect
from tests.contrib.celery_support import Site, close_clients
from tests.support.soak import soak
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def db(server):
    with connect(server) as client:
        yield client
    close_clients(server)


@pytest.fixture(scope="module", params=["prefork", *map(soak, ("threads", "gevent", "solo"))])
def site(request, server, tmp_path_factory):
    site = Site(f"chronos://{server}/{request.param}", tmp_path_factory.mktemp("site"))
    site.topic = f"{request.param}.celery"
    with site.app, site.worker(request.param, "-c", "1"):
        yield site


def start(site, label, way, **options):
    task = site.send("unlucky", label, way, **options)
    until(lambda: site.times(label))
    return task


def runs_after_failing(site, db, label):
    """Let a task fail, and count its runs once every queue is empty."""
    (site.directory / label).touch()
    topics = site.topic, site.topic.replace("celery", "mail")
    until(lambda: not any(db.group(topic, "celery").lag for topic in topics))
    return len(site.times(label))


@pytest.mark.parametrize("way", ["automatic", "explicit", "moved", "death"])
def test_a_stopped_task_is_not_retried(site, db, name, way):
    if way == "death" and not (site.topic.startswith("prefork") and celery.VERSION >= (5, 7)):
        pytest.skip("only the prefork pool of Celery 5.7 retries a task whose process has died")
    task = start(site, name, way, headers={"chronos_key": "acme"})
    db.cancel(site.topic, task.id, key="acme", running=True)
    assert runs_after_failing(site, db, name) == 1
    assert db.story(site.topic, task.id, key="acme").of("celery").stop_ts
    assert not list(db.dlq.list(site.topic))
    if celery.VERSION >= (5, 7):
        until(lambda: task.state == "FAILURE")


def test_a_stop_spares_a_later_task_with_the_same_id(site, db, name):
    start(site, name, "automatic", task_id=name)
    db.cancel(site.topic, name, running=True)
    site.send("unlucky", later := f"{name} again", "automatic", task_id=name, countdown=0.01)
    (site.directory / name).touch()
    until(lambda: site.times(later))
    assert runs_after_failing(site, db, later) == 2
    assert len(site.times(name)) == 1
