"""A message id is stored only once within the dedup window (I5)."""

from array import array

import pytest

from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from tests.node.partition.support import DAY_MS, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

FAR_MS = START_MS + 3000 * DAY_MS


def offsets(reply: m.Published, n: int) -> list[tuple[int, bool]]:
    """Return (offset, is duplicate) for each of `n` published events."""
    if not reply.offsets:
        return [(reply.first_offset + i, False) for i in range(n)]
    return list(zip(array("q", reply.offsets), map(bool, reply.duplicates), strict=True))


async def test_a_repeated_publish_is_answered_with_the_original_offset(client):
    a, b, c = (event(name, FAR_MS) for name in "abc")
    assert offsets(await client.publish(a, b), 2) == [(0, False), (1, False)]
    again = await client.publish(b, c, a)
    assert offsets(again, 3) == [(1, True), (2, False), (0, True)]
    assert offsets(await client.publish(c), 1) == [(2, True)]


async def test_duplicates_in_one_batch_are_one_event(client):
    a = event("a", FAR_MS)
    b = event("b", FAR_MS)
    reply = await client.publish(a, a, b, a)
    assert offsets(reply, 4) == [(0, False), (0, True), (1, False), (0, True)]
    assert offsets(await client.publish(event("c")), 1) == [(2, False)]


async def test_duplicates_across_batches_of_one_write_group_are_one_event(node, client):
    a = event("a", FAR_MS)
    b = event("b", FAR_MS)
    with node.threads.held("_write"):
        await client.publish_later(event("first", FAR_MS))
        await client.drain(1)
        waiting = [await client.publish_later(*rows) for rows in ([a], [b, a], [a])]
        await client.drain(1)
    replies = [await client.reply(request) for request in waiting]
    assert [getattr(r, "first_offset", None) for r in replies] == [1, 2, 1]
    assert offsets(replies[1], 2) == [(2, False), (1, True)]


async def test_now_is_relative_without_the_relative_flag(node, client):
    """A client in another language may leave the flag out: its retry is still a duplicate."""
    bare = event("a")._replace(flags=0)
    assert offsets(await client.publish(bare), 1) == [(0, False)]
    await node.wait(5000)
    assert offsets(await client.publish(bare), 1) == [(0, True)]


async def test_different_content_under_a_known_id_is_a_conflict_and_nothing_is_stored(client):
    await client.publish(event("a", FAR_MS, b"one"))
    for other in (
        event("a", FAR_MS, b"two"),
        event("a", FAR_MS + 1, b"one"),
        event("a", FAR_MS, b"one", key=b"k"),
        event("a", FAR_MS, b"one", meta={"k": 1}),
        event("a", FAR_MS, b"ne", key=b"o"),
    ):
        with pytest.raises(Conflict, match="'a'"):
            await client.publish(event("new", FAR_MS), other)
    with pytest.raises(Conflict, match="'twin'"):
        await client.publish(event("twin", FAR_MS, b"1"), event("twin", FAR_MS, b"2"))
    assert (await client.get("new")).state == (await client.get("twin")).state == ""
    assert offsets(await client.publish(event("b", FAR_MS)), 1) == [(1, False)]


@pytest.mark.parametrize(
    ("events", "text"),
    [
        ([event("a", FAR_MS + 1)], "another due time or expiry, so this event was not stored"),
        ([event("a", FAR_MS + 1, b"two")], r"other content \(payload, .*\), so this event was not"),
        ([event("b"), event("a", FAR_MS + 1)], "another due time or expiry, so the batch was not"),
    ],
)
async def test_a_conflict_says_what_differs_and_what_was_refused(client, events, text):
    await client.publish(event("a", FAR_MS))
    with pytest.raises(Conflict, match=text):
        await client.publish(*events)


@pytest.mark.long
async def test_a_conflict_lists_a_bounded_number_of_ids(client):
    """The ids are invalid UTF-8, which makes them longer as text."""
    names = [b"\xff" * 124 + b"%04d" % n for n in range(4000)]
    await client.publish(*(event("x", FAR_MS)._replace(message_id=name) for name in names))
    for count in (3, 4000):
        rows = [event("x", FAR_MS, b"two")._replace(message_id=name) for name in names[:count]]
        with pytest.raises(Conflict) as refusal:
            await client.publish(event("new", FAR_MS), *rows)
        listed = refusal.value.details["message_ids"]
        assert listed == [name.decode(errors="replace") for name in names[: min(count, 128)]]


async def test_a_conflict_does_not_affect_the_rest_of_its_write_group(node, client):
    await client.publish(event("a", FAR_MS, b"one"))
    with node.threads.held("_write"):
        await client.publish_later(event("b", FAR_MS))
        await client.drain(1)
        bad = await client.publish_later(event("c", FAR_MS), event("a", FAR_MS, b"two"))
        good = await client.publish_later(event("d", FAR_MS))
        await client.drain(1)
    with pytest.raises(Conflict):
        await client.reply(bad)
    assert await client.reply(good) == m.Published(good, 2)


