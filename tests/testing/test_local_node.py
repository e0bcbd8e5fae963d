"""`LocalNode`: real clients in real time, and a clock that the test moves."""

import asyncio
import os
import shutil
import subprocess
import sys
import threading
import time
import warnings
from pathlib import Path

import httpx
import pytest

from chronosdb.client import RetryLater, Worker, connect, sync
from chronosdb.testing import LocalNode
from tests.support.soak import soak_after
from tests.testing.marks import needs_time_machine_3
from tests.tidy.repository import ROOT

DAY_MS = 86_400_000


def test_events_fire_at_their_own_times_within_one_advance(chronos_node):
    with sync.connect(chronos_node.address) as db:
        db.create_topic("t")
        for days in (20, 10, 40):
            db.publish("t", b"", message_id=f"after-{days}", after=f"{days}d")
        with db.consume("t", group="g"):
            chronos_node.advance(days=30)
            assert [one.message_id for one in chronos_node.deliveries] == ["after-10", "after-20"]
    assert all(0 <= one.lateness_ms < 60_000 for one in chronos_node.deliveries)


def test_a_delay_counts_from_the_advanced_time_until_the_node_stops():
    began_s = time.time()
    with LocalNode() as node, sync.connect(node.address) as db:
        db.create_topic("t")
        node.advance(days=30)
        db.publish("t", b"", message_id="a", after="1d")
        assert db.get("t", "a").state == "pending"
        assert time.time() > began_s + 30 * 86_400
    assert time.time() < began_s + 3600


@needs_time_machine_3
def test_a_running_handler_keeps_its_lease_through_an_advance(chronos_node):
    with sync.connect(chronos_node.address) as db:
        db.create_topic("t")
        db.publish("t", b"", after="1d")
        with db.consume("t", group="g") as events:
            chronos_node.advance(days=30)
            next(iter(events)).ack()
        assert [one.attempt for one in chronos_node.deliveries] == [1]


def test_a_schedule_has_each_occurrence(chronos_node):
    with sync.connect(chronos_node.address) as db:
        db.create_topic("t")
        db.schedules.put("daily", "t", b"", every="1d")
        chronos_node.advance(days=7, hours=1)
        assert len(list(db.replay("t", by="fired"))) in {7, 8}


@needs_time_machine_3
def test_a_worker_on_the_tests_own_event_loop_is_retried_after_an_advance(chronos_node):
    worker = Worker()
    attempts = []

    @worker.handler("t", group="g")
    async def handle(event):
        attempts.append(event.attempt)
        assert event.attempt == 2

    async def scenario():
        async with connect(chronos_node.address) as db:
            await db.create_topic("t", backoff_ms=3_600_000, backoff_max_ms=3_600_000)
            await db.publish("t", b"")
            async with worker.running(db):
                for expected in ([1], [1, 2]):
                    await asyncio.to_thread(chronos_node.wait_until_handled, "t")
                    assert attempts == expected
                    chronos_node.advance(hours=2)

    asyncio.run(scenario())


@needs_time_machine_3
def test_handlers_run_at_their_own_times_if_the_advance_waits_for_them(chronos_node):
    worker = Worker()
    hours = []
    began_s = time.time()

    @worker.handler("t", group="g")
    async def handle(event):
        await asyncio.sleep(0.02)
        hours.append(round((time.time() - began_s) / 3600))
        if event.attempt < 3:
            raise RetryLater(3600)

    async def scenario():
        async with connect(chronos_node.address) as db:
            await db.create_topic("t")
            await db.publish("t", b"", after="1d")
            async with worker.running(db):
                await asyncio.to_thread(chronos_node.advance, days=2, wait_for="t")

    asyncio.run(scenario())
    assert hours == [24, 25, 26]


def test_waiting_in_vain_names_the_group(chronos_node):
    with sync.connect(chronos_node.address) as db:
        db.create_topic("t")
        db.publish("t", b"")
        with pytest.raises(TimeoutError, match="has no group"):
            chronos_node.wait_until_handled("t", timeout=0)
        db.create_group("t", "idle")
        with pytest.raises(TimeoutError, match="group 'idle'"):
            chronos_node.wait_until_handled("t", timeout=0.01)


def test_the_http_api_and_the_environment_name_the_node(chronos_node):
    assert os.environ["CHRONOS_SERVER"] == chronos_node.address
    assert httpx.put(f"{chronos_node.url}/api/v1/topics/t", json={}).is_success
    with sync.connect(chronos_node.address) as db:
        assert [topic.name for topic in db.topics()] == ["t"]


def test_time_only_goes_forward(chronos_node):
    with pytest.raises(ValueError, match="in the past"):
        chronos_node.advance_to(chronos_node.now_ms - DAY_MS)
    with pytest.raises(ValueError, match="in the past"):
        chronos_node.advance(days=-1)
    chronos_node.advance()


def test_a_wrong_setting_fails_the_start_and_leaves_no_thread():
    with pytest.raises(TypeError, match="no_such"), LocalNode(no_such=1):
        pytest.fail("it started")
    for thread in threading.enumerate():
        if thread.name == "chronosdb-local-node":
            thread.join(10)
            assert not thread.is_alive()


@pytest.mark.parametrize("framework", soak_after(1, ["celery", "fastapi", "django"]))
def test_the_example_passes(tmp_path, framework):
    shutil.copy(ROOT / f"docs/examples/testing/test_{framework}_reminder.py", tmp_path)
    command = [Path(sys.executable).with_name("pytest"), "-q", "-pno:schemathesis"]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=180, check=False
    )
    assert "1 passed" in done.stdout, done.stdout


def test_an_old_time_machine_gives_a_warning_only_beside_asyncio(chronos_node, monkeypatch):
    monkeypatch.setattr("chronosdb.testing.local_node.version", lambda _name: "2.16.0")
    with warnings.catch_warnings(action="error"), sync.connect(chronos_node.address):
        chronos_node.advance(seconds=1)
    with pytest.warns(UserWarning, match="time-machine 2.16.0"):
        asyncio.run(asyncio.to_thread(chronos_node.advance, seconds=1))
