from functools import partial
from unittest.mock import patch

import anyio
import pytest

from chronosdb.client import (
    Conflict,
    InvalidArgument,
    NotFound,
    Overloaded,
    ProtocolError,
    StoredEvent,
)
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from tests.client.fake_node import (
    WALL_MS,
    Peer,
    client_of,
    cuts,
    fails_with,
    node_and_client,
    on_fake_node,
    running_node,
    stays_silent,
    welcome,
)
from tests.client.virtual_time import both_backends


@both_backends
async def test_topics_are_created_listed_and_shown() -> None:
    async with running_node() as node, client_of(node) as db:
        created = await db.create_topic("b", partitions=2, retention_ms=5)
        assert created.name == "b"
        assert created.partitions == 2
        assert created.settings == {"retention_ms": 5}
        safe = await db.create_topic("c", replication=3, min_insync=2, acks="quorum")
        assert safe.settings == {"replication": 3, "min_insync": 2, "acks": 1}
        await db.create_topic("a")
        assert [topic.name for topic in await db.topics()] == ["a", "b", "c"]
        assert await db.topic("b") == created


@on_fake_node
async def test_creating_a_topic_again_is_fine_unless_it_differs(db) -> None:
    await db.create_topic("orders")
    with pytest.raises(Conflict):
        await db.create_topic("orders", partitions=2)


@on_fake_node
async def test_an_unknown_topic_is_not_found(db) -> None:
    for attempt in (db.topic("none"), db.publish("none", b""), db.get("none", "id")):
        with pytest.raises(NotFound, match="no topic none"):
            await attempt


@on_fake_node
async def test_retried_delete_succeeds_if_the_first_response_was_lost(node, db) -> None:
    """The retry gets NotFound, which is suppressed. A separate call raises it."""
    for kind, delete in (
        (m.DeleteTopic, partial(db.delete_topic, "orders")),
        (m.DeleteGroup, partial(db.delete_group, "orders", "g")),
        (m.DeleteSchedule, partial(db.schedules.delete, "daily")),
    ):
        node.script(kind, cuts, *[fails_with(NotFound("there is none"))] * 2)
        await delete()
        with pytest.raises(NotFound, match="there is none"):
            await delete()


@on_fake_node
async def test_delete_raises_not_found_after_an_overloaded_attempt(node, db) -> None:
    """A rejected attempt deleted nothing, so a mistyped name must be reported."""
    busy = fails_with(Overloaded("busy"))
    none = fails_with(NotFound("there is none"))
    node.script(m.DeleteTopic, busy, none)
    with pytest.raises(NotFound, match="there is none"):
        await db.delete_topic("order")


@both_backends
async def test_bad_topic_arguments_are_refused_before_anything_is_sent() -> None:
    async with running_node() as node, client_of(node) as db:
        for attempt in (
            db.create_topic("a b"),
            db.create_topic("a", partitions=0),
            db.create_topic("a", replication=0),
            db.create_topic("a", min_insync=8),
            db.create_topic("a", acks="most"),
            db.create_topic("a", retention_ms="soon"),  # type: ignore[arg-type]
            db.topic(""),
        ):
            with pytest.raises(InvalidArgument):
                await attempt
        assert node.received == node.got(m.Hello)


@on_fake_node
async def test_ping_returns_the_round_trip_time(db) -> None:
    assert await db.ping() == pytest.approx(0, abs=1)


@on_fake_node
async def test_get_returns_the_event_and_its_state(node, db) -> None:
    await db.publish("orders", b"p", message_id="a", meta={"k": "v"}, at=WALL_MS + 5)
    pending = await db.get("orders", "a")
    assert pending == StoredEvent(
        state="pending",
        message_id="a",
        payload=b"p",
        meta={"k": "v"},
        key=None,
        schedule_ts=WALL_MS + 5,
        published_ts=WALL_MS,
        partition=0,
        offset=0,
    )
    node.advance(5)
    fired = await db.get("orders", "a")
    assert fired is not None
    assert fired.state == "fired"


