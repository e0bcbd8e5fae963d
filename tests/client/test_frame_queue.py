import anyio
import pytest

from chronosdb.client.network.frame_queue import FrameQueue
from tests.client.virtual_time import both_backends


@both_backends
async def test_queued_frames_are_joined_in_order() -> None:
    queue = FrameQueue()
    for data in (b"a", b"b", b"c"):
        queue.push(data)
    assert await queue.take(limit=100) == b"abc"


@pytest.mark.parametrize(("limit", "first"), [(1, b"aa"), (2, b"aa"), (3, b"aabb")])
@both_backends
async def test_take_stops_at_the_limit(limit: int, first: bytes) -> None:
    queue = FrameQueue()
    for data in (b"aa", b"bb", b"cc"):
        queue.push(data)
    assert await queue.take(limit) == first
    assert first + await queue.take(limit=100) == b"aabbcc"


@both_backends
async def test_deferred_frame_is_built_when_taken() -> None:
    queue = FrameQueue()
    words = [b"early"]
    queue.push(lambda: b" ".join(words))
    words.append(b"late")
    assert await queue.take(limit=100) == b"early late"


@both_backends
async def test_the_writer_waits_for_the_next_frame() -> None:
    queue = FrameQueue()
    taken: list[bytes] = []

    async def write() -> None:
        taken.extend([await queue.take(9), await queue.take(9)])

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(write)
        for data in (b"a", b"b"):
            await anyio.wait_all_tasks_blocked()
            queue.push(data)
    assert taken == [b"a", b"b"]


@both_backends
async def test_idle_waits_until_the_writer_asks_for_more() -> None:
    queue = FrameQueue()
    queue.push(b"a")
    assert queue.take_nowait() == b"a"
    with anyio.move_on_after(1) as early:
        await queue.idle()
    assert early.cancelled_caught
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(queue.take, 9)
        await queue.idle()
        queue.push(b"b")


def test_new_queue_is_empty() -> None:
    async def check() -> None:
        assert FrameQueue().take_nowait() == b""

    anyio.run(check)
