"""Sessions used directly, as a front end uses them, on a standalone node and in a cluster."""

from array import array
from unittest.mock import ANY

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.api.base_session import Sink
from chronosdb.node.api.events import PublishResult
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound, Overloaded
from chronosdb.wire.limits import MAX_KEY_BYTES, MAX_TIME_MS
from tests.support.in_process import START_MS, broker, topic_broker
from tests.support.raw_client import event

LATER_MS = START_MS + 3_600_000


def batch(*ids, **fields):
    return encode_batch([event(message_id, LATER_MS, **fields) for message_id in ids])


def session_on(node, sink=None):
    return node.node.service.session(ANONYMOUS, sink)


def session_not_on(nodes, name):
    session = session_on(next(node for node in nodes.running if node.name != name))
    session.forwards = True
    return session


async def check_event_operations(session, partition):
    """Exercise an empty partition of topic "t", whose max_pending is 3."""
    where = ("t", partition)

    async def get(message_id):
        return await session.on_leader(m.Get(0, *where, message_id))

    async def change(message_id, due_ms=None):
        request = m.ChangeEvent(0, *where, m.Selector(message_id), due_ms)
        return (await session.on_leader(request)).outcome

    assert await session.publish(*where, batch("a", "b")) == PublishResult(
        [0, 1], [False, False], [None, None]
    )
    assert await session.publish(*where, batch("c", "b")) == PublishResult(
        [2, 1], [False, True], [None, "pending"], {1: ANY}
    )
    with pytest.raises(Overloaded, match="max_pending"):
        await session.publish(*where, batch("d"))
    assert await change(b"c") == "cancelled"
    with pytest.raises(Conflict) as conflict:
        await session.publish(*where, batch("a", payload=b"other"))
    assert conflict.value.details["message_id"] == "a"
    with pytest.raises(InvalidArgument, match="key"):
        await session.publish(*where, batch("d", key=b"k" * (MAX_KEY_BYTES + 1)))
    with pytest.raises(NotFound):
        await session.publish(*where, batch("d"), partitions=7)
    with pytest.raises(InvalidArgument):
        await change(b"b", MAX_TIME_MS + 1)
    assert await change(b"b", LATER_MS + 1) == "rescheduled"
    found = await get(b"b")
    assert found.state == "pending"
    assert found.offset == 1
    assert EventBatch(found.batch).due[0] == LATER_MS + 1
    assert (await get(b"c")).state == "cancelled"
    assert (await get(b"d")).state == ""
    assert await change(b"d") == "not_found"


async def test_event_operations_on_a_standalone_node(autojump_clock):
    async with broker(autojump_clock) as node:
        session = session_on(node)
        await session.create_topic("t", 1, {"max_pending": 3})
        await check_event_operations(session, 0)


@pytest.mark.long
async def test_local_and_forwarded_operations_give_the_same_results(nodes):
    topic = await nodes.topic(max_pending=3)
    await check_event_operations(session_on(nodes[topic.leaders[0]]), 0)
    await check_event_operations(session_not_on(nodes, topic.leaders[1]), 1)


@pytest.mark.long
async def test_a_forwarded_publish_can_be_retried_after_a_failover(nodes):
    leader = (await nodes.topic()).leaders[0]
    session = session_not_on(nodes, leader)
    await session.publish("t", 0, batch("a"))
    await nodes[leader].kill()
    with pytest.raises(ChronosError) as failure:
        await session.publish("t", 0, batch("a", "b"))
    assert failure.value.retryable
    await nodes.wait_for_leaders()
    await trio.sleep(1)
    result = await session.publish("t", 0, batch("a", "b"))
    assert result == PublishResult([0, 1], [True, False], ["pending", None], {0: ANY})


async def test_arguments_are_checked_against_the_protocol_bounds(node):
    session = session_on(node)
    for argument, call in {
        "partition": lambda: session.publish("t", -1, batch("a")),
        "acks": lambda: session.publish("t", 0, batch("a"), acks=3),
        "message_id": lambda: session.on_leader(m.Get(0, "t", 0, b"")),
        "due_ms": lambda: session.on_leader(m.ChangeEvent(0, "t", 0, m.Selector(b"a"), -(2**70))),
        "name": lambda: session.create_topic("a b", 1, {}),
        "limit": lambda: session.on_leader(m.ListEvents(0, "t", 0, m.Selector(), None, limit=0)),
        "mode": lambda: session.subscribe(m.Subscribe(0, 1, "t", "g", "odd", "latest", 1)),
    }.items():
        with pytest.raises(InvalidArgument, match=f"invalid {argument}:"):
            await call()


async def test_streams_write_to_the_sink_until_the_session_closes(autojump_clock):
    async with topic_broker(autojump_clock) as (node, client), trio.open_nursery() as nursery:
        output = []
        session = session_on(node, Sink(output.append, lambda: True, nursery.start_soon))
        with pytest.raises(NotFound):
            await session.subscribe(m.Subscribe(0, 1, "missing", "g", "shared", "earliest", 9))
        await session.subscribe(m.Subscribe(0, 1, "t", "g", "shared", "earliest", 9))
        await client.publish(event("a"))
        await wait_all_tasks_blocked()
        await session.nack(1, 0, 0, 1, delay_ms=0)
        await node.wait(10)
        await session.ack(1, 0, memoryview(array("q", [0, 1]).tobytes()))
        await session.open_replay(m.Replay(0, 1, "t", 0, "offset", 0, None, None, True, None, 999))
        await wait_all_tasks_blocked()
        session.close()
        await client.publish(event("b"))
        await node.wait(10)
        assert list(map(type, output)) == [m.Deliver, m.Deliver, m.Replayed]
        assert [(g.members, g.lag) for g in await session.list_groups("t")] == [(0, 1)]


async def test_a_missing_topic_is_named_in_the_details(db):
    with pytest.raises(NotFound) as raised:
        await db.publish("misspelled", b"x")
    assert raised.value.details == {"topic": "misspelled"}
