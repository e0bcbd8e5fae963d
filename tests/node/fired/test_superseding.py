"""`until="started"`, calls that have waited, and an id's earlier events. `tests/spec` has the rules."""

import pytest
import trio

from chronosdb.client import Event, InvalidArgument
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.wire.errors import Overloaded
from tests.support.http_api import Api
from tests.support.in_process import topic_broker

REPLACE = {"message_id": "a", "replace": True, "until": "started"}
KEEP = {"message_id": "a", "if_pending": "keep", "until": "started"}


def consume(db, group="g"):
    return db.consume("t", group=group, mode="shared")


async def drain(events, timeout_s=2):
    payloads = []
    while event := await events.receive(timeout_s):
        payloads.append(event.payload)
        await event.ack()
    return payloads


async def drained(db, group="g"):
    async with consume(db, group) as events:
        return await drain(events)


async def publish(db, via, payload, **options):
    if via == "client":
        await db.publish("t", payload, **options)
    else:
        async with db.transaction() as tx:
            tx.publish("t", payload, **options)


async def test_a_replacement_withdraws_only_where_the_event_has_not_started(db):
    await db.create_group("t", "slow", mode="shared")
    async with consume(db) as events:
        await db.publish("t", b"draft", **REPLACE)
        running = await anext(events)
        await db.publish("t", b"final", **REPLACE)
        await running.ack()
        assert await drain(events) == [b"final"]
    assert await drained(db, "slow") == [b"final"]


async def test_a_keep_stores_an_event_once_any_group_has_started_the_last(db):
    await db.create_group("t", "slow", mode="shared")
    await db.publish("t", b"first", **KEEP)
    assert (await db.publish("t", b"second", **KEEP)).state == "fired"
    assert await drained(db) == [b"first"]
    assert not (await db.publish("t", b"third", **KEEP)).duplicate


@pytest.mark.parametrize(("options", "kept"), [(REPLACE, b"final"), (KEEP, b"draft")])
async def test_an_event_in_a_buffer_of_the_publishing_client_has_not_started(db, options, kept):
    async with consume(db) as events:
        await db.publish("t", b"draft", **options)
        await trio.sleep(1)
        await db.publish("t", b"final", **options)
        assert await drain(events) == [kept]


@pytest.mark.long
@pytest.mark.parametrize("options", [REPLACE, KEEP])
async def test_concurrent_calls_without_a_delay_leave_one_event(db, options):
    await drained(db)
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(lambda: db.publish("t", b"", **options))
    assert await drained(db) == [b""]


@pytest.mark.parametrize("via", ["client", "transaction"])
async def test_a_retry_finishes_a_withdrawal_that_was_interrupted(db, monkeypatch, via):
    supersede = Withdrawer.supersede

    async def fail_once(*_, **__):
        monkeypatch.setattr(Withdrawer, "supersede", supersede)
        raise Overloaded("the leader has stopped")

    await drained(db)
    await db.publish("t", b"draft", **REPLACE)
    monkeypatch.setattr(Withdrawer, "supersede", fail_once)
    await publish(db, via, b"final", **REPLACE)
    await trio.sleep(2)
    assert await drained(db) == [b"final"]


@pytest.mark.parametrize("options", [REPLACE, KEEP])
async def test_an_event_under_a_lost_lease_counts_as_started(autojump_clock, options):
    async with topic_broker(autojump_clock) as (node, raw), node.library(timeout_s=1) as db:
        await raw.subscribe("g")
        await db.publish("t", b"draft", **options)
        await raw.next_event()
        await node.crash()
        await node.start()
        await db.publish("t", b"final", **options)
        await trio.sleep(60)
        assert await drained(db) == [b"draft", b"final"]


@pytest.mark.long
async def test_a_busy_id_stays_cheap_behind_an_event_that_never_ends(db, monkeypatch):
    searches = []
    firing = Partition.firing
    await drained(db)
    await db.publish("t", b"stuck")
    for _ in range(100):
        await db.publish("t", b"", **REPLACE)
    monkeypatch.setattr(Partition, "firing", lambda *a: searches.append(a) or firing(*a))
    await db.publish("t", b"last", **REPLACE)
    assert len(searches) < 20
    assert await drained(db) == [b"stuck", b"last"]


async def test_a_cancel_reaches_earlier_events_after_a_crash(node, db):
    await db.create_group("t", "g", mode="shared")
    for delay_s in (0, 0, 60, 60):
        await db.publish("t", b"", message_id="a", after=delay_s, replace=True)
    await node.crash()
    await node.start()
    assert (await db.cancel("t", "a", queued=True)).outcome == "cancelled"
    assert await drained(db) == []


