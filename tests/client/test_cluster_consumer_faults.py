"""Consuming from several nodes while they fail, refuse, or pass on their partitions."""

import anyio
import pytest

from chronosdb.client import LeaseLost, NotFound, NotLeader
from chronosdb.client.consuming.attachment import SubscriptionOptions
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.membership import FIRST_REFRESH_S
from chronosdb.client.consuming.node_subscription import NodeSubscription
from chronosdb.client.consuming.resuming import Resumer
from chronosdb.wire import messages as m
from tests.client.fake_cluster import (
    NAMES,
    FakeCluster,
    client_of,
    cluster_and_client,
    on_fake_cluster,
    running_cluster,
)
from tests.client.fake_node import fails_with, stays_silent
from tests.client.real_node import publish, take
from tests.client.virtual_time import both_backends


def settled(cluster: FakeCluster) -> int:
    return sum(len(cursor.settled) for cursor in cluster.cursors.values())


def granted(cluster: FakeCluster) -> dict[str, int]:
    """Return each node's unused credits."""
    return {
        name: sum(member.credits for member in node.members) for name, node in cluster.nodes.items()
    }


@on_fake_cluster
async def test_joining_does_not_wait_for_a_dead_node_for_ever(cluster, db) -> None:
    cluster.kill("n3")
    async with db.consume("orders", group="g"):
        assert [len(node.members) for node in cluster.nodes.values()] == [1, 1, 0]


@on_fake_cluster
async def test_join_reports_the_error_if_all_nodes_fail(cluster, db) -> None:
    for node in cluster.nodes.values():
        node.script(m.Subscribe, *[fails_with(NotLeader("not yet"))] * 1000)
    with pytest.raises(NotLeader, match="not yet"):
        async with db.consume("orders", group="g"):
            raise AssertionError("not reached")


@on_fake_cluster
async def test_the_loss_of_one_node_does_not_disturb_the_others(cluster, db) -> None:
    """Only the dead node's buffered events are redelivered."""
    await publish(db, 60)
    async with db.consume("orders", group="g") as events:
        await anyio.wait_all_tasks_blocked()
        cluster.kill("n2")
        await anyio.sleep(2)
        cluster.fail_over("n2", "n3")
        found = await take(events, 60)
        assert {event.message_id for event in found} == {f"e{i}" for i in range(60)}
        assert {(e.partition, e.attempt) for e in found} == {(0, 1), (1, 2), (2, 1)}
        assert cluster.total(m.Subscribe) == 3, "the new leader had a member already"


@on_fake_cluster
async def test_held_event_is_acked_at_the_new_leader(cluster, db) -> None:
    await publish(db, 60)
    async with db.consume("orders", group="g") as events:
        held = await take(events, 60)
        cluster.kill("n2")
        cluster.fail_over("n2", "n1")
        for event in held:
            await event.ack()
        assert settled(cluster) == 60


@both_backends
async def test_an_ack_waits_until_there_is_a_leader() -> None:
    """Acks for other partitions are not delayed."""
    async with cluster_and_client() as (cluster, db), anyio.create_task_group() as tasks:
        await publish(db, 60)
        async with db.consume("orders", group="g") as events:
            batches = events.batches()
            whole = [await anext(batches)]
            while sum(map(len, whole)) < 60:
                whole.append(await anext(batches))
            cluster.kill("n2")
            for batch in whole:
                tasks.start_soon(batch.ack)
            await anyio.sleep(1)
            elsewhere = len(cluster.cursor_of(0)) + len(cluster.cursor_of(2))
            assert settled(cluster) == elsewhere < 60
            cluster.fail_over("n2", "n1")
            await anyio.sleep(1)
            assert settled(cluster) == 60


@on_fake_cluster
async def test_node_with_stale_metadata_does_not_block_acks(cluster, db) -> None:
    await publish(db, 60)
    async with db.consume("orders", group="g") as events:
        held = await take(events, 60)
        await anyio.sleep(100)  # Let the refresh interval reach its maximum.
        refusal = fails_with(NotFound("no topic orders"))
        cluster["n2"].script(m.DescribeTopic, *[refusal] * 100)
        for peer in cluster["n2"].peers:
            peer.send(m.LeadersChanged("orders"))
        await anyio.sleep(0.1)
        with anyio.fail_after(1):
            for event in held:
                await event.ack()
        assert settled(cluster) == 60


@both_backends
async def test_lease_ends_with_a_leader_change() -> None:
    """The old leader stays up and keeps leading other partitions."""
    async with cluster_and_client(partitions=6) as (cluster, db):
        await publish(db, 60)
        async with db.consume("orders", group="g") as events:
            held = next(e for e in await take(events, 60) if e.partition == 1)
            cluster.lead("orders", 1, "n3", tell=False)
            for attempt in (held.extend(5), held.nack()):
                with pytest.raises(LeaseLost):
                    await attempt


