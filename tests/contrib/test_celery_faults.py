"""Celery through faults, on ChronosDB and, by hand, on RabbitMQ.

CHRONOSDB_TEST_RABBITMQ=1 pytest -s tests/contrib/test_celery_faults.py -k rabbitmq
CHRONOSDB_TEST_FAULTS=20 pytest -s tests/contrib/test_celery_faults.py -k under_load
"""

import os
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import trio

from chronosdb.client.sync import connect
from tests.contrib.celery_brokers import Chronos, Rabbit, on_chronos
from tests.contrib.celery_scenarios import ACKS, FAULTS, agreed, nodes_for, play
from tests.contrib.celery_support import Site
from tests.support.waiting import blocking_until as until

pytestmark = pytest.mark.soak

#: RabbitMQ's revocations live only in workers, so they end with the last one.
_FORGOTTEN = {f"{ack} {name}" for ack in ACKS for name in ("revoked", "revoked-step")}


def unexpected(fault: str, runs: Counter[str]) -> dict[str, int]:
    allowed = agreed(fault)
    return {one: runs[one] for one in {*allowed, *runs} if runs[one] not in allowed.get(one, ())}


async def runs_on_chronos(fault: str, directory) -> Counter[str]:
    def scenario(broker: Chronos) -> Counter[str]:
        if fault == "absent_broker":
            broker.url += "?timeout=3s"
        return play(broker, fault, directory / "on-chronos")

    return await on_chronos(directory / "nodes", nodes_for(fault), scenario)


@pytest.mark.parametrize("fault", FAULTS)
async def test_tasks_run_as_often_as_agreed(tmp_path, fault):
    assert unexpected(fault, await runs_on_chronos(fault, tmp_path)) == {}


@pytest.mark.skipif("CHRONOSDB_TEST_RABBITMQ" not in os.environ, reason="runs by hand")
@pytest.mark.filterwarnings("ignore")  # py-amqp leaves sockets of lost connections open.
@pytest.mark.parametrize("fault", FAULTS)
async def test_rabbitmq_agrees(tmp_path, fault):
    def runs_on_rabbitmq() -> Counter[str]:
        with Rabbit(tmp_path / "rabbit", nodes_for(fault)).running() as broker:
            return play(broker, fault, tmp_path / "on-rabbitmq")

    theirs = await trio.to_thread.run_sync(runs_on_rabbitmq)
    ours = await runs_on_chronos(fault, tmp_path)
    differences = {
        one: (theirs[one], ours[one]) for one in theirs | ours if theirs[one] != ours[one]
    }
    sys.stdout.write(f"\n{fault}, runs on RabbitMQ and on ChronosDB: {differences or 'equal'}\n")
    assert unexpected(fault, ours) == {}
    # RabbitMQ gives a running task to another worker when its connection ends.
    differing = _FORGOTTEN if fault == "killed_worker" else {"late running"}
    assert set(unexpected(fault, theirs)) <= differing


async def test_under_load_no_early_ack_task_runs_twice_and_no_task_is_lost(tmp_path):
    faults = int(os.environ.get("CHRONOSDB_TEST_FAULTS", "2"))
    stopping = threading.Event()
    sent = []

    def send(site: Site) -> None:
        for number in count():
            for ack in ACKS:
                site.send(ack, label := f"{ack} {number}", kwargs={"pause": 0.02})
                sent.append(label)
            if stopping.wait(0.01):
                return

    def scenario(broker: Chronos) -> Counter[str]:
        site = Site(f"{broker.url}?timeout=60s", tmp_path, task_ignore_result=True)
        with (
            site.app,
            site.worker("prefork", "-c", "2", "-Q", "celery"),
            site.worker("threads", "-c", "2", "-Q", "celery", name="two"),
            ThreadPoolExecutor(1) as threads,
        ):
            sender = threads.submit(send, site)
            try:
                for number in range(faults):
                    until(lambda before=len(site.labels()): len(site.labels()) > before + 50)  # noqa: B008
                    broker.stop(kill=number % 2 == 0)
                    broker.start()
                    until(broker.is_level, within_s=90)
            finally:
                stopping.set()
            sender.result()
            with connect(broker.nodes.servers) as db:
                until(lambda: db.group("celery", "celery").lag == 0, within_s=180)
            until(lambda: set(sent) <= set(site.labels()))
            time.sleep(0.5)
        return site.counts()

    runs = await on_chronos(tmp_path / "nodes", 3, scenario)
    repeated = Counter(label.split()[0] for label, times in runs.items() if times > 1)
    sys.stdout.write(f"\n{faults} faults, {len(sent)} tasks; ran more than once: {repeated}\n")
    assert set(runs) == set(sent)
    assert repeated["early"] == 0
