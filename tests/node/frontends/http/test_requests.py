"""Errors and limits that apply to all HTTP requests."""

from functools import partial
from itertools import cycle

import pytest
import trio

from chronosdb.node.frontends.http import requests
from tests.support.http_api import Api, cluster_api, publish, standalone_api

JSON = {"content-type": "application/json"}
EVENTS = "/topics/t/events"
MISTAKES = [
    ("POST /events", '{"payload": "", "afer": "1m"}', 400, "unknown field `afer`"),
    ("POST /events", '{"payload": "", "at": 1900000000}', 400, "seconds"),
    ("POST /events", '{"payload": "", "at": "2031-01-01 09:00"}', 400, "zone"),
    ("POST /events", '{"payload": "", "at": "now", "after": 1}', 400, "only one of at and after"),
    ("POST /events", '{"payload": {"a": 1}}', 400, "json"),
    ("POST /events", r'{"payload": "\ud83d"}', 400, r"\ud83d at byte 13 is half of a character"),
    (
        "POST /events",
        r'{"json": ["\ud83d\ude00\\ud83d\uD83D and more"]}',
        400,
        r"\uD83D at byte 30",
    ),
    ("POST /events", r'{"payload": "", "key": "\ude00"}', 400, "half of a character"),
    ("POST /events", r'{"payload": "\ud83d\n and more"}', 400, "half of a character"),
    ("POST /events", r'{"payload": "\ud83d\ude00', 400, "truncated"),
    ("POST /events", '{"payload": "", "id": 1, "message_id": 1}', 400, "only one of message_id"),
    ("POST /events", '{"payload": "", "id": 1.5}', 400, "got `float`"),
    ("POST /events", '{"payload": "", "key": true}', 400, "got `bool`"),
    ("POST x/events", '{"payload": ""}', 404, "create it first with PUT /api/v1/topics/"),
    ("POST /events", '{"payload": "", "key": ""}', 400, "leave it out for no key"),
    ("DELETE /event", "", 400, "`message_id`"),
    ("PATCH ?", '{"settings": {"max_attempts": "5m"}}', 400, "not a whole number"),
    ("PATCH ?", '{"settings": {"ack_timeout_ms": "5 parsecs"}}', 400, "invalid ack_timeout_ms"),
    ("PATCH ?", '{"settings": {"retention": 600}}', 400, "needs a unit"),
    ("PATCH ?", '{"settings": {"retention": "1d", "retention_ms": 1}}', 400, "only one of"),
    ("POST /events", b'{"payload": "\xff"}', 400, "invalid body"),
    ("POST /events", b'{"json": "\xff"}', 400, "UTF-8"),
    ("POST /events", '{"json": ' + "[" * 100_000, 400, "invalid body"),
    ("POST /events", "", 400, "give payload"),
    ("POST /events", " " * (requests.MAX_BODY_BYTES + 1), 413, "exceeds"),
    ("POST /batch", '{"events": [{"payload": ""}, {"key": ""}]}', 400, "events[1]"),
    ("PATCH /events/a", "{}", 400, "give the new time"),
    ("POST /cancel", "{}", 400, '"all": true'),
    ("POST /cancel?dry_run=true", '{"all": true}', 400, "takes no query"),
    ("POST /dead-letters/purge", "", 400, '"all": true'),
    ("POST /groups/g/pull", '{"wait": "2m"}', 400, "0 to 60 seconds"),
    ("POST /groups/g/ack", '{"receipts": ["é"]}', 400, "not a receipt"),
    ("GET /events?cursor=x", "", 400, "invalid cursor"),
    ("GET /events?key=a&key=b", "", 400, "repeated"),
    ("GET /events?key=%ff", "", 400, "UTF-8"),
    ("GET /replay?start=now", "", 400, "by=published"),
    ("GET x/dead-letters", "", 404, "'tx'"),
    ("GET /nothing", "", 404, "openapi.json"),
    ("PUT /events", "", 405, "openapi.json"),
]


@pytest.mark.long
async def test_a_mistake_is_explained_and_stores_nothing(api):
    for line, body, status, advice in MISTAKES:
        method, path = line.split()
        response = await api.send(method, "/topics/t" + path, content=body, headers=JSON)
        assert response.status_code == response.json()["status"] == status, response.text
        assert response.headers["content-type"] == "application/problem+json"
        assert advice in response.json()["detail"]
    form = await api.send("POST", EVENTS, data={"payload": ""})
    assert form.status_code == 415
    assert await api.pages("/topics/t/replay") == []


