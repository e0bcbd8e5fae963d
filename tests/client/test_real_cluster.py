"""The client against three real nodes, with crashes and network partitions."""

from contextlib import nullcontext, suppress

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Client, Event
from chronosdb.client.publishing import columns
from chronosdb.client.publishing import publisher as publishing
from chronosdb.raft import DeleteTopic
from chronosdb.wire.errors import ChronosError, NotFound
from tests.client.real_cluster import PARTITIONS, lose_a_leader, nodes_and_client
from tests.support.in_cluster import Cluster, cluster


def events(count: int) -> list[Event]:
    return [Event(payload=b"x" * 100, message_id=f"e{i}") for i in range(count)]


@pytest.mark.long
async def test_large_publish_survives_a_leader_crash(clock: MockClock) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(columns, "FRAME_EVENTS", 20)
        patch.setattr(publishing, "IN_FLIGHT_BYTES", 10_000)
        async with nodes_and_client(clock) as (nodes, db), trio.open_nursery() as nursery:
            nursery.start_soon(lose_a_leader, nodes)
            results = []
            for part in range(10):
                batch = [Event(payload=b"", message_id=f"{part}-{i}") for i in range(300)]
                results += await db.publish_many("t", batch)
                await trio.sleep(0.01)
            assert len({(r.partition, r.offset) for r in results}) == 3_000
            stored = [event.message_id async for event in db.replay("t")]
            assert sorted(stored) == sorted(r.message_id for r in results)


@pytest.mark.long
async def test_consumer_survives_a_leader_crash(clock: MockClock) -> None:
    async with nodes_and_client(clock) as (nodes, db):
        await db.publish_many("t", events(100))
        async with db.consume("t", group="g", credits=30) as deliveries:
            seen = set()
            held = [await anext(deliveries) for _ in range(30)]
            await lose_a_leader(nodes)
            for event in held:
                await event.ack()
                seen.add(event.message_id)
            with trio.fail_after(20):
                async for event in deliveries:
                    await event.ack()
                    seen.add(event.message_id)
                    if len(seen) == 100:
                        break
        group = await db.group("t", "g")
        assert sum(partition.lag for partition in group.partitions) == 0


@pytest.mark.long
async def test_leadership_transfer_causes_no_redelivery(clock: MockClock) -> None:
    async with nodes_and_client(clock) as (nodes, db), db.consume("t", group="g") as deliveries:
        for round_ in range(2):
            info = await nodes.wait_for_leaders("t")
            to = next(n for n in nodes.nodes if n != info.leaders[0])
            await db.cluster.transfer(to, topic="t", partition=0)
            await trio.sleep(3)
            batch = [Event(payload=b"", message_id=f"{round_}-{i}") for i in range(20)]
            await db.publish_many("t", batch)
            with trio.fail_after(10):
                found = [await anext(deliveries) for _ in range(20)]
            assert {event.attempt for event in found} == {1}
            for event in found:
                await event.ack()


@pytest.mark.long
async def test_replay_survives_a_leader_crash(clock: MockClock) -> None:
    async with nodes_and_client(clock) as (nodes, db):
        await db.publish_many("t", events(400))
        replay = db.replay("t", by="published")
        found = [(await anext(replay)).message_id for _ in range(50)]
        await lose_a_leader(nodes)
        found += [event.message_id async for event in replay]
        assert len(found) == 400
        assert set(found) == {f"e{i}" for i in range(400)}


@pytest.mark.long
@pytest.mark.parametrize("acks", ["leader", "quorum", "all"])
async def test_publish_succeeds_at_each_acks_level(clock: MockClock, acks: str) -> None:
    async with nodes_and_client(clock) as (_, db):
        assert not (await db.publish("t", b"", acks=acks)).duplicate


@pytest.mark.long
@pytest.mark.parametrize("recreated", [False, True])
async def test_consumer_handles_the_deletion_of_its_topic(
    clock: MockClock, *, recreated: bool
) -> None:
    """The consumer gets NotFound, or events from a recreated topic with the same name."""
    async with nodes_and_client(clock) as (nodes, db), db.consume("t", group="g") as deliveries:
        raft_leader = await nodes.raft_leader()
        await raft_leader.mode.metadata.change(DeleteTopic("t", raft_leader.view.topics["t"].id))
        if recreated:
            async with nodes.library("other") as other:
                await other.create_topic("t", PARTITIONS, replication=3)
                await other.publish("t", b"", message_id="e")
        with trio.fail_after(20), nullcontext() if recreated else pytest.raises(NotFound):
            assert (await anext(deliveries)).message_id == "e"


