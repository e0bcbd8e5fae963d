"""Python, HTTP and transactions give the same answers, wherever a producer placed an event."""

import logging
from contextlib import aclosing, asynccontextmanager
from itertools import count

import pytest
import trio

from chronosdb.client import ChronosError, Event
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.wire import partition_for
from chronosdb.wire.routing import likely_partitions
from tests.support.http_api import Api
from tests.support.kafka import RawKafka, kafka_broker, kafka_cluster, record
from tests.support.secured import secured_broker, token_of

PARTITIONS = 3
HOUR_MS = 3_600_000
#: Three keys with different home partitions.
A, B, C = (
    next(key for n in count() if partition_for((key := f"k{n}").encode(), b"", PARTITIONS) == home)
    for home in range(PARTITIONS)
)
#: The stored events of an id as (key, distance from home), the key searched, and the matches.
SEARCHES = {
    "at home": ([(A, 0)], A, [A]),
    "placed by Kafka": ([(A, 1)], A, [A]),
    "key not given": ([(A, 0)], None, [A]),
    "no key, placed by Kafka": ([(None, 1)], None, [None]),
    "one of two keys": ([(A, 0), (B, 0)], B, [B]),
    "one of two keys, placed by Kafka": ([(A, 1), (B, 1)], A, [A]),
    "both keys": ([(A, 0), (B, 0)], None, [A, B]),
    "the one without a key": ([(None, 0), (A, 0), (B, 0)], None, [None]),
    "another key": ([(A, 0), (B, 0)], C, []),
    "unknown": ([], A, []),
}


class Site:
    """A topic "t", with a client of each kind."""

    def __init__(self, db, api, producers):
        self.db = db
        self.api = api
        self._producers = producers

    async def place(self, message_id, key, distance):
        raw = key and key.encode()
        index = (partition_for(raw, message_id.encode(), PARTITIONS) + distance) % PARTITIONS
        event = record(key=raw, event_id=message_id, delay_ms=HOUR_MS)
        assert not (await self._producers[index].produce(event, partition=index)).error_code

    async def prepare(self, name, stored):
        """Store events under a new id. Without a key, its home is that of key `C`."""
        ids = (f"{name} {n}" for n in count())
        message_id = next(one for one in ids if partition_for(None, one.encode(), PARTITIONS) == 2)
        for key, distance in stored:
            await self.place(message_id, key, distance)
        return message_id

    async def keys(self, message_id, **bounds):
        found = [e async for e in self.db.pending("t", **bounds) if e.message_id == message_id]
        return {event.key and event.key.decode() for event in found}


@asynccontextmanager
async def standalone(clock):
    async with kafka_broker(clock, partitions=PARTITIONS) as (node, db, kafka):
        yield Site(db, Api(node), [kafka] * PARTITIONS)


@asynccontextmanager
async def clustered(clock):
    async with kafka_cluster(clock) as nodes, nodes.library() as db:
        leaders = (await nodes.wait_for_leaders()).leaders
        assert len(set(leaders)) > 1
        site = Site(db, Api(*nodes.running), [await RawKafka.connect(nodes[n]) for n in leaders])
        site.nodes = nodes
        yield site


everywhere = pytest.mark.parametrize("start", [standalone, clustered])


async def in_python(site, topic, message_id, key, at):
    if at is None:
        return (await site.db.cancel(topic, message_id, key=key)).outcome
    return (await site.db.reschedule(topic, message_id, key=key, at=at)).outcome


async def over_http(site, topic, message_id, key, at):
    path = f"/topics/{topic}/events/{message_id}"
    query = {} if key is None else {"key": key}
    method, body = ("DELETE", None) if at is None else ("PATCH", {"at": at})
    answer = (await site.api.send(method, path, params=query, json=body)).json()
    if outcome := answer.get("outcome") or answer.get("details", {}).get("outcome"):
        return outcome
    error = ChronosError(str(answer))
    error.code = answer["code"]
    raise error


async def in_transaction(site, topic, message_id, key, at):
    async with site.db.transaction() as tx:
        if at is None:
            tx.cancel(topic, message_id, key=key)
        else:
            tx.reschedule(topic, message_id, key=key, at=at)


ENTRANCES = (in_python, over_http, in_transaction)


