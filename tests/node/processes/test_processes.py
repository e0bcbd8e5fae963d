"""Real supervisor and worker processes: routing, crashes and changes of the worker count."""

import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from bench.host import free_ports
from chronosdb.client import Client, Conflict, Event, connect
from tests.process.harness import Workers, http_get, now_ms

TOPIC = "orders"
PARTITIONS = 8
NAMES = ["worker-1", "worker-2"]


@pytest.fixture
async def two(tmp_path: Path) -> AsyncIterator[Workers]:
    """Start a supervisor with two workers."""
    async with AsyncExitStack() as stack:
        workers = await stack.enter_async_context(Workers(tmp_path))
        await workers.start()
        yield workers
        await workers.kill()
        await workers.gone()


def batch(first: int, count: int, due_ms: int) -> list[Event]:
    """Build events whose distinct ids spread them over the partitions."""
    return [
        Event(payload=f"event {n}".encode(), message_id=f"event-{n}", schedule_ts=due_ms)
        for n in range(first, first + count)
    ]


async def read_back(db: Client, count: int) -> None:
    """Consume and ack `count` events, and check their ids and payloads."""
    got: dict[str, bytes] = {}
    with trio.fail_after(20):
        async with db.consume(TOPIC, group="billing") as deliveries:
            async for some in deliveries.batches():
                got |= {event.message_id: bytes(event.payload) for event in some}
                await some.ack()
                if len(got) == count:
                    break
    assert got == {f"event-{n}": f"event {n}".encode() for n in range(count)}


@pytest.mark.long
async def test_two_workers_share_partitions_merge_metrics_and_stop_cleanly(two: Workers) -> None:
    async with connect(two.address) as db:
        await db.create_topic(TOPIC, partitions=PARTITIONS)
        led = {state.leader for state in await db.cluster.topic(TOPIC)}
        assert sorted(led) == NAMES
        await db.publish_many(TOPIC, batch(0, 400, now_ms()))
        await read_back(db, 400)
    assert await http_get(two.http, "/health") == (200, "OK")
    assert await http_get(two.http, "/ready") == (200, "READY")
    published = {
        sample.labels["worker"]: sample.value
        for family in text_string_to_metric_families((await http_get(two.http, "/metrics"))[1])
        for sample in family.samples
        if sample.name == "chronosdb_events_published_total"
    }
    assert sorted(published) == NAMES
    assert sum(published.values()) == 400
    assert await two.stop() == 0
    assert two.pids() == {}
    assert {name for name in NAMES if f"{name} chronosdb.node.app.node: " in two.log_text()} == set(
        NAMES
    )


async def until_led_by(db: Client, worker: str) -> None:
    """Wait until a worker leads a partition."""
    with trio.fail_after(20):
        while worker not in {s.leader for s in await db.cluster.topic(TOPIC)}:  # noqa: ASYNC110
            await trio.sleep(0.05)


async def publish_one(db: Client, key: bytes) -> int:
    """Publish one event due in an hour and return its partition."""
    return (await db.publish(TOPIC, b"", key=key, at=now_ms() + 3_600_000)).partition


async def key_away_from(db: Client, worker: str) -> bytes:
    """Return a key whose partition is not led by `worker`."""
    leaders = {state.partition: state.leader for state in await db.cluster.topic(TOPIC)}
    for key in (f"key-{n}".encode() for n in range(1000)):
        if leaders[await publish_one(db, key)] != worker:
            return key
    raise AssertionError(leaders)


async def kill_and_go_on(two: Workers, db: Client, victim: str, first: int) -> None:
    """Kill a worker, and check that the other keeps serving until it has restarted."""
    before = two.pids()
    async with connect(two.address) as other:
        key = await key_away_from(other, victim)
        os.kill(before[victim], signal.SIGKILL)
        await two.until_ready(no=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.publish_many, TOPIC, batch(first, 200, now_ms()))
            served = 0
            while (await http_get(two.http, "/ready"))[0] != 200:
                with trio.fail_after(10):
                    await publish_one(other, key)
                served += 1
            assert served > 0
    assert "lost its lease" not in two.log_text()
    assert f"the supervisor reports that worker {victim} has exited" in two.log_text()
    after = two.pids()
    assert {name for name in NAMES if after[name] != before[name]} == {victim}


