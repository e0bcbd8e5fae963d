"""Malformed input causes an error or a disconnect, and does not affect other clients."""

import struct
from contextlib import suppress
from random import Random

import msgpack
import pytest
import trio
from trio.testing import MockClock

from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound, ProtocolError
from chronosdb.wire.frames import frame
from chronosdb.wire.limits import MAX_FRAME_BYTES
from tests.support.in_process import START_MS, Broker, broker, topic_broker
from tests.support.raw_client import RawClient, event


async def dialled(node: Broker) -> RawClient:
    client = node.client()
    await client.dial()
    return client


async def check_healthy(client: RawClient) -> None:
    """Check that the client can still publish and consume."""
    await client.publish(event(f"well at {trio.current_time()}"))
    await client.ack(await client.next_event(within_ms=100))


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "the node's HTTP port"),
        (b"\x00\x00\x00\x00", "0 bytes"),
        (b"\xff\xff\xff\xff", "at most 4096"),
        (frame(b"\xc1"), "not a message"),
        (frame(b"\x91" * 1000), "not a message"),
        (frame(msgpack.packb([99, 1])), "not a message"),
        (frame(msgpack.packb([1, "one", "me"])), "not a message"),
        (frame(msgpack.packb([1, 1, "x" * 4000])), "not a message"),
        (frame(msgpack.packb([1, 1, b"\xff"])), "not a message"),
        (frame(msgpack.packb([2, 1, "", "", 0, 1])), "not a message"),
        (frame(msgpack.packb([12, 1])), "before the handshake"),
        (frame(msgpack.packb([1, 1, "me"])), "version 1; this node speaks 2"),
    ],
    ids=[
        "another protocol", "empty frame", "4 GB", "reserved byte", "nesting", "unknown tag",
        "wrong type", "long name", "not UTF-8", "a node's message", "no hello", "wrong version",
    ],
)  # fmt: skip
async def test_an_invalid_handshake_is_rejected_with_a_reason(
    clock: MockClock, sent: bytes, expected: str
) -> None:
    async with topic_broker(clock) as (node, other):
        await other.subscribe()
        client = await dialled(node)
        await client.stream.send_all(sent)
        assert expected in await client.closed()
        await check_healthy(other)


async def dribble(client: RawClient) -> None:
    """Send a 4 KiB frame at one byte per second."""
    for byte in (4096).to_bytes(4, "big") + bytes(4096):
        await client.stream.send_all(bytes([byte]))
        await trio.sleep(1)


@pytest.mark.parametrize("silent", [True, False])
async def test_hello_must_arrive_completely_within_five_seconds(
    clock: MockClock, silent: bool
) -> None:
    async with broker(clock) as node, trio.open_nursery() as nursery:
        client = await dialled(node)
        opened_ms = node.now_ms
        if not silent:
            nursery.start_soon(dribble, client)
        with trio.move_on_after(10):
            assert "timed out" in await client.closed()
        assert node.now_ms - opened_ms == 5000
        nursery.cancel_scope.cancel()


def nack(position: object = 0, attempt: object = 1, reason: object = "") -> list[object]:
    return [35, 1, 1, 0, position, attempt, None, reason]


@pytest.mark.parametrize(
    "fields",
    [
        [0],
        [3],
        [3, "one"],
        [3, -1],
        [3, 2**32],
        [3, 1.5],
        [10, 1, "", 1, {}],
        [10, 1, "..", 1, {}],
        [10, 1, "a/b", 1, {}],
        [10, 1, "a\n", 1, {}],
        [10, 1, "x" * 250, 1, {}],
        [10, 1, "t2", 0, {}],
        [10, 1, "t2", 1025, {}],
        [10, 1, "t2", 1, {"max_attempts": "5"}],
        [10, 1, "t2", 1, {1: 5}],
        [20, 1, "t", -1, b""],
        [20, 1, "t", 0, "text"],
        [22, 1, "t", 0, b""],
        [22, 1, "t", 0, b"x" * 129],
        [30, 1, 1, "t", "g", "exclusive", "earliest", 10],
        [30, 1, 1, "t", "g", "shared", "yesterday", 10],
        [30, 1, 1, "t", "g", "shared", 1.5, 10],
        [30, 1, 1, "t", "g", "shared", "earliest", 10**7],
        nack(position=-1),
        nack(position=2**63),
        nack(attempt=0),
        nack(attempt=65_536),
        nack(reason="x" * 2000),
        [1, 1, "again"],
        {"request": 1},
        12,
        None,
    ],
    ids=lambda fields: repr(fields)[:40],
)
async def test_an_invalid_message_closes_only_its_connection(
    clock: MockClock, fields: object
) -> None:
    async with topic_broker(clock) as (node, other):
        await other.subscribe()
        client = await node.connect()
        await client.stream.send_all(frame(msgpack.packb(fields)))
        assert "protocol error" in await client.closed()
        await check_healthy(other)


