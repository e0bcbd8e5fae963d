"""Topic deletion on a standalone node, including races and crashes."""

from contextlib import suppress
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Conflict, NotFound, Overloaded
from chronosdb.node.integrity.standalone import DataLost
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from tests.support.in_process import DATA_DIR, START_MS, Broker, broker, topic_broker
from tests.support.raw_client import event


def folders(node: Broker) -> list[str]:
    return node.disk.listdir(f"{DATA_DIR}/partitions")


def view_rows(node: Broker, topic_id: int, partition: int = 0) -> int:
    log_id = PartitionId("", topic_id, partition).log_id
    return sum(1 for _ in node.views.store.namespaced(log_id).scan())


async def test_a_deleted_topic_is_not_found_and_leaves_nothing(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=2) as (node, client), node.library() as db:
        await client.create_topic("other")
        await client.publish(event("a"), event("later", START_MS + 60_000))
        await client.publish(event("o"), topic="other")
        number = await client.subscribe()
        await client.ack(await client.next_event())
        await client.unsubscribe(number)
        await node.restart()
        await client.reconnect()
        assert folders(node) == ["1-0", "1-1", "2-0"]
        assert view_rows(node, 1) > 0
        await db.delete_topic("t")
        assert folders(node) == ["2-0"]
        assert view_rows(node, 1) == view_rows(node, 1, 1) == 0
        assert [topic.name for topic in await db.topics()] == ["other"]
        with pytest.raises(NotFound):
            await client.publish(event("b"))
        with pytest.raises(NotFound):
            await client.subscribe()
        with pytest.raises(NotFound):
            await db.groups("t")
        with pytest.raises(NotFound):
            await db.delete_topic("t")
        await node.advance(120_000)
        await client.subscribe(topic="other")
        assert [d.message_id for d in await client.drain(1000)] == ["o"]


@pytest.mark.parametrize("restart", [False, True], ids=["at once", "after a restart"])
async def test_a_recreated_topic_starts_empty(node, client, db, restart: bool) -> None:
    await db.publish("t", b"old", message_id="a")
    number = await client.subscribe()
    await client.ack(await client.next_event())
    await client.unsubscribe(number)
    await db.delete_topic("t")
    if restart:
        await node.restart()
        await client.reconnect()
    await db.create_topic("t", partitions=3)
    result = await db.publish("t", b"new", message_id="a")
    assert result.offset == 0
    assert result.duplicate is False
    await client.subscribe()
    assert [d.payload for d in await client.drain(1000)] == [b"new"]


async def test_a_topic_that_is_consumed_is_not_deleted(client, db) -> None:
    number = await client.subscribe("billing")
    with pytest.raises(Conflict, match="group billing: stop the consumers"):
        await db.delete_topic("t")
    await client.publish(event("a"))
    await client.ack(await client.next_event())
    await client.unsubscribe(number)
    await db.delete_topic("t")


@pytest.mark.parametrize("seed", range(0, 15, 2))
async def test_exactly_one_of_a_racing_join_and_deletion_succeeds(
    clock: MockClock, seed: int
) -> None:
    """A member of a deleted topic would wait forever."""
    async with broker(clock, seed=seed) as node:
        client = await node.connect()
        operator = await node.connect()
        await client.create_topic("t")
        await client.unsubscribe(await client.subscribe())
        await client.post(m.Subscribe(100, 9, "t", "g", "shared", "earliest", 1, ""))
        for _ in range(seed % 7):
            await trio.lowlevel.checkpoint()
        await operator.post(m.DeleteTopic(100, "t"))
        done = 0
        for one in (client, operator):
            with suppress(Conflict, NotFound, Overloaded):
                await one.reply(100)
                done += 1
        assert done == 1


async def test_publishes_in_flight_during_a_deletion_get_a_response(node, client) -> None:
    operator = await node.connect()
    with node.threads.held("_write"):
        before = await client.publish_later(event("a"))
        await client.drain(1)
        await operator.post(m.DeleteTopic(1, "t"))
        await operator.drain(1)
        after = await client.publish_later(event("b"))
        await client.drain(1)
    await client.reply(before)
    with pytest.raises(ChronosError):
        await client.reply(after)
    await operator.reply(1)


