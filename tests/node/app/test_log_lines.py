"""The node logs each important state change once."""

import logging
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.wire.errors import Overloaded
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

HOUR_MS = 3_600_000
SMALL: dict[str, Any] = {"segment_bytes": 1_000_000, "disk_reserve_bytes": 300_000}


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the messages logged at INFO or above since the last call."""
    lines = [r.getMessage() for r in caplog.records if r.levelno >= logging.INFO]
    caplog.clear()
    return lines


async def test_startup_and_new_topics_and_groups_are_logged_once(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, logger="chronosdb")
    async with topic_broker(clock, partitions=2) as (node, client):
        assert "topic t was created" in logged(caplog)
        await client.create_topic("t", 2)
        await client.subscribe()
        await client.publish(event("a", START_MS + HOUR_MS))
        assert logged(caplog) == ["group g of topic t was created"]
        await node.restart()
        lines = logged(caplog)
        assert "2 partitions of 1 topics are open; 1 events are pending" in lines
        await client.reconnect()
        await client.subscribe()
        assert logged(caplog) == []


async def test_rebuilding_views_is_logged(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="chronosdb")
    async with topic_broker(clock) as (node, client):
        await client.publish(event("a"))
        await node.stop()
        node.views.discard()
        caplog.clear()
        await node.start()
        assert any("rebuilt its state from all" in line for line in logged(caplog))


async def test_a_full_disk_and_its_recovery_are_logged_once(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="chronosdb")
    async with topic_broker(clock, **SMALL) as (node, client):
        node.disk.capacity = node.disk.used_bytes + 700_000
        refused = 0
        for n in range(100):
            try:
                await client.publish(event(f"e{n}", payload=b"x" * 20_000))
            except Overloaded:
                refused += 1
        assert refused > 10
        node.disk.capacity += 10_000_000
        await client.publish(event("room again", payload=b"x" * 20_000))
        about_space = [line for line in logged(caplog) if "disk" in line and "t/0:" in line]
        assert about_space == [
            "partition t/0: the disk is full; refusing publishes, but not consumer acks",
            "partition t/0: there is disk space again",
        ]


@pytest.mark.long
async def test_failed_checkpoints_are_logged_once_each_time_the_disk_fills(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="chronosdb")
    async with topic_broker(clock, **SMALL) as (node, client):
        for n in range(2):
            await client.publish(event(f"e{n}"))
            caplog.clear()
            node.disk.capacity = node.disk.used_bytes
            await node.wait(600_000)
            assert logged(caplog) == [
                "partition t/0: no disk space for a checkpoint; the next startup will be slower"
            ]
            node.disk.capacity += 10_000_000
            await node.wait(60_000)


@pytest.mark.long
@pytest.mark.parametrize("is_down", [False, True])
async def test_a_node_that_opens_its_replicas_is_not_reported_missing(
    nodes, monkeypatch, caplog, is_down
):
    add = ReplicaManager.add

    async def slowly(manager, *arguments):
        await trio.sleep(30 if manager is nodes["n3"].mode.replica_manager else 0)
        await add(manager, *arguments)

    await nodes.topic(replication=1)
    await nodes.stop()
    caplog.clear()
    if not is_down:
        monkeypatch.setattr(ReplicaManager, "add", slowly)
        nodes["n3"].launch()
    nodes["n1"].launch()
    nodes["n2"].launch()
    await trio.sleep(40)
    assert ("have no leader" in caplog.text) == is_down