@pytest.mark.long
@everywhere
async def test_a_change_by_id_reaches_the_same_events(clock, start):
    async with start(clock) as site:
        later = (await site.db.stats()).now_ms + 9 * HOUR_MS
        for change in ENTRANCES:
            for name, (stored, key, matches) in SEARCHES.items():
                message_id = await site.prepare(f"{change.__name__} {name}", stored)
                moved = await change(site, "t", message_id, key, later)
                assert await site.keys(message_id, start=later) == set(matches), message_id
                cancelled = await change(site, "t", message_id, key, None)
                left = {key for key, _ in stored} - set(matches)
                assert await site.keys(message_id) == left, message_id
                if change is not in_transaction:
                    expected = ("rescheduled", "cancelled") if matches else ("not_found",) * 2
                    assert (moved, cancelled) == expected, message_id


@pytest.mark.long
@everywhere
async def test_a_lookup_by_id_finds_the_same_event(clock, start):
    async with start(clock) as site:
        for name, (stored, key, matches) in SEARCHES.items():
            message_id = await site.prepare(name, stored)
            event = await site.db.get("t", message_id, key=key)
            query = {} if key is None else {"key": key}
            answer = await site.api.get(
                f"/topics/t/events/{message_id}", 200 if matches else 404, **query
            )
            assert (event is not None) == bool(matches), name
            if event is not None:
                assert (event.key and event.key.decode()) == answer.get("key") == matches[0], name
                assert event.partition == answer["partition"]
                assert event.offset == answer["offset"]


@pytest.mark.long
@everywhere
async def test_a_search_by_key_finds_the_same_events(clock, start):
    async with start(clock) as site:
        db = site.db
        api = site.api
        ids = [f"e{distance}" for distance in range(PARTITIONS)]
        for distance, message_id in enumerate(ids):
            await site.place(message_id, A, distance)
            await site.place(f"other{distance}", B, distance)
        assert sorted([event.message_id async for event in db.pending("t", key=A)]) == ids
        for by in ("offset", "published", "scheduled"):
            assert sorted([e.message_id async for e in db.replay("t", key=A, by=by)]) == ids
        for path in ("/topics/t/events", "/topics/t/replay"):
            assert sorted(event["message_id"] for event in await api.pages(path, key=A)) == ids
        assert await db.count_pending("t", key=A) == len(ids)
        assert (await api.get("/topics/t/count", key=A))["count"] == len(ids)
        assert await db.cancel_where("t", key=A) == len(ids)
        assert (await api.post("/topics/t/cancel", key=B))["count"] == len(ids)
        assert await db.count_pending("t") == 0


@pytest.mark.parametrize(
    ("topic", "message_id", "key", "after_ms", "code"),
    [
        ("missing", "e", None, None, "not_found"),
        ("a b", "e", None, None, "invalid_argument"),
        ("t", "e" * 129, None, None, "invalid_argument"),
        ("t", "e", "k" * 5000, None, "invalid_argument"),
        ("t", "e", A, 3 * HOUR_MS, "invalid_argument"),
    ],
    ids=["unknown topic", "bad topic", "long id", "long key", "beyond max_delay_ms"],
)
async def test_a_bad_change_gets_the_same_error(*, clock, topic, message_id, key, after_ms, code):
    async with standalone(clock) as site:
        await site.db.update_topic("t", max_delay_ms=2 * HOUR_MS)
        await site.place("e", A, 1)
        at = after_ms and (await site.db.stats()).now_ms + after_ms
        for change in ENTRANCES:
            with pytest.raises(ChronosError) as caught:
                await change(site, topic, message_id, key, at)
            assert caught.value.code == code, change.__name__
        assert await site.keys("e") == {A}


@pytest.mark.long
async def test_a_transaction_commits_and_warns_if_it_cannot_search(clock, caplog):
    async with clustered(clock) as site:
        await site.db.create_topic("single", PARTITIONS, replication=1)
        await in_transaction(site, "t", "creates the transaction topic", A, None)
        await site.db.publish("single", b"", message_id="e", key=A, after=3600)
        leaders = (await site.nodes.wait_for_leaders("single")).leaders
        await site.nodes[next(name for name in leaders if name != leaders[0])].kill()
        await trio.sleep(10)
        with caplog.at_level(logging.WARNING, "chronosdb.node.api.locator"):
            await in_transaction(site, "single", "e", A, None)
            assert "cannot search" not in caplog.text
            await in_transaction(site, "single", "unknown", A, None)
        assert "cannot search 1 partition(s) of topic single" in caplog.text
        assert (await site.db.get("single", "e", key=A)).state == "cancelled"


