"""With its partition and offset, a request changes one event, and no other of its id (I36)."""

import pytest
import trio

from tests.support.http_api import Api, cluster_api

EVENT = "/topics/t/event"
RETRY = "/topics/t/groups/g/retry"


async def publish(db, **options):
    """Publish a version of the id "a", and return its place."""
    stored = await db.publish("t", b"", message_id="a", key="k", replace=True, **options)
    return {"partition": stored.partition, "offset": stored.offset}


def join(db):
    return db.consume("t", group="g", mode="shared")


async def test_a_stop_spares_the_ids_other_job_and_its_pending_event(node, db):
    async with join(db) as events:
        await publish(db)
        other = await events.receive(1)
        place = await publish(db)
        job = await events.receive(1)
        await publish(db, after="1h")
        changed = await Api(node).delete(EVENT, message_id="a", running=True, **place)
        assert changed["outcome"] == "partly_cancelled"
        assert await job.wait_for_stop(1)
        assert not await other.wait_for_stop(1)
    assert (await db.get("t", "a")).state == "pending"


@pytest.mark.parametrize("reach", ["queued", "retries", "running"])
async def test_a_withdrawal_spares_the_ids_other_queued_events(node, db, reach):
    await db.create_group("t", "g", mode="shared")
    places = []
    for _ in range(3):
        places.append(await publish(db))
        await trio.sleep(0.1)
    await Api(node).delete(EVENT, message_id="a", **{reach: True}, **places.pop(1))
    async with join(db) as events:
        received = [await events.receive(1) for _ in range(3)]
    assert [one.offset for one in received if one] == [place["offset"] for place in places]


@pytest.mark.parametrize("method", ["DELETE", "PATCH"])
async def test_a_change_of_a_replaced_event_spares_its_successor_and_says_so(node, db, method):
    replaced = await publish(db, after="1h")
    place = await publish(db, after="2h")
    before = await db.get("t", "a")
    for one, status in (replaced, 404), (place, 200):
        assert await db.get("t", "a") == before
        query = {"message_id": "a", **one}
        body = {"after": "3h"} if method == "PATCH" else None
        assert (await Api(node).send(method, EVENT, params=query, json=body)).status_code == status
    assert await db.get("t", "a") != before


async def test_one_of_an_ids_retries_becomes_due(node, db):
    async with join(db) as events:
        for _ in range(2):
            place = await publish(db)
            await (await events.receive(1)).nack(delay=3600)
        assert (await Api(node).post(RETRY, ids=["a"], **place))["count"] == 1
        assert (await events.receive(1)).offset == place["offset"]
        assert await events.receive(1) is None
        assert (await Api(node).post(RETRY, ids=["a"], **place))["count"] == 0


async def test_a_retried_dead_letter_is_stopped_at_the_place_at_which_it_is_listed(node, db):
    await publish(db)
    async with join(db) as events:
        await (await events.receive(1)).dead_letter()
        await trio.sleep(1)
        await db.dlq.retry("t")
        job = await events.receive(1)
        [row] = await Api(node).pages("/topics/t/groups/g/events", state="running")
        place = {name: row[name] for name in ("message_id", "partition", "offset")}
        await Api(node).delete(EVENT, running=True, **place)
        assert await job.wait_for_stop(1)


@pytest.mark.parametrize(
    "wrong", [{"message_id": "b"}, {"key": "other"}, {"offset": 2**62}, {"partition": 99}]
)
async def test_a_place_that_has_no_such_event_changes_nothing(node, db, wrong):
    query = {"message_id": "a", **await publish(db, after="1h"), **wrong}
    await Api(node).call("DELETE", EVENT, 404, **query)
    assert (await db.get("t", "a")).state == "pending"


async def test_half_a_place_is_refused(node, db):
    place = await publish(db, after="1h")
    await Api(node).call("DELETE", EVENT, 400, message_id="a", offset=0)
    await Api(node).call("POST", RETRY, 400, all=True, **place)


def place_in(stored):
    return {name: stored[name] for name in ("message_id", "partition", "offset")}


@pytest.mark.long
async def test_any_node_changes_an_event_by_its_offset(clock):
    async with cluster_api(clock) as (api, _):
        for method, options in ("PATCH", {}), ("DELETE", {}), ("DELETE", {"running": True}):
            body = {"after": "2h"} if method == "PATCH" else None
            outcome = "rescheduled" if body else "cancelled"
            query = place_in(await api.post("/topics/t/events", json=1, after="1h")) | options
            for _ in range(3):  # The nodes take turns.
                response = await api.send(method, EVENT, params=query, json=body)
                assert response.json()["outcome"] == outcome


@pytest.mark.parametrize("key", ["k", None])
@pytest.mark.parametrize("partitions", [1, 8])
async def test_the_library_changes_an_event_by_its_place(db, key, partitions):
    first = await db.publish("t", b"", message_id="a", key="k")
    second = await db.publish("t", b"", message_id="a", key="k", replace=True, after="1h")
    if partitions > 1:
        await db.split_topic("t", partitions)
        assert (await db.get("t", "a")).partition != first.partition
    fired = {"key": key, "place": (first.partition, first.offset)}
    pending = {"key": key, "place": (second.partition, second.offset)}
    assert (await db.reschedule("t", "a", after="2h", **fired)).outcome == "already_fired"
    assert (await db.cancel("t", "a", queued=True, **fired)).outcome == "cancelled"
    assert (await db.cancel("t", "b", **pending)).outcome == "not_found"
    assert (await db.reschedule("t", "a", after="2h", **pending)).outcome == "rescheduled"
    assert (await db.cancel("t", "a", **pending)).outcome == "cancelled"
