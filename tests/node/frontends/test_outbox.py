"""Immediate and coalesced writes of a connection's outbox."""

from __future__ import annotations

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.node.frontends.native.outbox import Outbox
from chronosdb.node.runtime.budget import Budget
from chronosdb.testing.network import BUFFER_BYTES, MemoryStream, stream_pair


def ignore() -> None:
    pass


def overheard(stream: MemoryStream) -> list[bytes]:
    """Return a list that records each write to the stream."""
    writes: list[bytes] = []
    stream.overheard = writes.append
    return writes


async def test_a_flushed_frame_is_written_without_the_pump() -> None:
    stream, client = stream_pair()
    outbox = Outbox(stream, Budget(), ignore, ignore)
    outbox.hold(b"one")
    outbox.flush()
    assert await client.receive_some() == b"one"


async def test_a_flushed_frame_takes_queued_ones_with_it() -> None:
    stream, _ = stream_pair()
    writes = overheard(stream)
    outbox = Outbox(stream, Budget(), ignore, ignore)
    outbox.hold(b"one")
    outbox.hold(b"two")
    outbox.flush()
    assert writes == [b"onetwo"]


async def test_queued_frames_are_written_together_in_order(clock: MockClock) -> None:
    del clock
    stream, _ = stream_pair()
    writes = overheard(stream)
    outbox = Outbox(stream, Budget(), ignore, ignore)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outbox.pump, lambda: None)
        await wait_all_tasks_blocked()
        outbox.hold(b"one")
        outbox.hold(b"two")
        outbox.hold(b"three")
        outbox.flush()
        outbox.close()
    assert writes == [b"onetwothree"]


async def test_the_rest_of_a_partial_write_follows_in_order() -> None:
    stream, client = stream_pair()
    outbox = Outbox(stream, Budget(), ignore, ignore)
    frame = bytes(range(256)) * (BUFFER_BYTES // 128)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outbox.pump, lambda: None)
        outbox.hold(frame)
        outbox.flush()
        outbox.hold(b"end")
        outbox.flush()
        received = b""
        while not received.endswith(b"end"):
            received += await client.receive_some(None)
        outbox.close()
    assert received == frame + b"end"
