"""Concurrent publishes share a frame but get individual results."""

from functools import partial

import anyio
import pytest

from chronosdb.client import Client, Conflict, ConnectionLost, NotFound, Overloaded, PublishResult
from chronosdb.client.publishing.outcomes import Outcome
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ids_taken
from tests.client.fake_node import (
    FakeNode,
    Peer,
    fails_with,
    node_and_client,
    on_fake_node,
    stays_silent,
)
from tests.client.virtual_time import both_backends


async def publish_at_once(db: Client, *ids: str, topic: str = "orders") -> dict[str, Outcome]:
    """Publish each id from its own task, and return the outcomes by id."""
    outcomes: dict[str, Outcome] = {}

    async def one(message_id: str) -> None:
        try:
            outcomes[message_id] = await db.publish(topic, b"x", message_id=message_id)
        except ChronosError as error:
            outcomes[message_id] = error

    async with anyio.create_task_group() as tasks:
        for message_id in ids:
            tasks.start_soon(one, message_id)
    return outcomes


async def publish_and_cancel(db: Client, message_id: str) -> None:
    """Start a publish and cancel it after 10 ms."""
    with anyio.move_on_after(0.01):
        await publish_at_once(db, message_id)


def frames(node: FakeNode) -> list[set[bytes]]:
    """Return the ids in each received Publish."""
    return [set(EventBatch(message.batch).ids()) for message in node.got(m.Publish)]


@on_fake_node
async def test_the_first_publishes_share_the_lookup_of_their_topic(node, db) -> None:
    db._topics.forget("orders")
    await publish_at_once(db, "a", "b", "c")
    assert len(node.got(m.DescribeTopic)) == 1


@on_fake_node
async def test_a_failed_lookup_fails_only_the_call_that_began_it(node, db) -> None:
    db._topics.forget("orders")
    node.script(m.DescribeTopic, fails_with(NotFound("not yet")))
    outcomes = await publish_at_once(db, "a", "b")
    assert set(map(type, outcomes.values())) == {NotFound, PublishResult}


@on_fake_node
async def test_a_cancelled_lookup_strands_no_other_call(node, db) -> None:
    db._topics.forget("orders")
    node.script(m.DescribeTopic, stays_silent)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publish_and_cancel, db, "a")
        await anyio.sleep(0.001)
        assert (await db.publish("orders", b"x")).offset == 0


@on_fake_node
async def test_concurrent_publishes_share_a_frame(node, db) -> None:
    await publish_at_once(db, "warm")
    outcomes = await publish_at_once(db, "a", "b", "c")
    assert frames(node) == [{b"warm"}, {b"a", b"b", b"c"}]
    offsets = set()
    for message_id, outcome in outcomes.items():
        assert isinstance(outcome, PublishResult)
        assert outcome.message_id == message_id
        assert outcome.duplicate is False
        offsets.add(outcome.offset)
    assert offsets == {1, 2, 3}


@on_fake_node
async def test_publishes_during_two_requests_share_the_next_frame(node, db) -> None:
    first: list[tuple[Peer, m.Publish]] = []

    def answered_later(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Publish)
        first.append((peer, message))

    await db.topics()
    node.script(m.Publish, answered_later, answered_later)
    async with anyio.create_task_group() as tasks:
        for message_id in "abcd":
            tasks.start_soon(partial(db.publish, "orders", b"x", message_id=message_id))
            await anyio.sleep(0.001)
        assert frames(node) == [{b"a"}, {b"b"}]
        for offset, (peer, message) in enumerate(first):
            peer.send(m.Published(message.request, offset))
    assert frames(node) == [{b"a"}, {b"b"}, {b"c", b"d"}]


@on_fake_node
async def test_stuck_frame_does_not_block_later_publishes(node, db) -> None:
    await db.topics()
    node.script(m.Publish, stays_silent)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(db.publish, "orders", b"x", message_id="stuck"))
        await anyio.sleep(0.001)
        with anyio.fail_after(0.1):
            assert (await db.publish("orders", b"x", message_id="free")).message_id == "free"
        tasks.cancel_scope.cancel()
    assert frames(node) == [{b"stuck"}, {b"free"}]