@both_backends
async def test_subscription_follows_the_leader() -> None:
    async with (
        cluster_and_client(partitions=1) as (cluster, db),
        db.consume("orders", group="g") as events,
    ):
        cluster.lead("orders", 0, "n2")
        await anyio.sleep(0.5)
        assert [len(node.members) for node in cluster.nodes.values()] == [0, 1, 0]
        await publish(db, 5)
        assert [event.attempt for event in await take(events, 5)] == [1] * 5


@both_backends
async def test_unannounced_leader_change_is_detected() -> None:
    async with (
        cluster_and_client(partitions=1) as (cluster, db),
        db.consume("orders", group="g") as events,
    ):
        cluster.lead("orders", 0, "n2", tell=False)
        async with client_of(cluster, "n2") as other:
            await other.publish("orders", b"")
        with anyio.fail_after(20):
            await anext(events)


@both_backends
async def test_new_member_refreshes_leaders_early() -> None:
    """A member that joins during an election may have been given stale leaders."""
    async with (
        cluster_and_client(partitions=1) as (cluster, db),
        db.consume("orders", group="g"),
    ):
        cluster.lead("orders", 0, "n2", tell=False)
        await anyio.sleep(2 * FIRST_REFRESH_S)
        assert cluster.nodes["n2"].members


@on_fake_cluster
async def test_credits_move_when_nodes_come_and_go(cluster, db) -> None:
    for number in (1, 2):
        cluster.lead("orders", number, "n1")
    async with db.consume("orders", group="g", credits=9):
        assert granted(cluster) == {"n1": 9, "n2": 0, "n3": 0}
        cluster.lead("orders", 1, "n2")
        await anyio.sleep(1)
        assert sorted(granted(cluster).values()) == [0, 4, 5]
        cluster.lead("orders", 2, "n3")
        await anyio.sleep(1)
        assert granted(cluster) == {"n1": 3, "n2": 3, "n3": 3}
        cluster.kill("n2")
        cluster.fail_over("n2", "n1")
        await anyio.sleep(1)
        assert sorted(granted(cluster).values()) == [0, 4, 5]


@both_backends
async def test_permanent_error_ends_the_membership_on_all_nodes() -> None:
    async with cluster_and_client() as (cluster, db), db.consume("orders", group="g") as events:
        cluster.topics.clear()
        cluster["n2"].cut_all()
        with pytest.raises(NotFound):
            await anext(events)
        await anyio.wait_all_tasks_blocked()
        assert [node.members for node in cluster.nodes.values()] == [[], [], []]


@both_backends
async def test_a_member_without_leaders_waits_for_one() -> None:
    async with running_cluster() as cluster, client_of(cluster) as db:
        await db.create_topic("orders", 2)
        cluster.lead("orders", 0, "")
        cluster.lead("orders", 1, "")
        async with db.consume("orders", group="g") as events:
            cluster.lead("orders", 0, "n2")
            cluster.lead("orders", 1, "n3")
            await publish(db, 10)
            assert len(await take(events, 10)) == 10
            assert [len(node.members) for node in cluster.nodes.values()] == [0, 1, 1]


@both_backends
async def test_leaving_races_with_the_subscribe_response() -> None:
    """The response wakes the subscribing task before the cancellation does."""
    async with cluster_and_client() as (cluster, db), anyio.create_task_group() as tasks:
        cluster["n1"].script(m.Subscribe, stays_silent)
        options = SubscriptionOptions("orders", "g", "shared", "earliest", "member")
        inbox = Inbox(10)
        subscription = NodeSubscription(
            db._cluster,
            "n1:9000",
            number=1,
            options=options,
            inbox=inbox,
            resumer=Resumer(inbox, (), list),
            changed=lambda: None,
        )
        tasks.start_soon(subscription.keep)
        await anyio.wait_all_tasks_blocked()
        connection = await db._cluster.node("n1:9000")
        [subscribe] = cluster["n1"].got(m.Subscribe)
        connection._resolve(subscribe.request, m.Done(subscribe.request))
        subscription.leave()
        await anyio.wait_all_tasks_blocked()
        subscription.return_credits()
        assert not subscription.confirmed
        assert inbox.credits.granted == 0
        assert inbox.credits.spare == 10


@on_fake_cluster
async def test_acks_find_their_leaders_after_the_cluster_was_restored(cluster, db) -> None:
    """A restore from backup lowers the metadata version."""
    cluster.version = 100
    await db.topic("orders")
    async with db.consume("orders", group="g") as events:
        for name in NAMES:
            cluster.kill(name)
        await anyio.sleep(5)
        cluster.leaders = {("orders", n): NAMES[(n + 1) % 3] for n in range(3)}
        cluster.version = 50
        for name in NAMES:
            cluster[name].down = False
        await publish(db, 20)
        for event in await take(events, 20):
            await event.ack()
        assert settled(cluster) == 20
