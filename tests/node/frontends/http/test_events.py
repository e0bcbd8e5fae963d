"""Publishing, finding, listing, changing and replaying events over HTTP."""

import json
from base64 import b64encode
from urllib.parse import quote

import pytest
import trio

from chronosdb.client import Event
from chronosdb.client.cli.importing.fields import parse_event
from chronosdb.client.cli.importing.formats import read_records
from chronosdb.client.cli.importing.options import ReadOptions
from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.frontends.http import call
from chronosdb.wire import Row, encode_batch, partition_for
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from tests.support.http_api import Api, cluster_api, everywhere, ids, publish, standalone_api
from tests.support.in_process import START_MS

EVENTS = "/topics/t/events"
LATER = START_MS + 3_600_000


@pytest.mark.long
@everywhere
async def test_an_event_is_published_moved_and_cancelled_without_its_key(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        event = {"message_id": "a1", "payload": "hi", "after": "10m", "key": "k"}
        assert not (await api.post(EVENTS, **event))["duplicate"]
        await trio.sleep(0.01)
        assert (await api.post(EVENTS, **event))["state"] == "pending"
        await api.post(EVENTS, 409, **event | {"payload": "new"})
        await api.post(EVENTS + "?replace=true", **event | {"payload": "new"})
        await api.patch(EVENTS + "/a1", at=LATER)
        found = await api.get(EVENTS + "/a1")
        assert found["state"] == "pending"
        assert found["payload"] == "new"
        assert found["schedule_ts"] == LATER
        await api.delete(EVENTS + "/a1")
        refusal = await api.patch(EVENTS + "/a1", 409, at="now")
        assert refusal["details"] == {"outcome": "cancelled"}
        await api.delete(EVENTS + "/a2", 404)


@pytest.mark.long
@everywhere
async def test_a_duplicate_tells_the_age_of_its_original(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        events = [{"message_id": name, "payload": "", "key": "k"} for name in "abcc"]
        for event in events[:2]:
            await api.post(EVENTS, **event)
            await trio.sleep(5)
        results = (await api.post("/topics/t/batch", events=events))["results"]
        assert [round(one["age_ms"], -3) for one in results[:2]] == [10_000, 5000]
        assert "age_ms" not in results[2]
        assert results[3]["age_ms"] == 0


@pytest.mark.long
async def test_a_new_topic_is_usable_through_every_node_at_once(autojump_clock):
    async with cluster_api(autojump_clock) as (api, _):
        for name in ("events", "count", "groups", "partitions", "replay", "dead-letters"):
            await api.put(f"/topics/{name}", partitions=3)
            await api.get(f"/topics/{name}/{name}")


async def test_content_is_the_same_for_the_python_client(api, db):
    meta = {"s": "é", "n": 1, "f": 0.5, "t": True, "none": None, "b": {"base64": "/w=="}}
    fields = {"message_id": "a", "key_base64": "/g==", "payload_base64": "/wA=", "meta": meta}
    await api.post(EVENTS, **fields)
    assert fields.items() <= (await api.get(EVENTS + "/a")).items()
    again = db.publish("t", b"\xff\0", message_id="a", key=b"\xfe", meta=meta | {"b": b"\xff"})
    assert (await again).duplicate
    for n, value in enumerate((None, 0, {"big": [10**30]})):
        await api.post(EVENTS, message_id=str(n), json=value)
        assert (await db.get("t", str(n))).json() == value


async def test_a_cut_payload_stays_text(api):
    await publish(api, 1, payload="ééé")
    found = await api.get(EVENTS + "/e0", max_payload=3)
    assert found["payload"] == "é"
    assert found["payload_bytes"] == 6


async def test_any_id_can_be_addressed(autojump_clock):
    names = ["a", "a\n", "a/b", "a%2Fb", "a b+?#", "é", "<b>"]
    async with standalone_api(autojump_clock) as (api, _):
        await publish(api, len(names), message_id=names.__getitem__)
        assert ids([await api.get(f"{EVENTS}/{quote(name, '')}") for name in names]) == names


async def test_a_key_is_found_in_any_partition_and_spares_other_keys(api, node):
    session = node.node.service.session(ANONYMOUS)
    routed = partition_for(b"k", b"", 3)
    for partition, key in ((routed, b"other"), ((routed + 1) % 3, b"k")):
        await session.publish("t", partition, encode_batch([Row(b"a", LATER, key, b"", key)]))
    assert (await api.get(EVENTS + "/a", key="k"))["payload"] == "k"
    assert await api.get("/topics/t/count", key="k") == {"count": 1}
    await api.delete(EVENTS + "/a", key="k")
    assert [event["key"] for event in await api.pages(EVENTS)] == ["other"]


async def test_a_failed_batch_names_the_stored_events(api):
    await publish(api, 1, payload="taken")
    events = [{"message_id": f"e{n}", "payload": "", "at": LATER} for n in range(12)]
    details = (await api.post("/topics/t/batch", 409, events=events))["details"]
    assert (stored := details["stored"])
    assert ids(details["results"]) == [f"e{n}" for n in stored]
    assert {f"e{n}" for n in stored} == set(ids(await api.pages(EVENTS)))


@pytest.mark.long
@everywhere
async def test_pages_list_each_event_once_in_due_order(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 150, at=lambda n: LATER + n % 3, key=lambda n: f"k{n % 10}")
        listed = await api.pages(EVENTS, limit=40)
        assert len(set(ids(listed))) == 150
        assert [event["schedule_ts"] - LATER for event in listed] == sorted([0, 1, 2] * 50)
        where = {"key": "k0", "start": LATER + 1, "end": LATER + 2}
        assert ids(await api.pages(EVENTS, limit=2, **where)) == [
            f"e{n}" for n in range(10, 150, 30)
        ]
        assert await api.get("/topics/t/count", **where) == {"count": 5}


@pytest.mark.long
async def test_a_request_that_runs_out_of_time_can_be_continued(api, monkeypatch):
    await publish(api, 150, at=LATER, key="k")
    monkeypatch.setattr(call, "_WORK_S", 0)
    assert 0 < len((await api.get(EVENTS))["events"]) < 100
    assert ids(await api.pages(EVENTS)) == [f"e{n}" for n in range(150)]
    for verb, options in (("reschedule", {"at": LATER - 1}), ("cancel", {"dry_run": True})):
        counts = []
        done = {"next": "", "more": True}
        while done["more"]:
            done = await api.post(f"/topics/t/{verb}", all=True, cursor=done["next"], **options)
            counts.append(done["count"])
        assert sum(counts) == 150
        assert len(counts) > 1


@pytest.mark.long
@everywhere
async def test_bulk_changes_affect_what_the_dry_run_counted(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 400, at=lambda n: LATER + n, key="k")
        await api.post(EVENTS, payload="", at=LATER + 500, expires_after=1)
        for dry_run in (True, False):
            done = await api.post("/topics/t/cancel", end=LATER + 10, dry_run=dry_run)
            assert done.items() >= {"count": 10, "skipped": 0, "more": False, "next": None}.items()
        move = {"all": True, "at": LATER + 5000}
        assert (await api.post("/topics/t/reschedule", **move, dry_run=True))["count"] == 391
        done = await api.post("/topics/t/reschedule", **move)
        assert done["count"] == 390
        assert done["skipped"] == 1
        assert await api.get("/topics/t/count", start=LATER + 5000) == {"count": 390}
        await api.post("/topics/t/reschedule", key="k", at="now")
        await trio.sleep(0.1)
        assert await api.get("/topics/t/count") == {"count": 1}


@pytest.mark.long
@everywhere
async def test_a_replay_matches_the_python_client(autojump_clock, start):
    async with start(autojump_clock) as (api, nodes), nodes.library() as db:
        await publish(
            api, 60, after=lambda n: n % 2 * n, key=lambda n: str(n % 7), payload="x" * 999
        )
        await api.delete(EVENTS + "/e3")
        orders = [{"by": by} for by in ("offset", "published", "fired", "scheduled")]
        for options in (*orders, {"key": "3"}, {"partition": 1, "start": 2, "end": 5}):
            expected = [(e.message_id, e.state) async for e in db.replay("t", **options)]
            found = await api.pages("/topics/t/replay", limit=25, **options)
            assert [(e["message_id"], e["state"]) for e in found] == expected != []


async def test_a_replay_omits_events_published_after_its_first_page(api):
    await publish(api, 20)
    first = await api.get("/topics/t/replay", limit=1)
    await publish(api, 40)
    assert len((await api.get("/topics/t/replay", cursor=first["next"]))["events"]) == 19


@pytest.mark.soak
async def test_the_largest_events_pass_between_nodes(autojump_clock):
    async with cluster_api(autojump_clock) as (_, nodes):
        await nodes.topic("big", 1)
        api = Api(next(n for n in nodes.running if n.name != n.view.topics["big"].leaders[0]))
        sizes = [MAX_PAYLOAD_BYTES - 100, MAX_PAYLOAD_BYTES]
        for size in sizes:
            payload = b64encode(b"\xff" * size).decode()
            await api.post("/topics/big/events", payload_base64=payload, after=1)
        for listing in ("events", "replay"):
            assert [e["payload_bytes"] for e in await api.pages(f"/topics/big/{listing}")] == sizes
        for size in sizes:
            [event] = (await api.post("/topics/big/groups/g/pull", limit=9, wait=5))["events"]
            assert event["payload_bytes"] == size


@pytest.mark.long
async def test_any_id_can_be_addressed_in_the_query(autojump_clock):
    names = ["gid://shop/Order/1", "gid:/shop/Order/1", "..", ".", "/", "a+b &c=%2F#?", "007"]
    async with standalone_api(autojump_clock) as (api, _):
        await publish(api, len(names), message_id=names.__getitem__, after=600)
        for n, name in enumerate(names):
            await api.patch(f"/topics/t/event?message_id={quote(name, safe='')}", at=2**41 + n)
            found = await api.get("/topics/t/event", message_id=name)
            assert found["message_id"] == name
            assert found["schedule_ts"] == 2**41 + n
            await api.delete("/topics/t/event", message_id=name)
            assert sorted(ids(await api.pages("/topics/t/events"))) == sorted(names[n + 1 :])


async def test_ids_and_keys_are_read_as_in_an_event_file(api):
    for number in (0, 1234567890123456789012):
        event = {"payload": "", "at": 2**41}
        stored = await api.post("/topics/t/events", id=number, key=number, **event)
        again = await api.post("/topics/t/events", message_id=f"{number}", key=f"{number}", **event)
        assert stored["message_id"] == str(number)
        assert again["duplicate"] is True
        assert await api.get("/topics/t/count", key=f"00{number}") == {"count": 0}
        assert (await api.post("/topics/t/cancel", key=number))["count"] == 1


@pytest.mark.parametrize("time", [{"at": None}, {"after": None}, {"at": None, "after": None}])
async def test_a_null_due_time_is_refused(api, time):
    assert "invalid Date" in (await api.post(EVENTS, 400, payload="", **time))["detail"]


async def test_a_null_beside_a_real_time_is_accepted(api):
    answer = await api.post(EVENTS, payload="", at=None, after=600)
    assert answer["schedule_ts"] > START_MS + 599_000


async def test_the_answer_to_a_publish_has_the_due_time(api):
    for name, time in enumerate(({"at": LATER}, {"after": 600}, {"at": "now", "after": None})):
        answer = await api.post(EVENTS, id=name, payload="", **time)
        assert answer["schedule_ts"] == (await api.get(f"{EVENTS}/{name}"))["schedule_ts"]
    assert (await api.post(EVENTS, id=1, payload="", after=600))["schedule_ts"] is None


async def test_a_listing_can_be_imported(autojump_clock):
    async with standalone_api(autojump_clock) as (api, _):
        content = {
            "key_base64": "/w==",
            "payload_base64": "/g==",
            "meta": {"b": {"base64": "AA=="}},
        }
        await api.post(EVENTS, id="a", at=LATER, **content)
        [[record]] = filter(None, read_records(iter([json.dumps(await api.get(EVENTS)).encode()])))
    assert parse_event(record.content, 0, ReadOptions(warn=pytest.fail)) == Event(
        payload=b"\xfe", key=b"\xff", meta={"b": b"\0"}, message_id="a", schedule_ts=LATER
    )