async def test_a_cancel_reaches_the_event_whose_id_a_plain_publish_has_taken(autojump_clock):
    settings = {"dedup_window_ms": 60_000}
    async with topic_broker(autojump_clock, topic=settings) as (node, _), node.library() as db:
        await db.publish("t", b"first", message_id="a", after=100)
        await trio.sleep(101)
        await db.publish("t", b"second", message_id="a", after=100)
        assert (await db.cancel("t", "a", queued=True)).outcome == "cancelled"
        assert await drained(db) == []


@pytest.mark.parametrize(
    ("options", "survivor"), [({"replace": True}, b"9"), ({"if_pending": "keep"}, b"0")]
)
async def test_a_burst_that_waits_for_a_node_reaches_an_idle_worker_once(
    autojump_clock, options, survivor
):
    async def call(db, number):
        await trio.sleep(number / 10)
        await db.publish("t", b"%d" % number, message_id="a", after=2, **options)

    async with topic_broker(autojump_clock) as (node, _), node.library(timeout_s=30) as db:
        await db.publish("t", b"earlier")
        async with consume(db) as events, trio.open_nursery() as nursery:
            await drain(events)
            await node.stop()
            for number in range(10):
                nursery.start_soon(call, db, number)
            await trio.sleep(5)
            await node.start()
            assert await drain(events, 10) == [survivor]


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize(
    ("options", "survivors"),
    [({"replace": True}, [b"2", b"20"]), ({"if_pending": "keep"}, [b"0", b"20"])],
)
async def test_calls_that_are_passed_on_late_form_the_bursts_of_their_time(
    node, db, options, survivors, together
):
    await drained(db)
    began_ms = node.now_ms - 60_000
    for seconds in [(0, 1, 2, 20)] if together else [(0,), (1, 2), (20,)]:
        async with db.transaction() as tx:
            for second in seconds:
                called_ms = began_ms + 1000 * second
                event = Event(payload=b"%d" % second, message_id="a", schedule_ts=called_ms + 5000)
                tx.publish_many("t", [event], called_ts=called_ms, **options)
    assert await drained(db) == survivors


@pytest.mark.parametrize("options", [{"replace": True}, {"if_pending": "keep"}])
async def test_late_calls_without_a_delay_are_no_burst(node, db, options):
    event = Event(payload=b"", message_id="a")
    for count in (2, 1):
        async with db.transaction() as tx:
            tx.publish_many("t", [event] * count, called_ts=node.now_ms - 60_000, **options)
    assert len(await drained(db)) == 3


async def test_a_late_keep_does_not_rely_on_a_fired_event_that_no_group_tracks(node, db):
    await db.publish("t", b"first", message_id="a", after=5)
    called_ms = node.now_ms
    await trio.sleep(10)
    async with db.transaction() as tx:
        event = Event(payload=b"second", message_id="a", schedule_ts=called_ms + 60_000)
        tx.publish_many("t", [event], called_ts=called_ms, if_pending="keep")
    assert (await db.get("t", "a")).payload == b"second"


@pytest.mark.parametrize(
    ("options", "text"),
    [({"until": "started"}, "set one of them"), ({"replace": True, "until": "acked"}, "until")],
)
async def test_a_wrong_use_of_until_is_refused(node, db, options, text):
    with pytest.raises(InvalidArgument, match=text):
        await db.publish("t", b"", message_id="a", **options)
    assert text in str(await Api(node).post("/topics/t/events", 400, payload="", id="a", **options))


@pytest.mark.long
@pytest.mark.parametrize("options", [{"replace": True}, {"if_pending": "keep"}], ids=str)
@pytest.mark.parametrize("size", [1, 60], ids=["fired singly", "fired together"])
async def test_a_batch_searches_the_log_once_for_events_that_fired_nearby(
    db, monkeypatch, options, size
):
    searches = []
    firing = Fetcher.firing
    monkeypatch.setattr(Fetcher, "firing", lambda *args: searches.append(args) or firing(*args))
    await db.create_group("t", "g", mode="shared")
    old = [Event(payload=b"old %d" % n, message_id=str(n)) for n in range(60)]
    for first in range(0, 60, size):
        await db.publish_many("t", old[first : first + size])
    new = [Event(payload=b"new %d" % n, message_id=str(n)) for n in range(0, 60, 2)]
    await db.publish_many("t", new, until="started", **options)
    assert len(searches) == 1
    expected = [*old[1::2], *new] if "replace" in options else old
    assert await drained(db) == [event.payload for event in expected]
