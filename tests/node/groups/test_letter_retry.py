"""Retrying dead letters for the group that failed, and how a redrive differs."""

from __future__ import annotations

from itertools import count

import pytest
import trio

from chronosdb.client import Client, Delivery, Event, InvalidArgument, NotFound
from chronosdb.node.groups.redrive import Redrive
from chronosdb.wire import Row
from chronosdb.wire import messages as m
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.errors import Overloaded
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker

ONCE = {"max_attempts": 1}


async def read(db: Client, group: str, *, fail: bool = False, for_s: float = 2) -> list[Delivery]:
    """Ack or nack everything that a group receives, and return it."""
    got = []
    async with db.consume("t", group=group, mode="shared") as events:
        with trio.move_on_after(for_s):
            async for batch in events.batches():
                got += batch
                await (batch.nack() if fail else batch.ack())
    return got


async def publish(db: Client, number: int, payload: bytes = b"") -> list[str]:
    names = [f"e{i:03}" for i in range(number)]
    for at in range(0, number, 5):
        await db.publish_many("t", [Event(payload=payload, message_id=n) for n in names[at:][:5]])
    return names


def ids(events) -> list[str]:
    return sorted(event.message_id for event in events)


async def listed(db: Client) -> list[str]:
    return ids([letter async for letter in db.dlq.list("t")])


async def test_only_the_failed_group_gets_the_original_event_even_after_a_crash(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        await db.publish("t", b"p", message_id="a", key=b"k", meta={"group": "own"})
        await read(db, "billing")
        await read(db, "mail", fail=True)
        assert await db.dlq.retry("t") == 1
        await db.publish("t", b"", message_id="b")
        await node.crash()
        await node.start()
        [got, _] = await read(db, "mail")
        assert (got.message_id, got.payload, got.key, got.attempt) == ("a", b"p", b"k", 1)
        assert got.meta == {"group": "own"}
        assert ids(await read(db, "billing")) == ["b"]
        assert ids(await read(db, "new")) == ["a", "b"]
        assert [group.lag for group in await db.groups("t")] == [0, 0, 0]
        assert await listed(db) == []


async def test_letters_are_selected_by_id_and_group(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        a, b, c = await publish(db, 3)
        assert await db.dlq.retry("t") == 0
        await read(db, "g", fail=True)
        await read(db, "h", fail=True)
        assert await db.dlq.retry("t", ids=[]) == 0
        assert await db.dlq.retry("t", ids=[a, *map(str, range(600))]) == 2
        assert await db.dlq.retry("t.dlq", ids=[(await db.dlq.inspect("t", b)).id]) == 1
        assert await db.dlq.retry("t", group="h") == 2
        assert (ids(await read(db, "g")), ids(await read(db, "h"))) == ([a, b], [a, b, c])
        with pytest.raises(NotFound, match="no group"):
            await db.dlq.retry("t", group="typo")
        with pytest.raises(NotFound, match="no topic"):
            await db.dlq.retry("typo")


async def test_events_that_fail_again_during_a_paced_retry_are_retried_once(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 10)
        await read(db, "g", fail=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: read(db, "g", fail=True))
            started_s = trio.current_time()
            assert await db.dlq.retry("t", rate=10) == 10
            assert trio.current_time() - started_s == pytest.approx(0.9, abs=0.05)
        assert await listed(db) == names
        assert await db.dlq.retry("t") == 10
        assert [(e.message_id, e.meta) for e in await read(db, "g")] == [(n, {}) for n in names]


async def test_an_interrupted_retry_delivers_once(clock, monkeypatch):
    settle, calls = Redrive.settle, count()

    async def fail_once(self, topic, partition, runs, reason):
        if runs and not next(calls):
            raise Overloaded("interrupted after the copies were stored")
        await settle(self, topic, partition, runs, reason)

    monkeypatch.setattr(Redrive, "settle", fail_once)
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 3)
        await read(db, "g", fail=True)
        assert await db.dlq.retry("t") == 3
        assert ids(await read(db, "g")) == names


async def test_letters_without_a_group_stay_listed(clock, caplog):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        names = await publish(db, 1)
        await read(db, "g", fail=True)
        await db.delete_group("t", "g")
        await db.publish("t.dlq", b"", message_id="stray")
        assert await db.dlq.retry("t") == 0
        assert await listed(db) == [*names, "stray"]
        assert "2 dead letter(s) of topic t cannot be retried" in caplog.text


async def test_one_request_retries_more_than_a_page_and_a_log_record(clock):
    settings = {"segment_bytes": 64 * 1024, "record_cache_bytes": 0}
    async with topic_broker(clock, topic=ONCE, **settings) as (node, client), node.library() as db:
        names = await publish(db, 300, bytes(200))
        await read(db, "g", fail=True)
        done = await client.call(m.RetryDeadLetters, "t", None, None, None, None)
        assert (done.retried, done.skipped, done.remaining) == (300, 0, [])
        await node.wait(10_000)  # The copies are then read through the event index.
        assert ids(await read(db, "g")) == ids(await read(db, "new")) == names


async def test_clients_cannot_publish_targeted_events(clock):
    async with topic_broker(clock) as (_, client):
        with pytest.raises(InvalidArgument, match="flags"):
            await client.publish(Row(b"a", 1, b"", b"", b"", TARGETED))


async def test_any_node_retries_and_the_events_survive_a_failover(clock):
    async with cluster(clock) as nodes, nodes.library() as db:
        topic = await nodes.topic(**ONCE)
        await nodes.topic("t.dlq")
        names = await publish(db, 20)
        await read(db, "billing")
        await read(db, "mail", fail=True)
        assert await db.dlq.retry("t") == 20
        await nodes[topic.leaders[0]].kill()
        await nodes.wait_for_leaders()
        assert ids(await read(db, "mail", for_s=4)) == names
        assert await read(db, "billing") == []


async def test_a_redrive_keeps_the_first_id_in_a_header_and_warns_of_other_groups(clock, caplog):
    async with topic_broker(clock, topic=ONCE) as (node, _), node.library() as db:
        [name] = await publish(db, 1)
        await read(db, "mail", fail=True)
        await db.dlq.redrive("t")
        assert "also go to" not in caplog.text
        await read(db, "mail", fail=True)
        await read(db, "billing")
        await db.dlq.redrive("t")
        assert "handled them already (billing)" in caplog.text
        assert [e.meta for e in await read(db, "billing")] == [{"chronos.original_id": name}]
