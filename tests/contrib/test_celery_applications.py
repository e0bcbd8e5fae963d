"""The integration in a plain application, and in one that has the usual libraries around it."""

import json
import subprocess
import sys
import urllib.request
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.contrib.celery_support import Site, close_clients
from tests.process.harness import free_port
from tests.support.waiting import blocking_until as until

NEIGHBOURS = Path(sys.prefix, "celery-neighbours")
needs_neighbours = pytest.mark.skipif(not NEIGHBOURS.exists(), reason="`make soak` installs them")
pytestmark = pytest.mark.soak

RUNS = Counter(
    [
        "replacement",
        "flaky",
        "flaky",
        "flaky",
        "mail",
        "all",
        "committed",
        "retry",
        "task",
        "chain",
        "group",
        "chord",
        "nested",
        "refund",
    ]
)
_MIGRATE = "import celery_app; from django.core.management import call_command as c; c('migrate')"


def run(site, *arguments):
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=site.directory, env=site.environment, check=True, timeout=200)


def monitored(site):
    lines = (site.directory / "monitors").read_text().split("\n")[:-1]
    return {tuple(json.loads(line)) for line in lines}


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
@pytest.mark.parametrize("neighbours", [False, pytest.param(True, marks=needs_neighbours)])
def test_every_feature_works(server, name, tmp_path, pool, neighbours):
    url = f"chronos://{server}/{name}?nodes={server}"
    site = Site(url, tmp_path, neighbours=neighbours)
    if neighbours:
        run(site, "-c", _MIGRATE)
    with site.worker(pool, "-c", "2"):
        run(site, "-m", "celery_tour", server, f"{name}.celery")
        until(lambda: site.counts() >= RUNS)
    assert site.counts() == RUNS
    if neighbours:
        seen = {("sentry", "error"), ("ddtrace", "celery.run"), ("otel", "run/record")}
        assert monitored(site) >= seen


@needs_neighbours
def test_monitors_see_what_beat_sends(server, name, tmp_path):
    # Sentry monitors no interval below a minute, and a new entry of one is due on the next minute.
    entries = {"minutely": {"task": "record", "schedule": 60, "args": ["tick"]}}
    site = Site(f"chronos://{server}/{name}", tmp_path, neighbours=True, beat_schedule=entries)
    program = """if True:
        import datetime as dt
        from celery_app import app
        from chronosdb.contrib.celery import Scheduler
        scheduler = Scheduler(app)
        scheduler.tick()
        later = app.now() + dt.timedelta(minutes=1)
        app.now = lambda: later
        scheduler.tick()
    """
    run(site, "-c", _MIGRATE)
    run(site, "-c", program)
    with site.worker("solo"):
        until(lambda: ("sentry", "check-in ok") in monitored(site))
    assert ("sentry", "check-in in_progress") in monitored(site)
    assert ("ddtrace", "celery.beat.apply_entry") in monitored(site)


@needs_neighbours
def test_flower_shows_the_length_of_a_queue(server, name, tmp_path):
    site = Site(f"chronos://{server},{server}/{name}", tmp_path, task_queues=None)
    for _ in range(3):
        site.send("record", "waiting")
    close_clients()
    (tmp_path / "flowerconfig.py").write_text(
        "from flower.utils.broker import Broker\n"
        "from chronosdb.contrib.celery.flower import add_chronosdb\n"
        "add_chronosdb(Broker)\n"
    )
    port = free_port()
    program = f"""if True:
        import sys
        sys.path.append({str(NEIGHBOURS)!r})
        from celery.bin.celery import celery
        celery(["-A", "celery_app", "flower", "--address=127.0.0.1", "--port={port}"])
    """

    def get(path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://127.0.0.1:{port}{path}") as response:
            return response.read().decode()

    environment = site.environment | {"FLOWER_UNAUTHENTICATED_API": "true"}
    with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, env=environment) as flower:
        try:
            assert 'id="celery"' in until(lambda: get("/broker"))
            [queue] = json.loads(get("/api/queues/length"))["active_queues"]
        finally:
            flower.kill()
    assert queue["messages"] == 3
