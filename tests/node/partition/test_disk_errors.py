"""A failing disk stops the node (I15); a full disk sheds publishes."""

import errno
from contextlib import suppress
from itertools import count

import pytest
import trio

from chronosdb.raft import CreateTopic, MetadataFailedError
from chronosdb.wal import LogCorrupt, LogFailed
from chronosdb.wire.errors import ChronosError, InvalidArgument, Overloaded, Timeout
from tests.node.partition.support import KB, SMALL, fill_up, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import Delivery, RawClient, event

LOG = "/data/partitions/1-0/00000000000000000000.log"


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("is_async", [False, True])
async def test_the_first_failed_write_or_sync_stops_the_node_without_a_response(
    node, client, call, is_async
):
    node.threads.has_async_fsync = is_async
    await client.publish(event("a", START_MS + 60_000))
    node.disk.fail_at(["pwrite", "fdatasync"].index(call) + 1)
    request = await client.publish_later(event("b", START_MS + 60_000))
    with pytest.raises(trio.EndOfChannel):
        await client.reply(request)
    [failed] = await node.failure()
    assert isinstance(failed, LogFailed)
    assert "injected" in str(failed) or "Input/output error" in str(failed)
    await restart(node, client, "crash")
    await client.subscribe()
    assert (await client.next_event()).message_id == "a"


async def test_a_failed_sync_is_not_tried_again(node, client):
    """A second fsync would succeed although the data is not on disk."""
    node.disk.fail_at(2)
    await client.publish_later(event("a"))
    await node.failure()
    assert node.disk.calls[-2:] == ["pwrite", "fdatasync"]


async def test_a_failed_metadata_write_ends_the_node_too(node, client):
    node.disk.fail_at(1)
    with pytest.raises(trio.EndOfChannel):
        await client.create_topic("u")
    assert any(isinstance(e, MetadataFailedError) for e in await node.failure())
    await node.crash()


@pytest.mark.long
async def test_a_disk_error_at_any_step_of_topic_creation_stops_the_node_recoverably(clock):
    for n in count(1):
        async with topic_broker(clock) as (node, client):
            node.disk.calls.clear()
            node.disk.fail_at(n)
            with suppress(trio.EndOfChannel, trio.BrokenResourceError):
                await client.create_topic("u")
                await client.get("a", topic="u")
            if node.disk.armed:
                await node.crash()
                break
            if node.disk.calls[n - 1] not in {"pread", "read_file"}:  # a failed read is retried
                assert await node.failure()
            await restart(node, client, "crash")
            await client.create_topic("u")
            await client.publish(event("a"), topic="u")
    assert n > 20


async def test_corruption_inside_the_log_prevents_startup_and_changes_nothing(node, client):
    """Check guarantee I14."""
    for i in range(10):
        await client.publish(event(f"e{i}", START_MS + 10**6, b"x" * 100))
    await node.stop()
    at = node.disk.size(LOG) // 2
    whole = node.disk.read_file(LOG)
    node.disk.damage(LOG, at, bytes([whole[at] ^ 1]))
    with pytest.raises(LogCorrupt, match="1-0"):
        await node.start()
    node.disk.damage(LOG, at, whole[at : at + 1])
    assert node.disk.read_file(LOG) == whole
    await node.start()
    await client.reconnect()
    await client.subscribe()
    await node.advance(START_MS + 10**6 - node.now_ms)
    assert len(await client.events(10)) == 10


@pytest.mark.long
async def test_a_full_disk_refuses_publishes_and_keeps_delivering(clock):
    async with topic_broker(clock, **SMALL) as (node, client):
        await client.publish(*(event(f"e{i}", START_MS + 1000 * i) for i in range(60)))
        await client.subscribe()
        node.disk.capacity = node.disk.used_bytes + 700 * KB
        await fill_up(client)
        for i in range(60):
            got = await client.next_event()
            assert got.message_id == f"e{i}"
            assert got.attempt == 1
            await client.nack(got, delay_ms=10)
            again = await client.next_event()
            assert again.message_id == f"e{i}"
            assert again.attempt == 2
            await client.ack(again)
        with pytest.raises(Overloaded):
            await client.publish(event("still full", payload=b"x" * 20 * KB))
        node.disk.capacity += 10_000 * KB
        await client.publish(event("room"))
        assert (await client.next_event()).message_id == "room"


