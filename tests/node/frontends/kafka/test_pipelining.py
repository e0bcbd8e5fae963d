"""Requests that overlap on one Kafka connection: their order, their timeouts and their tasks."""

from datetime import timedelta

import pytest
import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import RawKafka, produce_fields, record, record_batch, request_frame

PRODUCE = produce_fields(record_batch(record()))
LONG_POLL = {
    "topics": [{"topic": "t", "partitions": [{"fetch_offset": 0, "partition_max_bytes": 1000}]}],
    "max_wait": timedelta(seconds=30),
    "min_bytes": 1,
}


class Spawns(trio.abc.Instrument):
    def __init__(self):
        self.names = []

    def task_spawned(self, task):
        self.names.append(task.name)


def result_of(reply):
    return reply.responses[0].partition_responses[0]


async def test_produce_fetch_and_commit_start_no_task(raw):
    async def job(offset):
        assert (await raw.produce(record())).base_offset == offset
        assert await raw.values(offset) == {offset: b"v"}
        topics = [{"name": "t", "partitions": [{"committed_offset": offset + 1}]}]
        reply = await raw.request("offset_commit", 8, group_id="g", topics=topics)
        assert not reply.topics[0].partitions[0].error_code

    await job(0)
    trio.lowlevel.add_instrument(spawns := Spawns())
    await job(1)
    assert [name for name in spawns.names if name.startswith("chronosdb.node")] == []


@pytest.mark.parametrize("piece_bytes", [7, 500, 100_000])
async def test_requests_keep_their_order_however_they_arrive(raw, piece_bytes):
    apis = (["produce"] * 11 + ["metadata"]) * 2
    frames = [request_frame(api, 9, n, **PRODUCE) for n, api in enumerate(apis)]
    data = b"".join(len(frame).to_bytes(4) + frame for frame in frames)
    for start in range(0, len(data), piece_bytes):
        await raw.stream.send_all(data[start : start + piece_bytes])
    await raw.stream.send_eof()
    replies = [(api, await raw.receive(api, 9, n)) for n, api in enumerate(apis)]
    offsets = [result_of(reply).base_offset for api, reply in replies if api == "produce"]
    assert offsets == list(range(22))


async def test_a_produce_does_not_overtake_a_long_poll(raw):
    poll = await raw.send("fetch", 12, **LONG_POLL)
    await trio.sleep(1)
    produce = await raw.send("produce", 9, **PRODUCE)
    assert not (await raw.receive(*poll)).responses[0].partitions[0].records
    assert result_of(await raw.receive(*produce)).base_offset == 0


async def test_a_disconnect_ends_a_long_poll(raw):
    await raw.send("fetch", 12, **LONG_POLL)
    await raw.stream.send_eof()
    with trio.fail_after(3), pytest.raises(EOFError):
        await raw.receive_frame()


@pytest.mark.long
async def test_the_idle_time_counts_from_the_end_of_a_request(raw):
    await raw.request("fetch", 12, **LONG_POLL)
    began_s = trio.current_time()
    with trio.fail_after(700), pytest.raises(EOFError):
        await raw.receive_frame()
    assert trio.current_time() - began_s == pytest.approx(600, abs=1)


async def test_a_produce_times_out_while_a_later_request_waits(node, raw):
    await raw.produce(record(delay_ms=60_000))
    node.threads.delay_s = lambda: 5.0
    produce = await raw.send("produce", 9, **PRODUCE | {"timeout": timedelta(seconds=2)})
    poll = await raw.send("fetch", 12, **LONG_POLL)
    with trio.fail_after(2.1):
        assert result_of(await raw.receive(*produce)).error_code == ErrorCode.request_timed_out
    node.threads.delay_s = float
    assert (await raw.receive(*poll)).responses[0].partitions[0].records


async def test_a_commit_may_outlast_its_connection(node, raw):
    await raw.produce(record(delay_ms=60_000, event_id="a"))
    node.threads.delay_s = lambda: 5.0
    await raw.send("produce", 9, **produce_fields(record_batch(record(None, event_id="a"))))
    await raw.send("produce", 9, **PRODUCE)
    await raw.stream.aclose()
    await trio.sleep(3)
    node.threads.delay_s = float
    assert await (await RawKafka.connect(node)).values(wait_s=5) == {0: b"v"}
    assert node.node.service.input.used == 0


@pytest.mark.long
async def test_a_single_record_waits_for_a_quorum_whatever_the_topic_says(nodes):
    async with nodes.library() as db:
        await db.update_topic("t", acks="leader")
    await trio.sleep(1)
    leader = nodes.nodes[(await nodes.wait_for_leaders()).leaders[0]]
    raw = await RawKafka.connect(leader)
    for node in nodes.running:
        if node is not leader:
            node.threads.delay_s = lambda: 0.2
    began_s = trio.current_time()
    assert (await raw.produce(record())).base_offset == 0
    assert trio.current_time() - began_s > 0.19