@pytest.mark.long
async def test_a_replay_of_a_key_follows_a_java_producer_in_a_wide_topic(clock):
    async with kafka_broker(clock, partitions=70) as (_, db, kafka):
        [java] = likely_partitions(b"k", 70) - {partition_for(b"k", b"", 70)}
        other = min(set(range(70)) - likely_partitions(b"k", 70))
        await kafka.produce(record(b"old", key=b"k"), partition=other)
        async with aclosing(db.replay("t", key="k", by="published", follow=True)) as events:
            first = await anext(events)
            await kafka.produce(record(b"new", key=b"k"), partition=java)
            assert [first.payload, (await anext(events)).payload] == [b"old", b"new"]
        resumed = db.replay("t", key="k", by="published", follow=True, token=first.token)
        async with aclosing(resumed):
            assert (await anext(resumed)).payload == b"new"


async def test_pending_events_with_one_due_time_are_listed_in_the_same_order(clock):
    async with standalone(clock) as site:
        at = (await site.db.stats()).now_ms + HOUR_MS
        for n, key in enumerate([A, B] * 2):
            await site.db.publish("t", b"", message_id=str(n), key=key, at=at)
        assert [event.message_id async for event in site.db.pending("t")] == list("0123")
        listed = await site.api.pages("/topics/t/events", limit=3)
        assert [event["message_id"] for event in listed] == list("0123")


@pytest.mark.parametrize("action", ["retry", "purge"])
@pytest.mark.parametrize("through_http", [False, True])
async def test_dead_letters_are_selected_alike(clock, action, through_http):
    async with standalone(clock) as site:
        db = site.db
        api = site.api
        path = "/topics/t/dead-letters"
        async with db.consume("t", group="g") as events:
            for message_id, reason in (("a", "x"), ("b", "y"), ("c", "x")):
                before = (await db.stats()).now_ms
                await db.publish("t", b"", message_id=message_id)
                await (await events.receive(timeout=5)).dead_letter(reason)
                await trio.sleep(1)

        async def listed(**wanted):
            ids = [letter.message_id async for letter in db.dlq.list("t", **wanted)]
            letters = await api.pages(path, "dead_letters", **wanted)
            assert [letter["failure"]["message_id"] for letter in letters] == ids
            return ids

        assert await listed(reason="x") == ["a", "c"]
        assert await listed(before=before) == ["a", "b"]
        assert await listed(group="other") == []
        wanted = {"group": "g", "reason": "x", "before": before}
        if through_http:
            assert (await api.post(f"{path}/{action}", **wanted))["count"] == 1
        else:
            assert await getattr(db.dlq, action)("t", **wanted) == 1
        assert await listed() == ["b", "c"]


async def test_a_dead_letter_topic_that_does_not_exist_yet_is_empty_under_its_own_name(clock):
    async with standalone(clock) as site:
        assert [letter async for letter in site.db.dlq.list("t.dlq")] == []
        assert await site.api.pages("/topics/t.dlq/dead-letters", "dead_letters") == []


async def test_the_grant_for_dead_letters_is_enough_to_learn_that_there_are_none(clock):
    async with secured_broker(clock) as (node, admin):
        token = await token_of(admin, "ann", "read:t.dlq")
        async with node.library(token=token) as db:
            assert [letter async for letter in db.dlq.list("t")] == []
        assert await Api(node, token=token).pages("/topics/t/dead-letters", "dead_letters") == []


@pytest.mark.parametrize("through_http", [False, True])
async def test_a_purge_marks_several_pages_of_letters_at_once(clock, monkeypatch, through_http):
    settled = []
    settle = DeadLetters.redrive_or_purge

    async def counted(self, leader, request):
        settled.append(request.runs.cast("q").tolist())
        return await settle(self, leader, request)

    monkeypatch.setattr(DeadLetters, "redrive_or_purge", counted)
    async with standalone(clock) as site:
        await site.db.create_topic("t.dlq", 1)
        await site.db.publish_many("t.dlq", [Event(payload=b"")] * 300)
        await trio.sleep(1)
        if through_http:
            await site.api.post("/topics/t/dead-letters/purge", all=True)
        else:
            await site.db.dlq.purge("t")
    assert settled == [[0, 300]]
