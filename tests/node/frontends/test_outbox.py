"""Frames on their way to a client: which go at once, and which together."""

from __future__ import annotations

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.node.frontends.native.outbox import Outbox
from chronosdb.testing.network import BUFFER_BYTES, MemoryStream, stream_pair


def overheard(stream: MemoryStream) -> list[bytes]:
    """What is written to it, write by write."""
    writes: list[bytes] = []
    stream.overheard = writes.append
    return writes


async def test_a_frame_that_is_alone_needs_nobody_to_send_it() -> None:
    stream, client = stream_pair()
    outbox = Outbox(stream)
    outbox.add(b"one", immediate=True)
    assert await client.receive_some() == b"one"


async def test_frames_that_others_join_leave_in_one_write(clock: MockClock) -> None:
    """The last of them too: it must not overtake."""
    del clock
    stream, _ = stream_pair()
    writes, outbox = overheard(stream), Outbox(stream)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outbox.pump, lambda _: None)
        await wait_all_tasks_blocked()
        outbox.add(b"one", immediate=False)
        outbox.add(b"two", immediate=False)
        outbox.add(b"three", immediate=True)
        outbox.close()
    assert writes == [b"onetwothree"]


async def test_what_finds_no_room_follows_when_there_is() -> None:
    stream, client = stream_pair()
    outbox = Outbox(stream)
    frame = bytes(range(256)) * (BUFFER_BYTES // 128)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outbox.pump, lambda _: None)
        outbox.add(frame, immediate=True)
        outbox.add(b"end", immediate=True)
        received = b""
        while not received.endswith(b"end"):
            received += await client.receive_some(None)
        outbox.close()
    assert received == frame + b"end"
