"""Errors and limits that apply to all HTTP requests."""

import trio

from chronosdb.node.frontends.http import requests
from tests.support.http_api import Api, cluster_api, standalone_api

JSON = {"content-type": "application/json"}
EVENTS = "/topics/t/events"
MISTAKES = [
    ("POST /events", '{"payload": "", "afer": "1m"}', 400, "unknown field `afer`"),
    ("POST /events", '{"payload": "", "at": 1900000000}', 400, "seconds"),
    ("POST /events", '{"payload": "", "at": "2031-01-01 09:00"}', 400, "zone"),
    ("POST /events", '{"payload": "", "at": "now", "after": 1}', 400, "only one of at and after"),
    ("POST /events", '{"payload": {"a": 1}}', 400, "json"),
    ("POST /events", '{"payload": "\\ud800"}', 400, "invalid body"),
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


async def test_a_mistake_is_explained_and_stores_nothing(autojump_clock):
    async with standalone_api(autojump_clock) as (api, _):
        for line, body, status, advice in MISTAKES:
            method, path = line.split()
            response = await api.send(method, "/topics/t" + path, content=body, headers=JSON)
            assert response.status_code == response.json()["status"] == status, response.text
            assert response.headers["content-type"] == "application/problem+json"
            assert advice in response.json()["detail"]
        form = await api.send("POST", EVENTS, data={"payload": ""})
        assert form.status_code == 415
        assert await api.pages("/topics/t/replay") == []


async def test_a_stalled_body_times_out_and_frees_its_memory(autojump_clock, monkeypatch):
    monkeypatch.setattr(requests, "_BUFFERED_BYTES_MAX", 100)

    async def stalled():
        yield b" " * 99
        await api.post(EVENTS, 503, payload="")
        await trio.sleep_forever()

    async with standalone_api(autojump_clock) as (api, _):
        assert (await api.send("POST", EVENTS, content=stalled(), headers=JSON)).status_code == 408
        await api.post(EVENTS, payload="")


async def test_a_cluster_without_a_quorum_asks_to_retry(autojump_clock):
    async with cluster_api(autojump_clock) as (_, nodes):
        await nodes["n2"].kill()
        await nodes["n3"].kill()
        with trio.fail_after(31):
            response = await Api(nodes["n1"]).send("POST", EVENTS, json={"payload": ""})
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        await nodes["n1"].kill()
