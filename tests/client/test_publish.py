import datetime as dt
from array import array
from typing import Any

import anyio
import pytest

from chronosdb.client import (
    Conflict,
    ConnectionLost,
    Event,
    InvalidArgument,
    NotFound,
    Overloaded,
    ProtocolError,
    PublishResult,
    StoredEvent,
    Timeout,
    connect,
)
from chronosdb.client.publishing.columns import FRAME_BYTES, FRAME_EVENTS
from chronosdb.wire import EventBatch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from tests.client.fake_node import (
    WALL_MS,
    FakeNode,
    Peer,
    Script,
    cuts,
    fails_with,
    node_and_client,
    on_fake_node,
    running_node,
    stays_silent,
)
from tests.client.slow_network import slow_line
from tests.client.virtual_time import both_backends


def sent(node: FakeNode, i: int = -1) -> EventBatch:
    """Return the batch of the `i`th received Publish."""
    return EventBatch(node.got(m.Publish)[i].batch)


@on_fake_node
async def test_publish_returns_the_offset_and_duplicate_flag(db) -> None:
    first = await db.publish("orders", b"hi", message_id="a", at=WALL_MS)
    again = await db.publish("orders", b"hi", message_id="a", at=WALL_MS)
    assert first == PublishResult("a", 0, 0, duplicate=False)
    assert again == PublishResult("a", 0, 0, duplicate=True)


@on_fake_node
async def test_an_id_with_other_content_is_a_conflict(db) -> None:
    await db.publish("orders", b"hi", message_id="a")
    with pytest.raises(Conflict, match="taken"):
        await db.publish("orders", b"ho", message_id="a")


@on_fake_node
async def test_every_field_of_a_publish_arrives(node, db) -> None:
    at = dt.datetime.fromtimestamp(WALL_MS / 1000, dt.UTC)
    await db.publish("orders", b"p", message_id="é", key=b"k", meta={"n": 1}, at=at)
    batch = sent(node)
    assert batch.message_id(0) == "é".encode()
    assert batch.payload(0) == b"p"
    assert batch.key(0) == b"k"
    assert batch.meta(0) == b"\x81\xa1n\x01"
    assert batch.due[0] == WALL_MS
    assert batch.flags[0] == 0


@on_fake_node
async def test_relative_due_time_is_flagged(node, db) -> None:
    """The flag makes a later retry a duplicate instead of a conflict."""
    await db.publish("orders", b"", message_id="a", after=1.5)
    assert sent(node).due[0] == WALL_MS + 1500
    assert sent(node).flags[0] == RELATIVE
    node.now_ms += 60_000
    assert (await db.publish("orders", b"", message_id="a", after=1.5)).duplicate
    await db.publish("orders", b"")
    assert sent(node).due[0] == NOW
    assert sent(node).flags[0] == RELATIVE


