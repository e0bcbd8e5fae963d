"""Celery's popular libraries on ChronosDB, and on Redis as its twin. `pytest -s` prints the table.

Two workers begin on a backlog. Then the queue is paused, and then the broker is restarted.
"""

import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest
import trio

from tests.contrib.celery_brokers import Redis, on_chronos, redis_server
from tests.contrib.celery_support import Site
from tests.support.waiting import blocking_until as until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
    pytest.mark.skipif(
        not Path(sys.prefix, "celery-neighbours").exists(), reason="`make soak` installs them"
    ),
]

LABELS = [str(number) for number in range(250)]
#: The interval at which celery-batches flushes. No library is quiet for longer while it has work.
FLUSH_S = 10


class Outcome(NamedTuple):
    runs: Counter[str]
    #: Until each task's first start, from when the work could begin. In ascending order.
    waits_s: list[float]
    outage_s: float

    def __str__(self) -> str:
        repeated = sum(count > 1 for count in self.runs.values())
        waits = f"median {median(self.waits_s):.1f} s, last {max(self.waits_s):.1f} s"
        return f"{len(self.runs)} ran, {repeated} twice, {waits}, down for {self.outage_s:.1f} s"


def play(broker, library, directory) -> Outcome:
    directory.mkdir()
    with ExitStack() as stack:
        # By default, two of the libraries would keep their own data at the broker's URL.
        store = stack.enter_context(redis_server(directory))
        settings = {"singleton_backend_url": store, "redbeat_redis_url": store}
        settings |= {"task_queues": None, "task_ignore_result": True, "beat_schedule": {}}
        site = Site(broker.url, directory, library=library, **settings)
        site.custom_pool = "celery_libraries:AsyncIOPool"
        program = "import sys, celery_app; list(map(celery_app.send, sys.argv[1:]))"
        command = [sys.executable, "-c", program, *LABELS]
        subprocess.run(command, cwd=directory, env=site.environment, check=True, timeout=120)
        pool = "custom" if library == "celery-aio-pool" else "prefork"
        sent_s = time.time()
        if has_beat := library == "celery-redbeat":
            stack.enter_context(site.command("beat"))
        for name in ("one", "two"):
            stack.enter_context(site.worker(pool, "-c", "2", "--without-mingle", name=name))
        began_s = sent_s if has_beat else time.time()
        until(site.labels)
        broker.pause(1)
        assert len(set(site.labels())) < len(LABELS)
        stopped_s = time.time()
        broker.stop(kill=False)
        broker.start()
        outage_s = time.time() - stopped_s
        wait_until_quiet(site)
    waits_s = sorted(max(0, site.times(label)[0] - began_s) for label in site.counts())
    return Outcome(site.counts(), waits_s, outage_s)


def wait_until_quiet(site) -> None:
    """Wait until a second run would have shown. Redis may keep some tasks for an hour."""
    before = -1
    while before < len(site.labels()):
        before = len(site.labels())
        time.sleep(FLUSH_S + 2)


@pytest.mark.parametrize(
    "library",
    ["celery-batches", "celery-singleton", "celery-redbeat", "celery-aio-pool", "own-request"],
)
async def test_no_task_runs_more_often_or_much_later_than_on_redis(tmp_path, library):
    def on_redis() -> Outcome:
        with Redis(tmp_path).running() as broker:
            return play(broker, library, tmp_path / "on-redis")

    theirs = await trio.to_thread.run_sync(on_redis)
    ours = await on_chronos(
        tmp_path / "nodes", 1, lambda broker: play(broker, library, tmp_path / "on-chronos")
    )
    sys.stdout.write(f"\n| {library} | Redis: {theirs} | ChronosDB: {ours} |\n")
    assert ours.runs == Counter(LABELS)
    later_s = max(own - other for own, other in zip(ours.waits_s, theirs.waits_s, strict=False))
    assert later_s <= ours.outage_s + FLUSH_S
