"""A client behind one address stays with its store, whatever is at the advertised addresses (I39)."""

import pytest
import trio

from chronosdb.testing.network import AnyioStream
from tests.node.groups.running_jobs import join, publish, received, start
from tests.support.in_cluster import cluster
from tests.support.machines import connect_library
from tests.support.secured import secured_cluster

pytestmark = pytest.mark.long


class Tunnel:
    """Leads to one node. At every other address is the node `stranger`, or else silence."""

    def __init__(self, node, stranger=None):
        self.node = node
        self._stranger = stranger
        self._streams = []

    def connect(self):
        return connect_library(self.node, "tunnel:9000", self._dial)

    async def _dial(self, host, _port):
        if host != "tunnel":
            if self._stranger is None:
                await trio.sleep_forever()
            return AnyioStream(await self._stranger.dial())
        if self.node is None:
            raise ConnectionRefusedError
        self._streams.append(await self.node.dial())
        return AnyioStream(self._streams[-1])

    async def restart(self, seconds=0):
        node, self.node = self.node, None
        while self._streams:
            await self._streams.pop().aclose()
        await trio.sleep(seconds)
        self.node = node


@pytest.mark.parametrize("seconds", [0, 3])
@pytest.mark.parametrize("name", [{}, {"cluster_name": "laptop"}])
async def test_a_broken_tunnel_does_not_move_a_client_to_a_stranger(clock, name, seconds):
    async with cluster(clock, "n1") as server, cluster(clock, "n1", seed=7, **name) as laptop:
        await laptop.topic(partitions=1)
        async with (tunnel := Tunnel(server.any, laptop.any)).connect() as db:
            await db.create_topic("t")
            await tunnel.restart(seconds)
            await publish(db, "a")
            async with server.library() as direct:
                assert await direct.get("t", "a")
            await db.delete_topic("t")
        assert "t" in laptop.any.view.topics


async def test_a_client_follows_a_new_store_at_the_address_that_it_was_given(clock):
    async with cluster(clock, "n1") as old, cluster(clock, seed=7) as new:
        await new.topic(partitions=1)
        async with (tunnel := Tunnel(old.any)).connect() as db, new.library() as direct:
            await db.create_topic("t")
            tunnel.node = new.any
            await tunnel.restart()
            await publish(db, "a")
            assert await direct.get("t", "a")


async def test_a_strangers_rejection_is_not_the_clusters(clock):
    async with cluster(clock, seed=7) as server, secured_cluster(clock) as (laptop, _):
        await server.topic()
        async with Tunnel(server.any, laptop.any).connect() as db:
            receipts = [await db.publish("t", b"", message_id=f"m{n}") for n in range(12)]
            assert {one.partition for one in receipts} == {0, 1, 2}


async def test_the_first_reconnect_does_not_wait_for_a_silent_address(clock):
    async with cluster(clock, "n1") as server, (tunnel := Tunnel(server.any)).connect() as db:
        await db.create_topic("t")
        with trio.fail_after(1.5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tunnel.restart, 0.7)
                await trio.sleep(0.1)
                await publish(db, "a")


async def test_a_job_outlasts_the_first_reconnect(clock):
    async with cluster(clock, "n1") as server, (tunnel := Tunnel(server.any)).connect() as db:
        await db.create_topic("t")
        await publish(db, "a")
        async with join(db) as busy, server.library() as direct:
            await start(busy)
            async with join(direct) as idle:
                await tunnel.restart()
                assert await received(idle, 3) == []