@both_backends
async def test_get_of_an_unknown_id_is_none() -> None:
    async with node_and_client(partitions=3) as (node, db):
        assert await db.get("orders", "none") is None
        assert sorted(ask.partition for ask in node.got(m.Get)) == [0, 1, 2]


@both_backends
async def test_get_queries_one_partition_when_possible() -> None:
    async with node_and_client(partitions=8) as (node, db):
        await db.publish("orders", b"", message_id="plain")
        await db.publish("orders", b"", message_id="keyed", key=b"k")
        assert await db.get("orders", "plain") is not None
        assert await db.get("orders", "keyed", key=b"k") is not None
        assert len(node.got(m.Get)) == 2


@both_backends
async def test_get_finds_an_event_whose_key_is_not_given() -> None:
    async with node_and_client(partitions=8) as (_, db):
        await db.publish("orders", b"", message_id="keyed", key=b"k")
        found = await db.get("orders", "keyed")
        assert found is not None
        assert found.key == b"k"


@both_backends
async def test_get_ignores_other_keys_in_other_partitions() -> None:
    async with node_and_client(partitions=8) as (node, db):
        await db.publish("orders", b"", message_id="id", key=b"j")
        assert await db.get("orders", "id", key=b"k") is None
        assert len(node.got(m.Get)) == 8


@on_fake_node
async def test_many_requests_are_in_flight_at_once_and_answered_in_any_order(node, db) -> None:
    asked: list[m.Message] = []

    def answer_backwards(peer: Peer, message: m.Message) -> None:
        asked.append(message)
        if len(asked) == 3:
            for ask in reversed(asked):
                assert isinstance(ask, m.DescribeTopic)
                info = m.TopicInfo(ask.name, 1, {}, [""], 0)
                peer.send(m.TopicReply(ask.request, info))

    node.script(m.DescribeTopic, *[answer_backwards] * 3)
    names: list[str] = []

    async def ask(name: str) -> None:
        names.append((await db.topic(name)).name)
        assert names[-1] == name

    async with anyio.create_task_group() as tasks:
        for name in "abc":
            tasks.start_soon(ask, name)
    assert sorted(names) == ["a", "b", "c"]


@on_fake_node
async def test_an_answer_of_the_wrong_type_is_a_protocol_error(node, db) -> None:
    def confuse(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Ping)
        peer.send(m.Done(message.request))

    node.script(m.Ping, confuse)
    with pytest.raises(ProtocolError, match="Done instead of Pong"):
        await db.ping()


@on_fake_node
async def test_unsolicited_response_closes_the_connection(node, db) -> None:
    node.script(m.Ping, lambda peer, _: peer.send(m.Done(77)))
    with pytest.raises(ProtocolError, match="request 77"):
        await db.ping()
    await db.ping()
    assert len(node.got(m.Hello)) == 2


@on_fake_node
async def test_unknown_error_code_is_raised_with_its_details(node, db) -> None:
    def refuse(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Ping)
        details = {"since": 2031}
        peer.send(m.Failed(message.request, "brand_new", "never seen", False, details))

    node.script(m.Ping, refuse)
    with pytest.raises(ChronosError, match="never seen") as caught:
        await db.ping()
    assert caught.value.details == {"since": 2031}


@both_backends
async def test_oversized_request_is_rejected_by_the_client() -> None:
    async with running_node() as node:
        small = welcome(max_frame_bytes=128 * 1024)
        node.script(m.Hello, lambda peer, _: peer.send(small))
        async with client_of(node) as db:
            await db.create_topic("orders")
            with pytest.raises(InvalidArgument, match="takes at most 131072"):
                await db.publish("orders", bytes(128 * 1024))
            await db.publish("orders", bytes(100 * 1024))


@on_fake_node
async def test_requests_in_flight_are_bounded(node, db) -> None:
    node.script(m.Ping, *[stays_silent] * 20)
    with patch("chronosdb.client.network.connection.MAX_IN_FLIGHT", 20):
        connection = await db._cluster.node("")
        for _ in range(20):
            connection.send_request(m.Ping)
        with pytest.raises(Overloaded, match=r"in flight \(limit 20\)"):
            await db.ping()
    assert len(node.got(m.Ping)) == 20