@pytest.mark.parametrize("relative", [True, False])
async def test_a_retry_of_a_relative_time_is_a_duplicate(node, client, relative):
    first = event("a", node.now_ms + 5000, relative=True) if relative else event("a")
    await client.publish(first)
    await node.advance(100)
    second = event("a", node.now_ms + 5000, relative=True) if relative else event("a")
    assert offsets(await client.publish(second), 1) == [(0, True)]


async def test_an_id_is_free_again_when_its_window_has_passed(clock):
    async with topic_broker(clock, topic={"dedup_window_ms": 60_000}) as (node, client):
        await client.publish(event("a", START_MS))
        await node.advance(59_000)
        assert offsets(await client.publish(event("a", START_MS)), 1) == [(0, True)]
        await node.advance(3000)
        await client.reconnect()
        assert offsets(await client.publish(event("a", START_MS, b"new")), 1) == [(1, False)]


async def test_an_id_that_was_used_again_dedups_after_its_first_use_is_collected(clock):
    async with topic_broker(clock, topic={"dedup_window_ms": 60_000}) as (node, client):
        await client.publish(event("a", START_MS))
        await node.advance(31_000)  # a checkpoint: the first use is in the store
        await node.advance(31_000)
        await client.reconnect()
        assert offsets(await client.publish(event("a", START_MS)), 1) == [(1, False)]
        await node.advance(31_000)  # a checkpoint: collects the first use, saves the second
        assert offsets(await client.publish(event("a", START_MS)), 1) == [(1, True)]


@pytest.mark.parametrize("views", ["kept", "deleted"])
async def test_ids_outlast_a_clock_jump_that_is_corrected(node, client, views):
    await client.publish(event("a", START_MS))
    node.step_clock(10 * DAY_MS)
    await node.advance(31_000)
    assert offsets(await client.publish(event("b", START_MS)), 1) == [(1, False)]
    await node.advance(31_000)
    node.step_clock(-10 * DAY_MS)
    await node.stop()
    if views == "deleted":
        node.views.discard()
    await node.start()
    await client.reconnect()
    assert offsets(await client.publish(event("b", START_MS)), 1) == [(1, True)]
    assert offsets(await client.publish(event("a", START_MS)), 1) == [(0, True)]
    await node.advance(31_000)
    assert offsets(await client.publish(event("b", START_MS)), 1) == [(1, True)]


async def test_a_clock_that_was_ahead_for_a_while_frees_no_id(clock):
    """No record was written while the clock was ahead, so log time did not advance."""
    async with topic_broker(clock, topic={"dedup_window_ms": 60_000}) as (node, client):
        await client.publish(event("a", START_MS))
        node.step_clock(90_000)
        await client.call(m.Change, "t", 0, b"not there", None)
        await node.advance(31_000)  # a checkpoint
        node.step_clock(-121_000)
        assert offsets(await client.publish(event("a", START_MS)), 1) == [(0, True)]


async def test_a_window_can_be_made_longer(clock):
    async with topic_broker(clock, dedup_window_ms=60_000) as (node, client):
        await client.publish(event("a", START_MS))
        await node.advance(62_000)
        await client.publish(event("b", START_MS))
        await node.advance(31_000)
        await node.stop()
        node.settings["dedup_window_ms"] = DAY_MS
        await node.start()
        await client.reconnect()
        await client.publish(event("c", START_MS))
        await node.advance(31_000)
        reply = await client.publish(
            event("a", START_MS), event("b", START_MS), event("c", START_MS)
        )
        assert offsets(reply, 3) == [(3, False), (1, True), (2, True)]


@pytest.mark.parametrize("how", ["restart", "views deleted", "crash", "crash twice"])
async def test_ids_are_known_after_any_restart(node, client, how):
    await client.publish(event("saved", FAR_MS))
    await node.advance(31_000)
    await client.publish(event("not saved", FAR_MS), event("past"))
    if how == "crash twice":
        await node.crash()
        await node.start()
    await restart(node, client, how.removesuffix(" twice"))
    reply = await client.publish(
        event("past"), event("saved", FAR_MS), event("new"), event("not saved", FAR_MS)
    )
    assert offsets(reply, 4) == [(2, True), (0, True), (3, False), (1, True)]


async def test_the_same_id_in_another_topic_is_another_event(client):
    await client.create_topic("u")
    await client.publish(event("a"))
    assert offsets(await client.publish(event("a", FAR_MS), topic="u"), 1) == [(0, False)]


async def test_a_batch_of_only_duplicates_writes_nothing(node, client):
    await client.publish(event("a", FAR_MS))
    writes = node.disk.calls.count("pwrite")
    rows = encode_batch([event("a", FAR_MS)] * 3)
    await client.call(m.Publish, "t", 0, memoryview(rows))
    assert node.disk.calls.count("pwrite") == writes