async def test_deleting_a_topic_with_queued_dead_letters_does_not_block_others(
    clock: MockClock,
) -> None:
    once = {"max_attempts": 1}
    async with topic_broker(clock, topic=once) as (node, client), node.library() as db:
        await client.create_topic("u", **once)
        for topic in ("t", "u"):
            await client.publish(event("a"), topic=topic)
            number = await client.subscribe(topic=topic)
            delivery = await client.next_event()
            with node.threads.held("open"):  # Block the dead-letter topic from opening.
                await client.nack(delivery)
                await client.unsubscribe(number)
                if topic == "t":
                    await client.post(m.DeleteTopic(99, "t"))
                    await client.drain(1)
        await client.reply(99)
        await client.drain(1)
        assert [letter.message_id async for letter in db.dlq.list("u")] == ["a"]


async def _delete_until_cut(node: Broker, cut: int) -> bool:
    """Delete the topic, cutting power at disk call `cut`; return whether it finished first."""
    operator = await node.connect()
    node.disk.cut_power_at(cut)
    await operator.post(m.DeleteTopic(1, "t"))
    await node.advance(1)
    whole = node.disk.armed
    await node.crash()
    return whole


@pytest.mark.long
async def test_an_interrupted_deletion_is_finished_at_the_next_start(
    clock: MockClock,
) -> None:
    """Power is cut at each disk call in turn; the topic is either intact or entirely gone."""
    async with topic_broker(clock, partitions=2) as (node, client), node.library() as db:
        cuts = count(1)
        outcomes = set()
        whole = False
        while not whole:
            await client.publish(event("a"))
            whole = await _delete_until_cut(node, next(cuts))
            await node.start()
            await client.reconnect()
            there = [topic.name for topic in await db.topics()] == ["t"]
            outcomes.add(there)
            if there:
                assert (await client.get("a")).state == "fired"
            else:
                assert folders(node) == []
                await client.create_topic("t", 2)
        assert outcomes == {True, False}


async def test_partition_directories_survive_the_loss_of_the_metadata(node, client) -> None:
    await client.create_topic("u")
    await client.publish(event("a"), topic="u")
    await node.stop()
    for name in node.disk.listdir(f"{DATA_DIR}/raft"):
        node.disk.unlink(f"{DATA_DIR}/raft/{name}")
    node.disk.mkdir(f"{DATA_DIR}/partitions/not-ours")
    with pytest.raises(DataLost, match="the metadata in /data/raft ends"):
        await node.start()
    assert folders(node) == ["1-0", "2-0", "not-ours"]


@pytest.mark.long
async def test_a_topic_can_be_deleted_to_make_room_on_a_full_disk(clock: MockClock) -> None:
    """This works even while acks are blocked waiting for space."""
    async with (
        topic_broker(clock, segment_bytes=1_000_000, disk_reserve_bytes=8_000_000) as (
            node,
            client,
        ),
        node.library() as db,
    ):
        await client.publish(*(event(f"e{n}") for n in range(1000)))
        await client.subscribe(credit=1000)
        got = await client.events(1000)
        node.disk.capacity = node.disk.used_bytes + 1_500_000
        for delivery in got:
            await client.post_ack(delivery)
            await node.wait(1)
        assert (await db.groups("t"))[0].lag > 0
        await client.close()
        await node.wait(10)
        await db.delete_topic("t")
        assert folders(node) == []


async def test_logs_are_closed_off_the_event_loop(node, client, db) -> None:
    """Closing needs fsyncs, so hundreds of partitions would stall the node for seconds."""
    await client.publish(event("a"))
    async with trio.open_nursery() as nursery:
        with node.threads.held("close"):
            nursery.start_soon(db.delete_topic, "t")
            await trio.sleep(0.5)
            assert folders(node) == ["1-0"]
            await db.ping()
    assert folders(node) == []


async def test_a_deletion_does_not_wait_for_a_slow_removal(node, client, db) -> None:
    await client.publish(event("a"))
    with node.threads.held("next"), trio.fail_after(2):
        await db.delete_topic("t")
        await db.create_topic("t")
        assert not (await db.publish("t", b"new", message_id="a")).duplicate
        assert "1-0" in folders(node)
    await trio.sleep(0.1)
    assert folders(node) == ["2-0"]


@pytest.mark.long
async def test_a_start_finishes_a_removal_that_a_stop_has_interrupted(node, db) -> None:
    await db.create_topic("wide", 16)
    async with trio.open_nursery() as nursery:
        with node.threads.held("next"):
            await db.delete_topic("wide")
            nursery.start_soon(node.stop)
            await trio.sleep(0.1)
    assert "2-15" in folders(node)
    await node.start()
    assert not any(name.startswith("2-") for name in folders(node))
