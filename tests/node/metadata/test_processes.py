"""The metadata of real processes."""

from contextlib import suppress
from itertools import count

import pytest
import trio

from chronosdb.client import ChronosError, connect
from tests.process.cluster_nodes import FOUNDERS, Cluster
from tests.support.waiting import until


@pytest.fixture
async def cluster(tmp_path):
    cluster = Cluster(tmp_path, ("--http", "off"))
    async with cluster.running():
        yield cluster


@pytest.mark.soak
async def test_kill_9_loses_nothing_acknowledged(cluster):
    acked = set()

    async def create_groups(db):
        for n in count():
            with suppress(ChronosError):
                await db.create_group("t", f"g{n}")
                acked.add(f"g{n}")
            await trio.sleep(0.02)

    async def raft_leader():
        return (await db.cluster.status()).leader

    async def acknowledges(more, within_s):
        goal = len(acked) + more
        await until(lambda: len(acked) >= goal, within_s)

    async with connect(cluster.servers) as db, trio.open_nursery() as nursery:
        await db.create_topic("t")
        nursery.start_soon(create_groups, db)
        for role in ("follower", "leader", "all"):
            await acknowledges(40, 60)
            leader = await until(raft_leader)
            follower = next(name for name in FOUNDERS if name != leader)
            victims = {"follower": [follower], "leader": [leader], "all": FOUNDERS}[role]
            await cluster.kill(*victims)
            if role != "all":
                await acknowledges(2, 10)
            await cluster.start(*victims)
        await acknowledges(2, 60)
        nursery.cancel_scope.cancel()

    async def all_agree():
        views = []
        for node in cluster.nodes.values():
            async with connect(node.process.address) as db:
                views.append({group.name for group in await db.groups("t")})
        return acked <= views[0] == views[1] == views[2]

    await until(all_agree)


@pytest.mark.soak
async def test_garbage_on_the_peer_port_only_closes_the_connection(tmp_path):
    cluster = Cluster(tmp_path, ("--http", "off"))
    async with cluster.running(["n1"]), connect(cluster.servers) as db:
        async with await trio.open_tcp_stream("127.0.0.1", cluster["n1"].peer_port) as stranger:
            await stranger.send_all(b"\x80\x04\x95" + b"\xff" * 100)
            with trio.fail_after(10):
                assert await stranger.receive_some() == b""
        assert (await db.create_topic("t")).name == "t"
