"""Immediate and coalesced writes of a connection's queue."""

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.node.frontends.native.output_queue import OutputQueue
from chronosdb.node.runtime.resources.budget import Budget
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
    queue = OutputQueue(stream, Budget(), ignore, ignore)
    queue.buffer(b"one")
    queue.flush()
    assert await client.receive_some() == b"one"


async def test_a_flushed_frame_takes_queued_ones_with_it() -> None:
    stream, _ = stream_pair()
    writes = overheard(stream)
    queue = OutputQueue(stream, Budget(), ignore, ignore)
    queue.buffer(b"one")
    queue.buffer(b"two")
    queue.flush()
    assert writes == [b"onetwo"]


async def test_queued_frames_are_written_together_in_order(clock: MockClock) -> None:
    del clock
    stream, _ = stream_pair()
    writes = overheard(stream)
    queue = OutputQueue(stream, Budget(), ignore, ignore)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.pump, lambda: None)
        await wait_all_tasks_blocked()
        queue.buffer(b"one")
        queue.buffer(b"two")
        queue.buffer(b"three")
        queue.flush()
        queue.close()
    assert writes == [b"onetwothree"]


async def test_the_rest_of_a_partial_write_follows_in_order() -> None:
    stream, client = stream_pair()
    queue = OutputQueue(stream, Budget(), ignore, ignore)
    frame = bytes(range(256)) * (BUFFER_BYTES // 128)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.pump, lambda: None)
        queue.buffer(frame)
        queue.flush()
        queue.buffer(b"end")
        queue.flush()
        received = b""
        while not received.endswith(b"end"):
            received += await client.receive_some(None)
        queue.close()
    assert received == frame + b"end"