@pytest.mark.parametrize("tag", [10, 11, 30])
async def test_an_oversized_control_message_is_rejected_before_decoding(
    clock: MockClock, tag: int
) -> None:
    async with topic_broker(clock) as (node, other):
        await other.subscribe()
        client = await node.connect()
        body = frame(msgpack.packb([tag, 1, "x" * 10_000_000]))
        with suppress(trio.BrokenResourceError):
            await client.stream.send_all(body)
        assert "only messages with columns" in await client.closed()
        await check_healthy(other)


async def test_an_oversized_frame_is_rejected_at_its_length_prefix(clock: MockClock) -> None:
    async with topic_broker(clock) as (node, other):
        await other.subscribe()
        client = await node.connect()
        await client.stream.send_all((MAX_FRAME_BYTES + 1).to_bytes(4, "big"))
        assert f"at most {MAX_FRAME_BYTES}" in await client.closed()
        await check_healthy(other)


async def test_a_truncated_publish_stores_nothing(clock: MockClock) -> None:
    async with topic_broker(clock) as (node, other):
        client = await node.connect()
        batch = memoryview(encode_batch([event("half", START_MS + 10**6)]))
        data = client.session.send(m.Publish(1, "t", 0, batch))
        await client.stream.send_all(data[:-1])
        await client.close()
        assert (await other.get("half")).state == ""


def batch_with(at: int, value: bytes) -> bytes:
    """Encode a batch of one event and overwrite some of its bytes."""
    good = bytearray(encode_batch([event("a", START_MS, b"payload", key=b"k")]))
    good[at : at + len(value)] = value
    return bytes(good)


@pytest.mark.parametrize(
    "batch",
    [
        b"",
        b"\x00\x00\x00\x00",
        b"\xff\xff\xff\xff",
        struct.pack("<I", 2),
        batch_with(0, b"\x02"),
        batch_with(12, b"\xff\xff\xff\xff"),
        batch_with(16, b"\xff\xff\xff\x7f"),
        batch_with(22, b"\x00"),
        batch_with(22, b"\xff"),
        encode_batch([event("a")]) + b"x",
        encode_batch([event("a")])[:-1],
    ],
    ids=repr,
)
async def test_a_batch_with_inconsistent_columns_is_rejected(client, batch: bytes) -> None:
    with pytest.raises((ProtocolError, InvalidArgument)):
        await client.call(m.Publish, "t", 0, memoryview(batch))
    assert (await client.publish(event("b", START_MS + 10**6))).first_offset == 0


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (event("x" * 129), "message_id is 129"),
        (event(""), "message_id is 0"),
        (event("a", key=b"k" * 1025), "key is 1025"),
        (event("a", 2**62 + 1), "schedule_ts"),
        (event("a", meta={"m": "x" * 66_000}), "meta is"),
        (event("a", payload=b"x" * ((4 << 20) + 1)), "payload is 4194305"),
    ],
    ids=lambda v: v if isinstance(v, str) else "",
)
async def test_a_limit_error_names_the_field(client, row: object, expected: str) -> None:
    with pytest.raises(InvalidArgument, match=expected):
        await client.publish(row)  # type: ignore[arg-type]


async def test_invalid_acks_have_no_effect(client) -> None:
    number = await client.subscribe()
    for runs in ([(0, 2**62)], [(2**62, 2**63 - 1)], [(5, 6), (5, 6), (0, 9)]):
        packed = b"".join(struct.pack("<qq", *run) for run in runs)
        await client.call(m.Ack, number, 0, memoryview(packed))
    for raw in (
        bytes(8),
        struct.pack("<qq", 5, 5),
        struct.pack("<qq", -1, 5),
        bytes(16) * 20_000,
    ):
        with pytest.raises(ChronosError):
            await client.call(m.Ack, number, 0, memoryview(raw))
    with pytest.raises(NotFound):
        await client.call(m.Ack, number, 7, memoryview(struct.pack("<qq", 0, 1)))
    await client.publish(event("not acked before it was there"))
    assert (await client.next_event()).position == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
async def test_randomly_corrupted_requests_leave_stored_events_intact(
    clock: MockClock, seed: int
) -> None:
    rng = Random(seed)
    async with topic_broker(clock) as (node, other):
        await other.subscribe()
        await other.publish(event("kept", START_MS + 10**9, b"content"))
        for _ in range(100):
            client = await node.connect()
            batch = memoryview(encode_batch([event(f"e{i}") for i in range(rng.randint(1, 5))]))
            number = rng.randrange(5)
            requests = [
                m.Publish(1, "t", 0, batch),
                m.Subscribe(2, number, "t", "noise", "shared", "earliest", 10),
                m.Ack(3, number, 0, memoryview(struct.pack("<qq", 0, 3))),
                m.Nack(4, number, 0, 1, 1, 10, ""),
                m.CreateTopic(5, "noise", 2, {"max_attempts": 3}),
                m.Get(6, "t", 0, b"kept"),
            ]
            data = bytearray(b"".join(map(client.session.send, requests)))
            for _ in range(rng.randint(1, 4)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            await client.stream.send_all(data)
            await client.stream.send_eof()
            await client.closed()
        await other.drain()
        found = await other.get("kept")
        assert found.state == "pending"
        assert bytes(found.batch).endswith(b"content")