@pytest.mark.long
async def test_ack_does_not_apply_to_a_recreated_topic(clock: MockClock) -> None:
    async with nodes_and_client(clock) as (nodes, db), db.consume("t", group="g") as deliveries:
        await db.publish("t", b"old", message_id="e")
        old = await anext(deliveries)
        raft_leader = await nodes.raft_leader()
        await raft_leader.mode.metadata.change(DeleteTopic("t", raft_leader.view.topics["t"].id))
        async with nodes.library("other") as other:
            await other.create_topic("t", PARTITIONS, replication=3)
            await other.publish("t", b"new", message_id="e")
            with trio.fail_after(20):
                new = await anext(deliveries)
            assert new.payload == b"new"
            assert new.position == old.position
            await old.ack()
            assert [p.lag for p in (await other.group("t", "g")).partitions if p.end] == [1]
            await new.ack()
            assert [p.lag for p in (await other.group("t", "g")).partitions if p.end] == [0]


async def _led_by_n1(nodes: Cluster, operator: Client) -> None:
    """Create the topic "t" with one partition, led by n1."""
    await operator.create_topic("t", 1, replication=3)
    await _led_by(nodes, operator, "n1")


async def _led_by(nodes: Cluster, operator: Client, name: str) -> None:
    with trio.fail_after(60):
        while (await nodes.wait_for_leaders("t")).leaders != (name,):
            with suppress(ChronosError):
                await operator.cluster.transfer(name, topic="t", partition=0)
            await trio.sleep(1)


@pytest.mark.long
async def test_client_leaves_a_partitioned_leader(clock: MockClock) -> None:
    """The client is connected only to the old leader, which keeps responding."""
    async with cluster(clock) as nodes, nodes.library("operator") as operator:
        await _led_by_n1(nodes, operator)
        async with (
            nodes.library("publisher") as publisher,
            nodes.library("consumer") as consumer,
            consumer.consume("t", group="g") as deliveries,
        ):
            await publisher.publish("t", b"", message_id="before")
            await (await anext(deliveries)).ack()
            nodes.hosts.cut("n1", "n2")
            nodes.hosts.cut("n1", "n3")
            await publisher.publish("t", b"", message_id="after")
            with trio.fail_after(60):
                assert (await anext(deliveries)).message_id == "after"
            nodes.hosts.heal()


@pytest.mark.long
async def test_client_with_two_connections_leaves_a_partitioned_leader(clock: MockClock) -> None:
    """Restarting the other nodes moves the default connection to that leader."""
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(partitions=3)
        async with trio.open_nursery() as nursery:

            async def publish() -> None:
                while True:
                    with suppress(ChronosError):
                        await db.publish("t", b"")
                    await trio.sleep(0.1)

            nursery.start_soon(publish)
            await nodes["n1"].stop()
            await trio.sleep(15)
            await nodes["n2"].stop()
            nodes.hosts.isolate("n3", ["n1", "n2"])
            for name in ("n1", "n2"):
                nodes[name].launch()
            for name in ("n1", "n2"):
                await nodes[name].settled()
            await trio.sleep(8)
            nursery.cancel_scope.cancel()
        with trio.fail_after(1):
            await db.publish("t", b"")
        nodes.hosts.heal()


@pytest.mark.long
async def test_following_replay_leaves_a_partitioned_leader(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library("operator") as operator:
        await _led_by_n1(nodes, operator)
        async with nodes.library("publisher") as publisher, nodes.library("reader") as reader:
            await publisher.publish("t", b"", message_id="before")
            events = reader.replay("t", follow=True)
            assert (await anext(events)).message_id == "before"
            with trio.move_on_after(1):
                await anext(events)
            nodes.hosts.isolate("n1", ["n2", "n3"])
            await publisher.publish("t", b"", message_id="after")
            with trio.fail_after(60):
                assert (await anext(events)).message_id == "after"
            nodes.hosts.heal()


@pytest.mark.long
async def test_an_ack_from_before_a_reset_does_not_count_at_the_next_leader(
    clock: MockClock,
) -> None:
    """A reset must also redeliver events that were being processed."""
    async with cluster(clock) as nodes, nodes.library("operator") as operator:
        await _led_by_n1(nodes, operator)
        await operator.publish("t", b"", message_id="e")
        async with (
            nodes.library("consumer") as consumer,
            consumer.consume("t", group="g", credits=1) as deliveries,
        ):
            held = await anext(deliveries)
            await operator.reset_group("t", "g", to="earliest", force=True)
            await _led_by(nodes, operator, "n2")
            await held.ack()
            with trio.fail_after(10):
                again = await anext(deliveries)
            assert again.message_id == "e"
            await again.ack()
            with trio.move_on_after(60):
                await anext(deliveries)
                pytest.fail("an acked event was redelivered")


@pytest.mark.long
async def test_admin_request_avoids_a_partitioned_node_after_a_failure(clock: MockClock) -> None:
    async with cluster(clock) as nodes, nodes.library() as db:
        await db.create_topic("t", 1)
        nodes.hosts.isolate("n1", ["n2", "n3"])
        await trio.sleep(5)
        with pytest.raises(ChronosError):
            await db.create_topic("u", 1, replication=1)
        await db.create_topic("u", 1, replication=1)
        nodes.hosts.heal()
