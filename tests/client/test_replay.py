"""Client-side replay: resuming, flow control and protocol violations."""

import gc
from collections.abc import Callable
from contextlib import aclosing

import anyio
import anyio.lowlevel
import anyio.to_thread
import pytest

from chronosdb.client.replay import source
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotFound, Overloaded, ProtocolError
from chronosdb.wire.messages.replay import NO_CUT
from tests.client.fake_node import (
    CUT,
    FakeNode,
    cuts,
    ends,
    fails_with,
    frame,
    node_and_client,
    on_fake_node,
    opens,
)
from tests.client.virtual_time import both_backends


async def asked(node: FakeNode, kind: type[m.Message], count: int) -> list[m.Message]:
    """Wait until the node has received `count` messages of `kind`."""
    while len(found := node.got(kind)) < count:
        await anyio.lowlevel.checkpoint()
    return list(found)


@on_fake_node
async def test_stream_resumes_after_a_retryable_error(node, db) -> None:
    """The resumed stream keeps its original end point."""
    node.script(
        m.Replay,
        opens(frame([3, 4]), ends(Overloaded("the partition moves"))),
        opens(frame([5]), ends()),
    )
    assert [e.offset async for e in db.replay("orders", start=3)] == [3, 4, 5]
    first, second = node.got(m.Replay)
    assert first.start == 3
    assert first.place is None
    assert first.follow is False
    assert second.place == m.ReplayPlace(CUT, 5, 0)
    assert second.stream != first.stream


@on_fake_node
async def test_a_lost_connection_is_noticed_when_the_buffer_is_empty(node, db) -> None:
    """Buffered events are returned first, then the rest is requested on a new connection."""
    node.script(m.Replay, opens(frame([0, 1])), opens(frame([2]), ends()))
    replay = db.replay("orders")
    found = [(await anext(replay)).offset]
    node.cut_all()
    found += [e.offset async for e in replay]
    assert found == [0, 1, 2]
    assert [message.place for message in node.got(m.Replay)] == [None, m.ReplayPlace(CUT, 2, 0)]


@on_fake_node
async def test_failed_open_is_retried(node, db) -> None:
    refuses = fails_with(Overloaded("later"))
    node.script(m.Replay, refuses, cuts, opens(frame([0]), ends()))
    assert [e.offset async for e in db.replay("orders")] == [0]


@both_backends
async def test_disconnect_while_opening_causes_no_duplicates() -> None:
    async with node_and_client(partitions=2) as (node, db):
        node.script(
            m.Replay,
            opens(frame([0, 2])),
            cuts,
            opens(frame([1]), ends()),
            opens(frame([3]), ends()),
        )
        events = [(e.partition, e.offset) async for e in db.replay("orders", by="published")]
        assert events == [(0, 0), (1, 1), (0, 2), (0, 3)]


@on_fake_node
async def test_stream_error_is_raised_after_buffered_events(node, db) -> None:
    node.script(m.Replay, opens(frame([0, 1]), ends(NotFound("deleted"))))
    replay = db.replay("orders")
    found = [await anext(replay), *replay.take(10)]
    assert [event.offset for event in found] == [0, 1]
    with pytest.raises(NotFound, match="deleted"):
        await anext(replay)
    assert [event async for event in replay] == []


@both_backends
async def test_consumed_credit_is_returned_in_batches() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "_AHEAD_BYTES", 1)
        patch.setattr(source, "_AHEAD_BYTES_MIN", 1000)
        async with node_and_client() as (node, db):
            frames = [frame([n]) for n in range(10)]
            node.script(m.Replay, opens(*frames))
            replay = db.replay("orders", partition=0)
            for n in range(10):
                assert (await anext(replay)).offset == n
            nbytes = sum(len(make(0).batch) for make in frames)
            [request] = node.got(m.Replay)
            given: list[int] = []
            while sum(given) < nbytes:
                given = [message.credit for message in node.got(m.ReplayCredit)]
                await anyio.lowlevel.checkpoint()
            assert request.credit == 1000
            assert sum(given) == nbytes
            assert len(given) <= 2


@on_fake_node
async def test_abandoned_or_closed_replay_ends_its_stream(node, db) -> None:
    node.script(m.Replay, *[opens(frame([0, 1]))] * 3)
    async for _ in db.replay("orders"):
        break
    async with aclosing(db.replay("orders")) as replay:
        await anext(replay)
    opened = [message.stream for message in node.got(m.Replay)]
    ended = await asked(node, m.ReplayEnd, 2)
    assert [message.stream for message in ended if isinstance(message, m.ReplayEnd)] == opened


@on_fake_node
async def test_follow_continues_from_the_initial_end_point(node, db) -> None:
    node.script(m.Replay, opens(frame([0]), ends()), opens(frame([1]), frame([2]), until=NO_CUT))
    replay = db.replay("orders", follow=True)
    events = [await anext(replay) for _ in range(3)]
    assert [event.offset for event in events] == [0, 1, 2]
    past, coming = node.got(m.Replay)
    assert past.follow is False
    assert coming.follow is True
    assert coming.place == m.ReplayPlace(CUT, 1, 0)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        (frame([0, 1], offsets=bytes(8)), "column offsets has 8 bytes, not 16"),
        (frame([0], positions=bytes(8)), "column positions"),
        (frame(range(50_000, 99_000)), "it had credit for"),
    ],
)
@both_backends
async def test_invalid_frames_close_the_connection(
    wrong: Callable[[int], m.Replayed], why: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "_AHEAD_BYTES", 100_000)
        async with node_and_client() as (node, db):
            node.script(m.Replay, opens(wrong))
            with pytest.raises(ProtocolError, match=why):
                await anext(db.replay("orders"))
            assert (await db.topic("orders")).name == "orders"


@pytest.mark.long
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_replay_may_be_garbage_collected_on_any_thread(backend: str) -> None:

    async def check() -> None:
        async with node_and_client() as (node, db):
            node.script(m.Replay, opens(frame([0, 1])))
            replay = db.replay("orders")
            await anext(replay)
            cycle: list[object] = [replay]
            cycle.append(cycle)
            del replay, cycle
            await anyio.wait_all_tasks_blocked()
            await anyio.to_thread.run_sync(gc.collect)
            with anyio.fail_after(5):
                await db.ping()
            assert len(node.got(m.ReplayEnd)) == 1

    anyio.run(check, backend=backend)