@pytest.mark.parametrize(
    ("times", "expires_ts"),
    [
        ({"at": 0, "expires_at": 1}, 1),
        ({"expires_at": dt.datetime(2030, 1, 1, tzinfo=dt.UTC)}, 1_893_456_000_000),
        ({"at": 1, "expires_after": 1.5}, 1501),
        ({"after": 1, "expires_after": 1.5}, WALL_MS + 2500),
        ({"expires_after": 0.0001}, WALL_MS + 1),
        ({}, None),
    ],
)
@on_fake_node
async def test_an_expiry_is_a_time_or_counts_from_the_due_time(
    node, db, times: dict[str, Any], expires_ts: int | None
) -> None:
    await db.publish("orders", b"p", key=b"k", meta={"n": 1}, **times)
    async with db.publisher("orders") as buffered:
        await buffered.send(b"p", key=b"k", meta={"n": 1}, **times)
    for batch in (sent(node, -2), sent(node)):
        assert batch.expires(0) == expires_ts
        assert batch.key(0) == b"k"
        assert batch.payload(0) == b"p"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"at": 1, "after": 1}, TypeError),
        ({"expires_at": 1, "expires_after": 1}, TypeError),
        ({"at": 1, "expires_at": 1}, InvalidArgument),
        ({"at": 1, "expires_after": 0}, InvalidArgument),
        ({"at": dt.datetime(2030, 1, 1)}, TypeError),  # noqa: DTZ001 - the mistake under test
        ({"after": -1}, InvalidArgument),
        ({"message_id": ""}, InvalidArgument),
        ({"message_id": "x" * 129}, InvalidArgument),
        ({"key": b""}, InvalidArgument),
        ({"meta": {"a": []}}, InvalidArgument),
        ({"payload": 7}, InvalidArgument),
        ({"payload": bytes(4 * 2**20 + 1)}, InvalidArgument),
        ({"topic": "a/b"}, InvalidArgument),
        ({"acks": "most"}, InvalidArgument),
        ({"acks": 1}, InvalidArgument),
    ],
)
@on_fake_node
async def test_bad_arguments_are_refused_before_anything_is_sent(
    node, db, arguments: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        await db.publish(**{"topic": "orders", "payload": b"", **arguments})
    assert not node.got(m.Publish)


@pytest.mark.parametrize(
    ("acks", "number"), [(None, None), ("leader", 0), ("quorum", 1), ("all", 2)]
)
@on_fake_node
async def test_acks_level_reaches_the_node(node, db, acks: str | None, number: int | None) -> None:
    await db.publish("orders", b"", acks=acks)
    await db.publish_many("orders", [Event(payload=b"")], acks=acks)
    async with db.publisher("orders", acks=acks) as publisher:
        await publisher.send(b"")
    assert [message.acks for message in node.got(m.Publish)] == [number] * 3


@both_backends
async def test_publish_many_returns_results_in_order() -> None:
    async with node_and_client(partitions=3) as (_, db):
        events = [Event(payload=b"x", message_id=f"id-{i % 40}") for i in range(50)]
        results = await db.publish_many("orders", events)
        assert [r.message_id for r in results] == [e.message_id for e in events]
        assert [r.partition for r in results] == [
            partition_for(None, r.message_id.encode(), 3) for r in results
        ]
        assert [r.duplicate for r in results] == [i >= 40 for i in range(50)]
        assert [r.offset for r in results[40:]] == [r.offset for r in results[:10]]


@on_fake_node
async def test_empty_publish_sends_no_request(node, db) -> None:
    assert await db.publish_many("orders", iter(())) == []
    assert not node.got(m.Publish)


@on_fake_node
async def test_non_event_items_are_rejected_before_sending(node, db) -> None:
    await db.publish("orders", b"", message_id="a")
    stored = StoredEvent(
        state="pending",
        message_id="a",
        payload=b"",
        meta={},
        key=None,
        schedule_ts=WALL_MS,
        expires_ts=None,
        published_ts=WALL_MS,
        partition=0,
        offset=0,
    )
    for wrong in (b"payload", {"payload": b""}, stored):
        events: list[Any] = [Event(payload=b""), wrong]
        with pytest.raises(TypeError, match=f"must be Event objects.*{type(wrong).__name__}"):
            await db.publish_many("orders", events)
    assert len(node.got(m.Publish)) == 1


@on_fake_node
async def test_large_publish_is_pipelined_in_bounded_frames(node, db) -> None:
    first: list[m.Message] = []

    def hold(_: Peer, message: m.Message) -> None:
        first.append(message)

    def release(peer: Peer, message: m.Message) -> None:
        for offset, request in enumerate([*first, message]):
            assert isinstance(request, m.Publish)
            peer.send(m.Published(request.request, offset * FRAME_EVENTS))

    node.script(m.Publish, hold, release)
    count = FRAME_EVENTS + 1
    results = await db.publish_many("orders", [Event(payload=b"")] * count)
    assert [r.offset for r in results] == list(range(count))


@on_fake_node
async def test_bytes_in_flight_are_bounded(node, db) -> None:
    """Only seven frames of slightly over 1 MiB fit in the 8 MiB limit."""
    waiting: list[m.Publish] = []
    most = 0

    def answer_the_oldest(peer: Peer, message: m.Message) -> None:
        nonlocal most
        assert isinstance(message, m.Publish)
        waiting.append(message)
        most = max(most, len(waiting))
        if len(waiting) == 7 or len(node.got(m.Publish)) > 7:
            peer.send(m.Published(waiting.pop(0).request, 0))
        if len(node.got(m.Publish)) == 12:
            for left in waiting:
                peer.send(m.Published(left.request, 0))

    node.script(m.Publish, *[answer_the_oldest] * 12)
    await db.publish_many("orders", [Event(payload=bytes(FRAME_BYTES))] * 12)
    assert most == 7


@both_backends
async def test_cancelled_batches_are_not_sent() -> None:
    """On a slow connection they would pile up and delay later requests."""
    async with (
        running_node() as node,
        connect("node", stream_factory=slow_line(node.dial, FRAME_BYTES)) as db,
    ):
        await db.create_topic("orders")
        for _ in range(50):
            with anyio.move_on_after(0.1):
                await db.publish_many("orders", [Event(payload=bytes(FRAME_BYTES))])
        with anyio.fail_after(2):
            await db.publish("orders", b"")


@on_fake_node
async def test_overloaded_is_retried(node, db) -> None:
    node.script(m.Publish, *[fails_with(Overloaded("full"))] * 5)
    result = await db.publish("orders", b"")
    assert result.offset == 0
    assert len(node.got(m.Publish)) == 6


@on_fake_node
async def test_overload_beyond_the_deadline_is_raised(node, db) -> None:
    node.script(m.Publish, *[fails_with(Overloaded("full"))] * 100)
    with pytest.raises(Overloaded, match="full"):
        await db.publish("orders", b"")


def stores_and_cuts(peer: Peer, message: m.Message) -> None:
    """Store the batch, then drop the connection before responding."""
    assert isinstance(message, m.Publish)
    peer.node._publish(message)
    peer.cut()


def lags(peer: Peer, message: m.Message) -> None:
    """Respond like a node that does not know the topic yet."""
    assert isinstance(message, m.Publish)
    peer.send(m.Failed(message.request, NotFound.code, "no topic orders", True, {}))


@pytest.mark.parametrize("refuses", [fails_with(Overloaded("full")), lags])
@pytest.mark.parametrize("first", [True, False])
@on_fake_node
async def test_rejection_does_not_mask_an_unknown_outcome(
    node, db, refuses: Script, *, first: bool
) -> None:
    """A caller told that nothing was stored might publish the event again with a new id."""
    node.script(
        m.Publish, *([refuses, stays_silent] if first else [stores_and_cuts, *[refuses] * 100])
    )
    with pytest.raises((ConnectionLost, Timeout)):
        await db.publish("orders", b"")


@pytest.mark.long
@on_fake_node
async def test_partly_overloaded_publish_reports_what_was_stored(node, db) -> None:
    node.script(
        m.Publish,
        lambda peer, it: peer.node._answer(peer, it),
        *[fails_with(Overloaded("full"))] * 100,
    )
    with pytest.raises(Timeout, match="4,096 of 8,192 events were stored"):
        await db.publish_many("orders", [Event(payload=b"")] * (2 * FRAME_EVENTS))


@on_fake_node
async def test_permanent_error_is_not_retried(node, db) -> None:
    node.script(m.Publish, fails_with(InvalidArgument("no")))
    with pytest.raises(InvalidArgument, match="no"):
        await db.publish("orders", b"")
    assert len(node.got(m.Publish)) == 1


@on_fake_node
async def test_interrupted_publish_is_retried_with_the_same_id(node, db) -> None:
    node.script(m.Publish, stores_and_cuts)
    result = await db.publish("orders", b"x")
    assert result.offset == 0
    assert result.duplicate is True
    assert sent(node, 0).ids() == sent(node, 1).ids()


@on_fake_node
async def test_unanswered_publish_times_out(node, db) -> None:
    node.script(m.Publish, stays_silent)
    with pytest.raises(Timeout, match="no answer within 10 s"):
        await db.publish("orders", b"")


@on_fake_node
async def test_unreachable_node_is_reported_at_the_deadline(node, db) -> None:
    node.script(m.Publish, cuts)
    node.down = True
    with pytest.raises(ConnectionLost, match="connection refused by node:9000"):
        await db.publish("orders", b"")


@on_fake_node
async def test_one_failed_frame_fails_the_call_with_its_error(node, db) -> None:
    node.script(m.Publish, fails_with(Conflict("taken")))
    with pytest.raises(Conflict, match="taken"):
        await db.publish_many("orders", [Event(payload=b"")] * (2 * FRAME_EVENTS))


@on_fake_node
async def test_partition_count_is_cached_until_the_topic_is_deleted(node, db) -> None:
    await db.publish("orders", b"")
    assert not node.got(m.DescribeTopic)  # known from create_topic
    node.topics.clear()
    for _ in range(2):
        with pytest.raises(NotFound, match="no topic orders"):
            await db.publish("orders", b"")
    assert len(node.got(m.DescribeTopic)) == 1


@both_backends
async def test_retry_is_rerouted_when_the_topic_was_recreated() -> None:
    """The retry carries the old partition count, so the node rejects it."""
    async with node_and_client(partitions=2) as (node, db):

        def recreate_and_cut(peer: Peer, _message: m.Message) -> None:
            node.topics["orders"] = m.TopicInfo("orders", 5, {}, [""] * 5, 0)
            peer.cut()

        node.script(m.Publish, recreate_and_cut)
        result = await db.publish("orders", b"x", message_id="pay-42")
        assert result.partition == partition_for(None, b"pay-42", 5)
        assert result.duplicate is False
        assert [each.partitions for each in node.got(m.Publish)] == [2, 2, 5]


@pytest.mark.long
@on_fake_node
async def test_publish_to_a_lagging_node_is_retried_with_the_same_ids(node, db) -> None:
    """The first frame is stored before the rejection, so its retry reports duplicates."""
    behind = fails_with(NotFound("2 partitions", details={"partitions": 2}))
    node.script(m.Publish, node._answer, behind)
    results = await db.publish_many("orders", [Event(payload=b"")] * (FRAME_EVENTS + 1))
    assert [result.duplicate for result in results] == [True] * FRAME_EVENTS + [False]
    assert len({*sent(node, 0).ids(), *sent(node, 1).ids()}) == len(results)


@on_fake_node
async def test_node_that_keeps_lagging_fails_the_publish(node, db) -> None:
    behind = fails_with(NotFound("2 partitions", details={"partitions": 2}))
    node.script(m.Publish, *[behind] * 1000)
    with pytest.raises(NotFound, match="2 partitions"):
        await db.publish("orders", b"")


@on_fake_node
async def test_missing_topic_fails_a_batch_without_bisection(node, db) -> None:
    node.topics.clear()
    async with db.publisher("orders") as publisher:
        sent = [await publisher.send(b"") for _ in range(100)]
        with pytest.raises(NotFound):
            await publisher.flush()
    for each in sent:
        with pytest.raises(NotFound, match="no topic orders"):
            await each
    assert len(node.got(m.Publish)) == 1


@pytest.mark.parametrize(
    "answer",
    [
        m.Published(1, 0, offsets=array("q", [1, 2]).tobytes(), duplicates=b"\0\0"),
        m.Published(1, 0, offsets=array("q", [1]).tobytes()),
        m.Published(1, 0, duplicates=b"\1"),
    ],
)
@on_fake_node
async def test_an_answer_with_columns_of_the_wrong_length_is_refused(
    node, db, answer: m.Published
) -> None:
    def send(peer: Peer, message: m.Message) -> None:
        assert isinstance(message, m.Publish)
        wrong = m.Published(
            message.request, 0, offsets=answer.offsets, duplicates=answer.duplicates
        )
        peer.send(wrong)

    node.script(m.Publish, send)
    with pytest.raises(ProtocolError, match="1 events does not have 1 entries"):
        await db.publish("orders", b"")
