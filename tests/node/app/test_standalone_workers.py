"""The workers of a standalone node are one machine, which no other can take over from."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Conflict, Timeout
from chronosdb.node.datadir.worker_identity import WorkersIdentity, write_workers_identity
from chronosdb.testing.machine import DATA_DIR
from tests.support.in_cluster import unstarted_cluster


@asynccontextmanager
async def workers(_clock, **settings):
    async with unstarted_cluster("worker-1", "worker-2", replication=1, **settings) as nodes:
        for node in nodes.nodes.values():
            node.disk.mkdir(DATA_DIR)
            write_workers_identity(node.disk, DATA_DIR, WorkersIdentity(1, "c", 2, ""))
        await nodes.start()
        await trio.sleep(3)
        async with nodes.library() as db:
            await db.create_topic("t", 2)
            yield nodes, db


@pytest.mark.long
async def test_workers_wait_out_a_full_disk(autojump_clock):
    async with workers(autojump_clock, lease_ms=30_000) as (nodes, db):
        await db.publish("t", b"", after="1d")
        for node in nodes.running:
            node.disk.capacity = 0
        with pytest.raises(Timeout):
            await db.create_topic("later")
        await trio.sleep(40)
        assert len(nodes.running) == 2
        for node in nodes.running:
            node.disk.capacity = 1 << 40
        await trio.sleep(5)
        await db.create_topic("later")
        await db.publish("t", b"", after="1d")
        assert await db.count_pending("t") == 2


@pytest.mark.long
async def test_a_split_needs_space_for_the_copies_of_all_workers(autojump_clock):
    async with workers(autojump_clock, disk_reserve_bytes=1 << 20) as (nodes, db):
        for number in range(20):
            await db.publish("t", bytes(50_000), message_id=str(number))
        for node in nodes.running:
            node.disk.capacity = node.disk.used_bytes + (1 << 20) + 1_600_000
        with pytest.raises(Conflict, match="free or add disk space"):
            await db.split_topic("t", 4, dry_run=True)
