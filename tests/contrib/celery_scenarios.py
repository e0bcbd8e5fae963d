"""One Celery workload and six faults, written for any broker. The result is how often each task ran.

The worker "old" is running two tasks and has prefetched two when the fault strikes. All other tasks
wait in the broker. The worker "new" starts afterwards, while "old" is still busy.
"""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from celery import chain, chord
from kombu.exceptions import OperationalError

from tests.contrib.celery_brokers import Broker
from tests.contrib.celery_support import Site
from tests.support.waiting import blocking_until as until

ACKS: Final = ("early", "late")
#: The tasks that must run, with either kind of ack.
_RUN: Final = (
    "running",
    "prefetched",
    "queued",
    "countdown",
    "retried",
    "chain-1",
    "chain-2",
    "header-1",
    "header-2",
    "callback",
    "after",
)
#: Those that must not.
_DROPPED: Final = ("revoked", "revoked-step", "purged", "refused")

_FORK: Final = """
import os, sys
from celery_app import app

app.control.ping(timeout=20, limit=1)
app.tasks["total"].delay(1)
if (child := os.fork()) == 0:
    for ack in sys.argv[1:]:
        app.tasks[ack].delay(f"{ack} after")
    os._exit(0 if app.control.ping(timeout=20, limit=1) else 1)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@dataclass
class Run:
    """What a fault acts on."""

    broker: Broker
    site: Site
    old: subprocess.Popen
    start_new: Callable[[], object]

    def send_after(self) -> None:
        policy = {"max_retries": 60, "interval_start": 0.5, "interval_max": 1}
        for ack in ACKS:
            self.site.send(ack, f"{ack} after", retry_policy=policy)

    def go_on(self) -> None:
        """Continue once "old" is connected again."""
        self.send_after()
        until(lambda: self.site.app.control.ping(timeout=1, limit=1), within_s=90)
        self.start_new()


def restart(run: Run) -> None:
    run.broker.stop(kill=False)
    run.broker.start()
    run.go_on()


def failover(run: Run) -> None:
    run.broker.stop(kill=True)
    run.go_on()


def absent_broker(run: Run) -> None:
    run.broker.stop(kill=True)
    for ack in ACKS:
        try:
            run.site.send(ack, f"{ack} refused")
        except OperationalError:
            continue
        raise AssertionError("a task was accepted without a broker")
    run.broker.start()
    run.go_on()


def killed_worker(run: Run) -> None:
    os.killpg(run.old.pid, 9)
    run.old.wait()
    run.send_after()
    run.start_new()


def rolling_deploy(run: Run) -> None:
    run.start_new()
    run.old.terminate()
    run.send_after()


def fork(run: Run) -> None:
    command = [sys.executable, "-c", _FORK, *ACKS]
    subprocess.run(command, cwd=run.site.directory, env=run.site.environment, check=True)
    run.start_new()


FAULTS: Final = {
    one.__name__: one
    for one in (restart, failover, absent_broker, killed_worker, rolling_deploy, fork)
}


def nodes_for(fault: str) -> int:
    return 3 if fault == "failover" else 1


def agreed(fault: str) -> dict[str, set[int]]:
    """Return the numbers of runs that each task may have on ChronosDB."""
    counts = {f"{ack} {name}": {int(name in _RUN)} for ack in ACKS for name in (*_RUN, *_DROPPED)}
    if fault == "killed_worker":
        counts["late running"] = {2}
    return counts


def play(broker: Broker, fault: str, directory: Path) -> Counter[str]:
    """Run the workload through a fault, and count each task's runs."""
    directory.mkdir()
    settings = {"task_queues": None, "worker_prefetch_multiplier": 2, **broker.settings}
    site = Site(broker.url, directory, **settings)
    with site.app, ExitStack() as workers:
        for ack in ACKS:
            site.send(ack, f"{ack} running", kwargs={"wait": True})
        old = workers.enter_context(site.worker("prefork", "-c", "2", name="old"))
        until(lambda: len(site.labels()) == 2)
        _fill(site)

        def start_new() -> None:
            options = "-c", "2", "-Q", "celery,purged"
            workers.enter_context(site.worker("prefork", *options, name="new"))

        FAULTS[fault](Run(broker, site, old, start_new))
        until(lambda: {f"{ack} after" for ack in ACKS} <= set(site.labels()), within_s=90)
        (directory / "go").touch()
        wanted = {name: min(counts) for name, counts in agreed(fault).items()}
        until(lambda: site.counts() >= +Counter(wanted), within_s=90)
        _settle(site)
    return site.counts()


def _fill(site: Site) -> None:
    """Send the tasks that wait during the fault, then revoke and purge some."""

    def step(ack: str, name: str):
        return site.app.tasks[ack].si(f"{ack} {name}")

    for ack in ACKS:
        step(ack, "prefetched").delay()
    inspect = site.app.control.inspect(timeout=20, limit=1)
    until(lambda: len(inspect.reserved()["old@test"]) == 2)
    revoked = []
    for ack in ACKS:
        step(ack, "queued").delay()
        step(ack, "countdown").apply_async(countdown=3)
        site.send(ack, f"{ack} retried", kwargs={"retries": 2})
        steps = [step(ack, name) for name in ("chain-1", "chain-2", "revoked-step")]
        revoked += [chain(*steps).delay().id, step(ack, "revoked").delay().id]
        chord([step(ack, "header-1"), step(ack, "header-2")], step(ack, "callback")).delay()
        step(ack, "purged").apply_async(queue="purged")
    assert site.app.control.revoke(revoked, reply=True, limit=1, timeout=20)
    with site.app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge("purged") == len(ACKS)


def _settle(site: Site) -> None:
    """Wait until no worker holds a task, so that a second run would have shown."""

    def is_idle() -> bool:
        before = site.counts()
        inspect = site.app.control.inspect(timeout=0.5)
        replies = [inspect.reserved(), inspect.active()]
        time.sleep(0.2)
        is_empty = all(reply and not any(reply.values()) for reply in replies)
        return is_empty and site.counts() == before

    until(is_idle)