async def test_topics_and_groups_are_refused_on_a_full_disk_and_can_be_made_later(node, client):
    """They must be refused beforehand, because a failed metadata write stops the node."""
    await client.subscribe("known")
    node.disk.capacity = node.disk.used_bytes + 1000 * KB
    with pytest.raises(Overloaded, match="no disk space"):
        await client.create_topic("new", 3)
    with pytest.raises(Overloaded, match="no disk space"):
        await client.subscribe("new")
    node.disk.capacity = 1 << 40
    await client.publish(event("a"))
    await client.ack(await client.next_event())
    assert await client.create_topic("new", 3)
    await client.subscribe("new")


async def publish_forever(client: RawClient) -> None:
    for i in count():
        requests = [
            await client.publish_later(event(f"pest{i}.{j}", payload=b"x" * 20 * KB))
            for j in range(4)
        ]
        for request in requests:
            with pytest.raises(Overloaded):
                await client.reply(request)


@pytest.mark.long
async def test_refused_publishes_do_not_starve_acks_and_timers_on_a_full_disk(clock):
    async with topic_broker(clock, **SMALL) as (node, client), trio.open_nursery() as nursery:
        due_ms = START_MS + 5000
        await client.publish(event("timer", due_ms))
        await client.subscribe()
        node.leave_free(700 * KB)
        await fill_up(client)
        node.threads.delay_s = lambda: 0.01
        for _ in range(3):
            nursery.start_soon(publish_forever, await node.connect())
            await node.wait(7)
        got = await client.next_event()
        assert got.arrived_ms - due_ms <= 200
        await client.ack(got)
        assert node.now_ms - got.arrived_ms <= 200
        nursery.cancel_scope.cancel()


async def ack_until_stuck(client: RawClient, deliveries: list[Delivery]) -> int:
    """Ack deliveries until one gets no response; return the number of acks sent."""
    for n, delivery in enumerate(deliveries, 1):
        request = await client.post_ack(delivery)
        with trio.move_on_after(0.5) as timeout:
            await client.reply(request)
        if timeout.cancelled_caught:
            return n
    return pytest.fail("the acks never ran out of disk space")


@pytest.mark.parametrize("gets_space", [True, False])
async def test_a_change_of_the_metadata_waits_for_space(clock, gets_space):
    async with topic_broker(clock) as (node, _):
        metadata = node.node.mode.metadata
        node.disk.capacity = 0
        with pytest.raises(Timeout):
            await metadata.submit(CreateTopic("probe", 1, {}))
        assert node.serves
        assert "probe" not in metadata.view.topics
        if gets_space:
            node.disk.capacity = 1 << 40
            await trio.sleep(1)
            await node.crash()
            await node.start()
            assert "probe" in node.node.mode.metadata.view.topics
        else:
            with trio.fail_after(60):
                await node.stop()


async def test_an_fsync_of_the_metadata_that_finds_no_space_ends_the_node(clock):
    def fail(call, _details):
        if call == "fdatasync":
            raise OSError(errno.ENOSPC, "No space left on device")

    async with topic_broker(clock) as (node, _):
        metadata = node.node.mode.metadata
        node.disk.overheard = fail
        with suppress(ChronosError):
            await metadata.submit(CreateTopic("probe", 1, {}))
        node.disk.overheard = lambda _call, _details: None
        assert [type(error) for error in await node.failure()] == [MetadataFailedError]
        await node.crash()


@pytest.mark.long
async def test_when_even_the_reserve_is_used_up_acks_and_timers_wait(clock):
    async with topic_broker(clock, **SMALL) as (node, client):
        await client.publish(*(event(f"e{i}") for i in range(1000)))
        await client.publish(event("timer", START_MS + 5000))
        await client.subscribe(credit=2000)
        got = await client.events(1000)
        node.disk.capacity = node.disk.used_bytes + 700 * KB
        await fill_up(client)
        node.disk.capacity = 0
        acked = await ack_until_stuck(client, got)
        assert acked < 1000
        assert await client.drain(5000) == []
        node.disk.capacity = 1 << 40
        assert (await client.next_event()).message_id == "timer"
        await restart(node, client, "crash")
        await client.subscribe()
        assert {d.position for d in await client.drain(1)} == set(range(acked, 1001))


@pytest.mark.long
async def test_a_batch_too_large_for_the_segments_is_refused_not_fatal(clock):
    async with topic_broker(clock, segment_bytes=1_000_000) as (_, client):
        with pytest.raises(InvalidArgument, match="segment_bytes"):
            await client.publish(event("big", payload=b"x" * 600_000))
        rows = [event(f"e{i}", 1, b"") for i in range(12_000)]
        for _ in range(2):
            await client.publish(*rows)
        await client.publish(event("large", 1, b"x" * 300_000))
        await client.subscribe(credit=20_000)
        got = await client.events(12_001)
        await client.ack(*got[::2])
        await client.ack(*got[1::2])
