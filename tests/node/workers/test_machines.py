"""Real machines with workers: clusters of them, and conversions between the kinds of node."""

from __future__ import annotations

import pytest
import trio

from chronosdb.client import Event
from tests.process.harness import http_get, now_ms
from tests.process.machine_cluster import machine_cluster

EVENTS = 120


@pytest.fixture
async def cluster(tmp_path):
    async with machine_cluster(tmp_path) as machines:
        yield machines


async def fill(cluster, **settings):
    async with cluster.connect() as db:
        await db.create_topic("t", 6, **settings)
        due_ms = now_ms() + 3_600_000
        events = [
            Event(payload=b"x", message_id=f"e{n}", schedule_ts=due_ms) for n in range(EVENTS)
        ]
        await db.publish_many("t", events)


async def assert_whole(cluster):
    async with cluster.connect() as db:
        ids = [event.message_id async for event in db.pending("t")]
    assert sorted(ids) == sorted(f"e{n}" for n in range(EVENTS))


async def until_all_hold_replicas(cluster, count):
    def is_spread(status):
        return not status.moving and sum(node.copies > 0 for node in status.nodes) == count

    return await cluster.until(is_spread)


@pytest.mark.slow
async def test_a_standalone_node_gains_workers_and_loses_them_again(cluster):
    node = cluster.plan("solo")
    await node.restart()
    await fill(cluster)
    await node.restart(workers=2)
    await until_all_hold_replicas(cluster, 2)
    await node.restart(workers=1)
    await until_all_hold_replicas(cluster, 1)
    with trio.fail_after(30):
        while len(node.pids()) > 1:  # noqa: ASYNC110
            await trio.sleep(0.1)
    await assert_whole(cluster)
    assert await http_get(node.http, "/ready") == (200, "READY")


@pytest.mark.soak
async def test_standalone_workers_become_the_first_machine_of_a_cluster(cluster):
    first = cluster.plan("a", workers=2)
    await first.restart()
    await fill(cluster)
    moved = first.peer_address.replace("127.0.0.1", "127.0.0.2")
    await first.restart(node_id="a", peer_listen=moved, initial_cluster=f"a={moved}")
    await cluster.join("b", workers=2)
    status = await cluster.settled("worker-1", "worker-2", "b", "b.2")
    assert [node.machine for node in status.nodes] == ["b", "b", "a", "a"]

    await cluster.command("remove", "a", "--yes")
    assert await first.ended(30) == 1
    await cluster.settled("b", "b.2")
    await assert_whole(cluster)


@pytest.mark.soak
async def test_a_machine_gains_loses_and_regains_a_worker(cluster):
    await cluster.found("a", workers=1)
    await fill(cluster)
    await cluster["a"].restart(workers=2)
    await until_all_hold_replicas(cluster, 2)
    await cluster["a"].restart(workers=1)
    await cluster.settled("a")
    await cluster["a"].restart(workers=2)
    status = await until_all_hold_replicas(cluster, 2)
    assert [node.name for node in status.nodes] == ["a", "a.2-2"]
    assert [path.name for path in cluster["a"].data_dir.glob("worker-*")] == ["worker-2"]
    await assert_whole(cluster)


@pytest.mark.soak
async def test_a_worker_that_is_removed_is_replaced(cluster):
    await cluster.found("a", workers=2)
    await fill(cluster, replication=1)
    await cluster.command("remove", "a.2", "--yes")
    await cluster.settled("a", "a.2-2")
    await assert_whole(cluster)