async def test_null_stands_for_a_body_that_is_left_out(api):
    created = await api.send("PUT", "/topics/new", content="null\n", headers=JSON)
    assert created.json()["partitions"] == 1
    assert (await api.send("POST", EVENTS, content="null", headers=JSON)).status_code == 400


async def test_a_stalled_body_times_out_and_frees_its_memory(autojump_clock, monkeypatch):
    monkeypatch.setattr(requests, "_BUFFERED_BYTES_MAX", 100)

    async def stalled():
        yield b" " * 99
        await api.post(EVENTS, 503, payload="")
        await trio.sleep_forever()

    async with standalone_api(autojump_clock) as (api, _):
        assert (await api.send("POST", EVENTS, content=stalled(), headers=JSON)).status_code == 408
        await api.post(EVENTS, payload="")


@pytest.mark.long
async def test_a_cluster_without_a_quorum_asks_to_retry(autojump_clock):
    async with cluster_api(autojump_clock) as (_, nodes):
        await nodes["n2"].kill()
        await nodes["n3"].kill()
        with trio.fail_after(31):
            response = await Api(nodes["n1"]).send("POST", EVENTS, json={"payload": ""})
        assert response.status_code == 503
        assert response.headers["retry-after"] == "1"
        await nodes["n1"].kill()


@pytest.mark.soak
async def test_extreme_times_are_accepted_or_refused_without_a_failure(autojump_clock):
    """Generated requests rarely hold times that pass validation."""
    times = [
        0,
        -(2**63),
        -(2**62),
        2**62,
        2**63 - 1,
        "9" * 30,
        "0001-01-01T00:00Z",
        "9999-12-31T23:59Z",
    ]
    async with cluster_api(autojump_clock) as (api, _):
        await publish(api, 6, after=99)
        for n, (time, span) in enumerate(zip(times, cycle([0, 1e-9, 2**52, 1e308, "999999d"]))):
            schedule = {"topic": "t", "payload": "", "cron": "@daily", "catch_up": span}
            for method, path, fields in (
                ("POST", EVENTS, {"payload": "", "at": time, "expires_after": span}),
                ("POST", EVENTS, {"payload": "", "after": span, "expires_at": time}),
                ("PATCH", f"{EVENTS}/e{n}", {"at": time}),
                ("GET", EVENTS, {"start": time}),
                ("GET", "/topics/t/count", {"start": "now", "end": time}),
                ("GET", "/topics/t/replay", {"start": time, "by": "scheduled"}),
                ("GET", "/topics/t/replay", {"start": time}),
                ("POST", "/topics/t/reschedule", {"all": True, "at": time}),
                ("POST", "/topics/t/cancel", {"end": time}),
                ("POST", f"/topics/t/groups/g{n}/pull", {"start": time}),
                ("POST", "/topics/t/groups/g0/reset", {"to": time, "force": True}),
                ("PUT", "/schedules/s", schedule | {"start": time}),
                ("PUT", "/schedules/s", schedule | {"cron": None, "every": span, "end": time}),
            ):
                await api.post(EVENTS, payload="", after=99)
                response = await api.send(
                    method, path, **{"params" if method == "GET" else "json": fields}
                )
                assert response.status_code < 500, (path, fields, response.text)


async def test_advice_is_given_in_the_terms_of_http(api):
    await api.post(EVENTS, id="a", payload="", after=60, expires_after=60)
    schedule = partial(api.put, "/schedules/s", 400, topic="t", payload="")
    for problem, ending in (
        (
            await api.post(EVENTS, 409, id="a", payload="x"),
            "?replace=true to replace the event",
        ),
        (await api.patch(f"{EVENTS}/a", 400, after="1d"), "again with ?replace=true"),
        (await api.post(EVENTS, 400, payload="", expires_after=1912345678), "use expires_at"),
        (await schedule(cron="@every 5m"), "an interval as every"),
        (await schedule(cron="TZ=UTC * * * * *"), "as tz, not in the cron expression"),
    ):
        assert problem["detail"].endswith(ending)
