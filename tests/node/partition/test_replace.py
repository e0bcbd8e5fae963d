"""Replacing events by message id, and the state that a duplicate reports."""

from functools import partial

import pytest
import trio
from msgspec.structs import astuple

from chronosdb.client import Conflict, Event, Guard, InvalidArgument
from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.api.events import PublishResult
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from tests.support.feature_levels import NAMES, mixed
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

LATER = START_MS + 3_600_000


def version(number, due_ms=LATER):
    row = event("a")._replace(payload=b"%d" % number, due_ms=due_ms)
    return "t", 0, memoryview(encode_batch([row])), bytes([number]) * 16


async def pending(db):
    return [one.payload async for one in db.pending("t")]


@pytest.mark.long
@pytest.mark.parametrize("state", ["pending", "fired", "cancelled"])
async def test_a_duplicate_reports_its_state_and_can_be_replaced(node, db, state):
    first = await db.publish("t", b"old", message_id="a", after=0 if state == "fired" else 9)
    if state == "cancelled":
        await db.cancel("t", "a")
    assert first.state is None
    assert (await db.publish("t", b"old", message_id="a")).state == state
    with pytest.raises(Conflict, match="replace=True"):
        await db.publish("t", b"new", message_id="a")
    await db.publish("t", b"new", message_id="a", after=60, replace=True)
    await node.crash()
    await node.start()
    assert await pending(db) == [b"new"]
    await trio.sleep(61)
    for order in ("fired", "scheduled"):
        fired = [one.payload async for one in db.replay("t", by=order)]
        assert fired == [b"old"] * (state == "fired") + [b"new"]


async def test_a_late_retry_changes_nothing(node, client, db):
    fires = version(1, START_MS)
    for request in (fires, version(2), version(3)):
        await client.call(m.ReuseIds, *request)
    for end in (node.crash, node.stop):
        await end()
        await node.start()
        client = await node.connect()
        assert (await client.call(m.ReuseIds, *fires)).first_offset == 0
        assert (await client.call(m.ReuseIds, *version(2))).first_offset == 1
        assert await pending(db) == [b"3"]


@pytest.mark.long
async def test_any_node_replaces_and_a_new_leader_recognizes_retries(autojump_clock):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        topic = await nodes.topic(partitions=1)
        for number, node in enumerate(nodes.running):
            await node.node.service.session(ANONYMOUS).reuse(m.ReuseIds(0, *version(number)))
        await nodes[topic.leaders[0]].kill()
        await nodes.wait_for_leaders()
        assert await pending(db) == [b"2"]
        again = await nodes.any.node.service.session(ANONYMOUS).reuse(m.ReuseIds(0, *version(1)))
        assert PublishResult.of(again, 1).offsets == [1]
        assert await pending(db) == [b"2"]


@pytest.mark.long
@pytest.mark.parametrize("old", [NAMES, NAMES[1:], ()])
async def test_the_library_reuses_ids_during_an_upgrade(autojump_clock, old):
    async with mixed(autojump_clock, old) as nodes, nodes.library() as db:
        await db.create_topic("t", 3)
        publish = partial(db.publish, "t", message_id="a", after="1h")
        await publish(b"1", replace=True, guard=Guard())
        with pytest.raises(Conflict):
            await publish(b"2", replace=True, guard=Guard())
        for until in "due", "started":
            await publish(until.encode(), replace=True, until=until)
            await publish(b"3", if_pending="keep", until=until)
            assert await pending(db) == [until.encode()]


@pytest.mark.long
@pytest.mark.parametrize("old", [NAMES[1:], ()])
async def test_a_node_forwards_the_reuse_of_ids_during_an_upgrade(autojump_clock, old):
    async with mixed(autojump_clock, old) as nodes, nodes.library() as db:
        await db.create_topic("t", 3)
        publish = partial(Api(nodes["n1"]).post, "/topics/t/events", after="1h")
        for name in "abcdef":
            await publish(message_id=name, json=1)
            await publish(message_id=name, json=2, replace=True)
            await publish(message_id=name, json=3, if_pending="keep", until="started")
        assert await pending(db) == [b"2"] * 6


@pytest.mark.parametrize(
    "fields",
    [
        {"if_pending": "keep", "max_wait_ms": 5},
        {"if_pending": "keep", "is_job": True},
        {"if_pending": "keep", "guard": m.Conditions(None, [])},
        {"until": "started", "guard": m.Conditions(None, [])},
        {"max_wait_ms": 5, "guard": m.Conditions(None, [])},
        {"until": "started", "is_job": True},
        {"if_pending": "compare"},
        {"if_pending": "compare", "is_job": True, "waited_ms": 300},
    ],
)
async def test_a_request_refuses_options_that_it_would_not_obey(client, db, fields):
    request = m.ReuseIds(0, *version(1), **fields)
    with pytest.raises(InvalidArgument):
        await client.call(m.ReuseIds, *astuple(request)[1:])
    assert await pending(db) == []


async def test_a_guard_is_not_dropped_on_the_way_to_a_leader(node):
    guarded = m.ReuseIds(0, *version(1), guard=m.Conditions(None, []))
    with pytest.raises(InvalidArgument, match="guarded"):
        await node.node.service.session(ANONYMOUS).reuse(guarded)


async def test_the_last_of_many_replacements_wins_even_at_max_pending(autojump_clock):
    async with (
        topic_broker(autojump_clock, topic={"max_pending": 1}) as (node, _),
        node.library() as db,
    ):
        events = [Event(payload=b"%d" % n, message_id="a", schedule_ts=LATER) for n in range(5000)]
        await db.publish_many("t", events, replace=True)
        assert await pending(db) == [b"4999"]


async def test_a_refused_replacement_keeps_the_earlier_event(autojump_clock):
    async with (
        topic_broker(autojump_clock, topic={"max_delay_ms": 60_000}) as (node, _),
        node.library() as db,
    ):
        await db.publish("t", b"old", message_id="a", after=30)
        with pytest.raises(InvalidArgument, match="max_delay_ms"):
            await db.publish("t", b"new", message_id="a", after=90, replace=True)
        with pytest.raises(InvalidArgument, match="needs the message_id"):
            await db.publish("t", b"new", replace=True)
        assert await pending(db) == [b"old"]


async def test_an_id_is_changed_under_all_of_its_keys(autojump_clock):
    async with topic_broker(autojump_clock, partitions=4) as (node, _), node.library() as db:
        for key in (b"0", b"1", b"4", b"5"):
            await db.publish("t", b"", message_id="a", key=key, after=60)
        assert (await db.reschedule("t", "a", at=LATER)).outcome == "rescheduled"
        assert [one.schedule_ts async for one in db.pending("t")] == [LATER] * 4
        assert (await db.cancel("t", "a")).outcome == "cancelled"
        assert await pending(db) == []
