"""Concurrent `publish_many` calls share requests, and each gets its own outcome from a real node."""

import pytest
import trio

from chronosdb.client import ChronosError, Client, Conflict, Event, Overloaded
from chronosdb.client.publishing import shared_frames
from tests.support.in_process import topic_broker


@pytest.fixture
def frames(monkeypatch) -> list[int]:
    """Record the number of batches in each request."""
    counts = []
    encode = shared_frames.encode_together
    monkeypatch.setattr(
        shared_frames, "encode_together", lambda parts: counts.append(len(parts)) or encode(parts)
    )
    return counts


def events(*names: str, **fields) -> list[Event]:
    return [Event(**{"payload": name, "message_id": name} | fields) for name in names]


async def together(db: Client, *calls: list[Event]) -> list:
    """Publish concurrently, and return each call's results or error."""
    outcomes: list = [None] * len(calls)

    async def publish(i: int) -> None:
        try:
            outcomes[i] = await db.publish_many("t", calls[i])
        except ChronosError as error:
            outcomes[i] = error

    await db.get("t", "loads the topic")
    async with trio.open_nursery() as nursery:
        for i in range(len(calls)):
            nursery.start_soon(publish, i)
    return outcomes


async def test_calls_with_different_fields_share_a_request_per_partition(autojump_clock, frames):
    async with topic_broker(autojump_clock, partitions=3) as (node, _), node.library() as db:
        later_ms = node.now_ms + 60_000
        calls = [
            events(*"abcdefghij"),
            events(*"klmnopqrst", schedule_ts=later_ms, meta={"k": 1}),
            events(*"uvw", key="user", expires_ts=later_ms),
        ]
        for call, results in zip(calls, await together(db, *calls), strict=True):
            for event, result in zip(call, results, strict=True):
                stored = await db.get("t", result.message_id, key=event.key)
                assert stored.partition == result.partition
                assert stored.offset == result.offset
                assert stored.state == ("pending" if event.schedule_ts else "fired")
                for name in ("payload", "key", "meta", "expires_ts"):
                    assert getattr(stored, name) == getattr(event, name)
        assert sorted(frames) == [2, 2, 3]


async def test_each_call_learns_of_its_own_duplicates(autojump_clock, frames):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        fired = events("a")
        pending = events("b", schedule_ts=node.now_ms + 60_000)
        await db.publish_many("t", fired + pending)
        one, two = await together(db, events("c") + fired, pending + events("d"))
        assert frames == [1, 2]
        assert [result.state for result in one + two] == [None, "fired", "pending", None]
        assert one[1].offset == 0
        assert two[0].offset == 1
        assert {one[0].offset, two[1].offset} == {2, 3}


async def test_a_conflict_fails_only_its_own_call(autojump_clock, frames):
    async with topic_broker(autojump_clock) as (node, _), node.library() as db:
        await db.publish_many("t", events("a"))
        bad, [good] = await together(db, events("b", "a", payload="other"), events("c"))
        assert frames == [1, 2, 1, 1]
        assert isinstance(bad, Conflict)
        assert good.offset == 1
        assert good.duplicate is False
        assert await db.get("t", "b") is None


async def test_a_limit_applies_to_each_call_and_not_to_their_sum(autojump_clock):
    async with (
        topic_broker(autojump_clock, topic={"max_pending": 3}) as (node, _),
        node.library() as db,
    ):
        calls = [events(*names, schedule_ts=node.now_ms + 60_000) for names in ("ab", "cd")]
        assert set(map(type, await together(db, *calls))) == {list, Overloaded}
