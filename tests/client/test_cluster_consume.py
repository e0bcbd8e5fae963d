"""Consuming from several nodes: deliveries, ack routing and credit sharing."""

from collections import Counter

import anyio
import pytest

from chronosdb.client import Event, NotFound
from chronosdb.client.consuming.membership import ROTATION_S
from chronosdb.client.network import leader_cache
from chronosdb.wire import messages as m
from tests.client.real_node import cluster_and_client, on_real_cluster, publish, take
from tests.client.virtual_time import both_backends

pytestmark = pytest.mark.long


@on_real_cluster
async def test_deliveries_come_from_every_leader(cluster, db) -> None:
    await publish(db, 60)
    async with db.consume("orders", group="g") as events:
        found = await take(events, 60)
        assert {event.message_id for event in found} == {f"e{i}" for i in range(60)}
        assert Counter(event.partition for event in found).keys() == {0, 1, 2}
        for event in found:
            await event.ack()
    assert cluster.settled == 60
    assert [len(node.got(m.Unsubscribe)) for node in cluster.nodes.values()] == [1, 1, 1]


@on_real_cluster
async def test_acks_go_to_the_leader_of_their_partition(cluster, db) -> None:
    await publish(db, 60)
    async with db.consume("orders", group="g") as events:
        count = 0
        async for batch in events.batches():
            await batch.ack()
            count += len(batch)
            if count == 60:
                break
    for node in cluster.nodes.values():
        assert all(cluster.leader(ack.partition) is node for ack in node.got(m.Ack))


@on_real_cluster
async def test_member_name_is_shared_across_nodes_and_unique_per_subscription(cluster, db) -> None:
    for _ in range(2):
        async with db.consume("orders", group="g"):
            pass
    names = [[s.member for s in node.got(m.Subscribe)] for node in cluster.nodes.values()]
    assert names[0] == names[1] == names[2]
    first, second = names[0]
    assert first
    assert first != second


@both_backends
async def test_joining_waits_for_every_node() -> None:
    """Otherwise a new group that starts at "latest" could miss events."""
    async with cluster_and_client() as (cluster, db), db.consume("orders", group="g"):
        assert [node.members for node in cluster.nodes.values()] == [1, 1, 1]


@on_real_cluster
async def test_a_topic_that_does_not_exist_is_not_found(db) -> None:
    with pytest.raises(NotFound, match="nothing"):
        async with db.consume("nothing", group="g"):
            raise AssertionError("not reached")


@both_backends
async def test_credits_are_split_and_never_exceeded() -> None:
    async with (
        cluster_and_client() as (cluster, db),
        db.consume("orders", group="g", credits=10) as events,
    ):
        await anyio.sleep(0.5)
        assert cluster.granted == [3, 3, 4]
        await publish(db, 300)
        held = await take(events, 10)
        with anyio.move_on_after(5) as waited:
            await anext(events)
        assert waited.cancelled_caught
        assert cluster.granted == [0, 0, 0]
        for event in held:
            await event.ack()
        assert len(await take(events, 10)) == 10


@on_real_cluster
async def test_single_credit_rotates_between_nodes(cluster, db) -> None:
    await publish(db, 30)
    async with db.consume("orders", group="g", credits=1) as events:
        for _ in range(30):
            with anyio.fail_after(4 * ROTATION_S):
                event = await anext(events)
            assert sum(cluster.granted) == 0
            assert cluster.leased == 1
            await event.ack()
    assert cluster.settled == 30


@both_backends
async def test_free_credits_reach_every_node() -> None:
    """The application holds two of the three credits throughout."""
    async with (
        cluster_and_client() as (cluster, db),
        db.consume("orders", group="g", credits=3) as events,
    ):
        await publish(db, 30)
        kept = await take(events, 2)
        for _ in range(28):
            with anyio.fail_after(4 * ROTATION_S):
                event = await anext(events)
            assert cluster.leased == 3
            await event.ack()
        assert cluster.settled == 28
        for event in kept:
            await event.ack()
        await anyio.sleep(1)
        assert cluster.granted == [1, 1, 1]


@both_backends
async def test_unused_credits_move_to_the_busy_node() -> None:
    async with (
        cluster_and_client() as (cluster, db),
        db.consume("orders", group="g", credits=9) as events,
    ):
        await db.publish_many("orders", [Event(payload=b"", key=b"one partition")] * 20)
        for _ in range(9):
            with anyio.fail_after(4 * ROTATION_S):
                await anext(events)
            leased = cluster.leased
            assert leased + sum(cluster.granted) <= 9
        assert leased == 9
        assert sum(cluster.granted) == 0


@both_backends
async def test_credits_do_not_move_while_every_node_has_some() -> None:
    async with cluster_and_client() as (cluster, db), db.consume("orders", group="g", credits=4):
        await anyio.sleep(1)
        before = cluster.total(m.Recall), cluster.total(m.Credit)
        await anyio.sleep(10)
        assert (cluster.total(m.Recall), cluster.total(m.Credit)) == before


@both_backends
async def test_acks_work_when_the_leader_cache_overflows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The cache must not evict topics that are in use."""
    monkeypatch.setattr(leader_cache, "MAX_KNOWN", 5)
    async with cluster_and_client() as (cluster, db), db.consume("orders", group="g") as events:
        await publish(db, 20)
        for number, event in enumerate(await take(events, 20)):
            await db.create_topic(f"of-customer-{number}")
            await event.ack()
        assert cluster.settled == 20
