"""Count single events at the other entrances, from several connections at once.

The clients send prepared bytes and use no protocol library, whose instructions would count too.
"""

from contextlib import AsyncExitStack
from functools import partial

import msgspec
import trio

from chronosdb.client import Event
from tests.support import kafka, webhooks
from tests.support.http_transport import connected
from tests.support.in_process import broker

_PAYLOAD = b"x" * 256
_CALLERS = 16
#: Each caller sends one event in a round. The first rounds are not counted.
_WARM = 2
_COUNTED = 4
_ROUNDS = _WARM + _COUNTED
EVENTS = _CALLERS * _COUNTED


async def _in_rounds(callers, counted):
    async def repeat(call, rounds):
        for _ in range(rounds):
            await call()

    async def run(rounds):
        async with trio.open_nursery() as nursery:
            for call in callers:
                nursery.start_soon(repeat, call, rounds)

    await run(_WARM)
    with counted:
        await run(_COUNTED)


async def _kafka_caller(node, frames_of_round):
    raw = await kafka.RawKafka.connect(node)
    rounds = iter([frames_of_round(number) for number in range(_ROUNDS)])

    async def call():
        for frame in next(rounds):
            await raw.send_frame(frame)
            assert await raw.stream.receive_some()

    return call


def _produce_frame(batch, partition=0):
    return kafka.request_frame("produce", 9, **kafka.produce_fields(batch, partition))


async def _kafka_publish(clock, counted, *, idempotent):
    def frames(caller, number):
        record = kafka.record(_PAYLOAD, delay_ms=3_600_000)
        sequence = number if idempotent else None
        return [_produce_frame(kafka.record_batch(record, sequence=sequence, producer_id=caller))]

    async with kafka.kafka_broker(clock) as (node, db, _):
        callers = [await _kafka_caller(node, partial(frames, n)) for n in range(_CALLERS)]
        await _in_rounds(callers, counted)
        assert await db.count_pending("t") == _CALLERS * _ROUNDS


async def _kafka_job(clock, counted):
    def frames(partition, offset):
        wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": 2**20}
        done = {"partition_index": partition, "committed_offset": offset + 1}
        return [
            _produce_frame(kafka.record_batch(kafka.record(_PAYLOAD)), partition),
            kafka.request_frame("fetch", 12, topics=[{"topic": "t", "partitions": [wanted]}]),
            kafka.request_frame(
                "offset_commit", 8, group_id="g", topics=[{"name": "t", "partitions": [done]}]
            ),
        ]

    async with kafka.kafka_broker(clock, partitions=_CALLERS) as (node, db, raw):
        callers = [await _kafka_caller(node, partial(frames, n)) for n in range(_CALLERS)]
        await _in_rounds(callers, counted)
        assert len(await raw.values()) == _ROUNDS
        assert (await db.group("t", "g")).lag == 0


async def _post(stream, route, **fields):
    body = msgspec.json.encode(fields)
    head = f"POST /api/v1/topics/t/{route} HTTP/1.1\r\nHost: localhost\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    await stream.send_all(head.encode() + body)
    response = await stream.receive_some()
    assert response.startswith(b"HTTP/1.1 2"), response
    return msgspec.json.decode(response.partition(b"\r\n\r\n")[2] or b"{}")


async def _http_publish(stream):
    await _post(stream, "events", payload=_PAYLOAD.decode(), after=3600)


async def _http_job(stream):
    await _post(stream, "events", payload=_PAYLOAD.decode())
    [event] = (await _post(stream, "groups/g/pull", wait=2))["events"]
    await _post(stream, "groups/g/ack", receipts=[event["receipt"]])


async def _over_http(call, clock, counted):
    async with broker(clock) as node, node.library() as db, AsyncExitStack() as stack:
        await db.create_topic("t")
        server = node.node.http
        streams = [await stack.enter_async_context(connected(server)) for _ in range(_CALLERS)]
        await _in_rounds([partial(call, stream) for stream in streams], counted)


async def _webhook(clock, counted):
    calls = 0
    warm = trio.Event()
    done = trio.Event()
    marks = {EVENTS: warm, 2 * EVENTS: done}

    async def serve(stream):
        nonlocal calls
        while await stream.receive_some():
            stream.send_now(b"HTTP/1.1 204 No Content\r\n\r\n")
            calls += 1
            if calls in marks:
                marks[calls].set()

    async with webhooks.hooked(clock, partitions=1) as (_, db, net):
        net.servers[webhooks.ADDRESS] = serve
        await db.publish_many("t", [Event(payload=_PAYLOAD) for _ in range(3 * EVENTS)])
        await db.webhooks.create("t", "g", webhooks.URL)
        await warm.wait()
        with counted:
            await done.wait()


#: Each takes a clock, and a context to enter for the time of `EVENTS` events.
PATHS = {
    "Kafka: produce, 16 connections": partial(_kafka_publish, idempotent=False),
    "Kafka: the same by idempotent producers": partial(_kafka_publish, idempotent=True),
    "Kafka: produce, fetch and commit, 16 partitions": _kafka_job,
    "HTTP: publish, 16 connections": partial(_over_http, _http_publish),
    "HTTP: publish, pull and ack, 16 connections": partial(_over_http, _http_job),
    "webhook: call and ack, from a backlog": _webhook,
}