@on_fake_node
async def test_rejected_event_does_not_fail_the_others(node, db) -> None:
    await db.publish("orders", b"taken", message_id="b")
    outcomes = await publish_at_once(db, "a", "b", "c", "d")
    assert isinstance(outcomes.pop("b"), Conflict)
    assert all(isinstance(outcome, PublishResult) for outcome in outcomes.values())
    assert {b"a", b"b", b"c", b"d"} in frames(node)


@on_fake_node
async def test_frames_are_split_by_partition_and_acks(node, db) -> None:
    await db.create_topic("wide", 4)
    await publish_at_once(db, *(f"e{i}" for i in range(40)), topic="wide")
    assert sorted(message.partition for message in node.got(m.Publish)) == [0, 1, 2, 3]
    async with anyio.create_task_group() as tasks:
        for acks in ("leader", "leader", "all"):
            tasks.start_soon(partial(db.publish, "orders", b"x", acks=acks))
    assert sorted(message.acks or 0 for message in node.got(m.Publish)[4:]) == [0, 2]


@on_fake_node
async def test_cancelled_caller_does_not_affect_the_others(db) -> None:
    outcomes: dict[str, Outcome] = {}

    async def patient() -> None:
        outcomes.update(await publish_at_once(db, "a", "b"))

    async with anyio.create_task_group() as tasks:
        with anyio.CancelScope() as scope:
            tasks.start_soon(patient)
            scope.cancel()
            await db.publish("orders", b"x", message_id="first")
    assert scope.cancelled_caught
    assert all(isinstance(outcome, PublishResult) for outcome in outcomes.values())


@on_fake_node
async def test_cancelled_publish_is_not_retried(node, db) -> None:
    """An event that `get` reported as missing must not appear later."""
    for others in ((), ("a", "b")):
        node.script(m.Publish, *[fails_with(Overloaded("later"))] * 4)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(publish_at_once, db, *others))
            with anyio.move_on_after(0.01):
                await db.publish("orders", b"x", message_id="x")
            assert await db.get("orders", "x") is None
        await anyio.sleep(5)
        assert await db.get("orders", "x") is None
    assert await db.get("orders", "a") is not None


@on_fake_node
async def test_cancelled_publish_is_omitted_when_its_frame_is_split(node, db) -> None:
    await db.publish("orders", b"taken", message_id="b")
    node.script(m.Publish, fails_with(Overloaded("later")))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publish_and_cancel, db, "x")
        tasks.start_soon(publish_at_once, db, "a", "b", "c")
    assert frames(node)[1:3] == [{b"a", b"b", b"c", b"x"}, {b"a", b"b", b"c"}]
    assert await db.get("orders", "x") is None
    assert await db.get("orders", "a") is not None


@on_fake_node
async def test_publish_cancelled_after_a_split_is_not_retried(node, db) -> None:
    await db.topics()
    node.script(m.Publish, fails_with(ids_taken(["b"])), *[fails_with(Overloaded("later"))] * 4)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publish_and_cancel, db, "x")
        tasks.start_soon(publish_at_once, db, "b")
    assert frames(node)[:2] == [{b"b", b"x"}, {b"x"}]
    await anyio.sleep(5)
    assert await db.get("orders", "x") is None


@both_backends
async def test_each_caller_gets_its_own_exception() -> None:
    """A shared exception object would mix the tasks' tracebacks."""

    def overloaded(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Publish)
        peer.send(m.Failed(message.request, Overloaded.code, "later", False, {}))

    async with node_and_client() as (node, db):
        node.script(m.Publish, overloaded, overloaded, overloaded)
        errors = list((await publish_at_once(db, "a", "b")).values())
        assert [type(error) for error in errors] == [Overloaded, Overloaded]
        assert errors[0] is not errors[1]


@both_backends
async def test_closing_the_client_fails_waiting_publishes() -> None:
    outcomes: dict[str, Outcome] = {}

    async def waiting(db: Client) -> None:
        outcomes.update(await publish_at_once(db, "a", "b"))

    async with anyio.create_task_group() as tasks, node_and_client() as (node, db):
        await db.topics()
        node.script(m.Publish, stays_silent)
        tasks.start_soon(waiting, db)
        await anyio.sleep(0.1)
    assert [type(outcome) for outcome in outcomes.values()] == [ConnectionLost, ConnectionLost]


@both_backends
async def test_closed_client_rejects_publishes() -> None:
    async with node_and_client() as (_, db):
        await db.publish("orders", b"x")
    with pytest.raises(ConnectionLost, match="closed"):
        await db.publish("orders", b"x")