@pytest.mark.soak
async def test_a_killed_worker_restarts_without_affecting_the_other(two: Workers) -> None:
    async with connect(two.address, timeout=30) as db:
        await db.create_topic(TOPIC, partitions=PARTITIONS)
        await db.publish_many(TOPIC, batch(0, 200, now_ms()))
        for number, victim in enumerate(NAMES, 1):
            await kill_and_go_on(two, db, victim, 200 * number)
        await read_back(db, 600)
    page = (await http_get(two.http, "/metrics"))[1]
    for name in NAMES:
        assert f'chronosdb_worker_restarts_total{{worker="{name}"}} 1.0' in page


@pytest.mark.long
@pytest.mark.parametrize(("mode", "statuses"), [("auto", [200, 503]), ("direct", [200])])
async def test_only_a_relayed_http_connection_outlasts_its_worker(tmp_path, mode, statuses) -> None:
    async with Workers(tmp_path) as workers:
        workers.options += ("--workers-http", mode)
        await workers.start()
        connection = HTTPConnection(workers.http, timeout=30)

        def list_topics() -> int:
            connection.request("GET", "/api/v1/topics")
            with connection.getresponse() as response:
                response.read()
                return response.status

        with closing(connection), suppress(ConnectionError):
            seen = [await trio.to_thread.run_sync(list_topics)]
            for pid in workers.pids().values():
                os.kill(pid, signal.SIGKILL)
            seen.append(await trio.to_thread.run_sync(list_topics))
        await workers.kill()
        await workers.gone()
    assert seen == statuses


@pytest.mark.soak
async def test_workers_end_with_their_supervisor_and_grow_in_number(two: Workers) -> None:
    """After `kill -9`, a start with more workers rebalances."""
    async with connect(two.address) as db:
        await db.create_topic(TOPIC, partitions=PARTITIONS)
        await db.publish_many(TOPIC, batch(0, 200, now_ms()))
    await two.kill()
    await two.gone()
    two.ask_for(3)
    await two.start()
    async with connect(two.address) as db:
        await until_led_by(db, "worker-3")
        await read_back(db, 200)


@pytest.mark.soak
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_workers_start_on_the_ipv6_wildcard_address(tmp_path: Path) -> None:
    first = free_ports(3)[0]
    async with Workers(tmp_path) as workers:
        workers.options = (
            *("--workers", "2"),
            *("--workers-port", str(first)),
            *("--peer-listen", workers.peers),
            *("--advertise", f"[::1]:{first}"),
            *("--http", "off"),
            "--insecure-i-know",
        )
        workers.address = f"[::]:{first}"
        await workers.start()
        async with connect(f"[::1]:{first}") as db:
            assert await db.create_topic(TOPIC, partitions=2)
        await workers.stop()


@pytest.mark.soak
async def test_a_worker_is_not_removed_but_drained(two: Workers) -> None:
    """A removed worker's name would be rejected forever, breaking every later start."""
    async with connect(two.address) as db:
        await db.create_topic(TOPIC, partitions=PARTITIONS)
        await db.publish_many(TOPIC, batch(0, 200, now_ms()))
        for force in (False, True):
            with pytest.raises(Conflict, match="start with fewer workers"):
                await db.cluster.remove("worker-2", force=force)
        with trio.fail_after(60):
            while await db.cluster.drain("worker-2"):  # noqa: ASYNC110 - as an operator does
                await trio.sleep(0.1)
    await two.stop()
    await two.gone()
    two.ask_for(1)
    await two.start()
    async with connect(two.address) as db:
        await read_back(db, 200)
