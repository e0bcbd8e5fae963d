"""Newest-first listings, searches in content, the causes of dead letters, and other details."""

import pytest
import trio

from tests.support.http_api import cluster_api, everywhere, ids, publish, standalone_api
from tests.support.soak import soak

LETTERS = "/topics/t/dead-letters"


async def fail(api, reason_of):
    while events := (await api.post("/topics/t/groups/g/pull", limit=50, wait=1))["events"]:
        for event in events:
            nack = {"receipts": [event["receipt"]], "reason": reason_of(event["message_id"])}
            await api.post("/topics/t/groups/g/nack", 204, dead_letter=True, **nack)


@pytest.mark.long
@everywhere
async def test_fired_events_are_listed_newest_first(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 40, after=lambda n: 1 + n / 10, payload=lambda n: f"Odd={n % 2}")
        await trio.sleep(6)
        query = {"by": "fired", "newest_first": True, "limit": 7}
        events = await api.pages("/topics/t/replay", **query)
        assert ids(events) == [f"e{n}" for n in reversed(range(40))]
        span = {"start": events[30]["fired_ts"], "end": events[10]["fired_ts"]}
        odd = await api.pages("/topics/t/replay", contains="odd=1", **query, **span)
        assert ids(odd) == [f"e{n}" for n in range(27, 8, -2)]
        await api.get("/topics/t/replay", 400, newest_first=True)


@pytest.mark.long
@pytest.mark.parametrize("start", [standalone_api, soak(cluster_api)])
async def test_large_events_and_letters_are_listed_newest_first(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        for n in range(8):
            payload = "x" * (900_000 if n % 3 else 1)
            await api.post("/topics/t/events", id=n, key="k", payload=payload)
        query = {"newest_first": True, "max_payload": 0}
        assert ids(await api.pages("/topics/t/replay", by="fired", **query)) == list("76543210")
        await fail(api, str)
        await api.post(LETTERS + "/purge", ids=[3, 7])
        letters = await api.pages(LETTERS, "dead_letters", **query)
        assert [letter["failure"]["message_id"] for letter in letters] == list("654210")


@pytest.mark.long
async def test_pending_events_are_found_by_any_part_of_their_content(api):
    await publish(api, 50, after=60)
    for n, part in enumerate([{"key": "ann"}, {"meta": {"to": "Ann"}}, {"payload": "joanna"}]):
        await api.post("/topics/t/events", id=f"x{n}", after=61 + n, **{"payload": ""} | part)
    found = await api.pages("/topics/t/events", contains="ANN", limit=2)
    assert ids(found) == ["x0", "x1", "x2"]
    assert ids(await api.pages("/topics/t/events", contains="e49")) == ["e49"]


@pytest.mark.long
@everywhere
async def test_letters_with_one_cause_are_counted_and_retried_together(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 12)
        await fail(api, lambda name: "KeyError: 1" if name == "e0" else f"OSError: no {name}")
        tally = await api.get(LETTERS + "/causes")
        causes = [(one["cause"], one["count"], one["groups"]) for one in tally["causes"]]
        assert causes == [("OSError", 11, ["g"]), ("KeyError", 1, ["g"])]
        assert tally["count"] == 12
        assert tally["more"] is False
        assert tally["by_group"] == {"g": 12}
        assert (await api.get(LETTERS + "/causes", sample=5))["more"]
        newest = await api.pages(LETTERS, "dead_letters", newest_first=True, limit=2)
        times = [letter["published_ts"] for letter in newest]
        assert len(set(ids(newest))) == 12
        assert times == sorted(times, reverse=True)
        assert (await api.post(LETTERS + "/retry", cause="OSError"))["count"] == 11
        assert [one["cause"] for one in await api.pages(LETTERS, "dead_letters")] == ["KeyError"]


@pytest.mark.long
async def test_a_schedule_names_the_event_of_its_last_run(api):
    first = await api.put("/schedules/s", topic="t", payload="", every="1m")
    assert first["last_ts"] is None
    for wait_s, runs in ((61, 0), (58, 0), (2, 1)):  # The second is already published.
        await trio.sleep(wait_s)
        schedule = await api.get("/schedules/s")
        assert schedule["last_ts"] == first["next_runs"][runs]
    assert (await api.get("/topics/t/event", message_id=schedule["last_id"]))["state"] == "fired"
    assert (await api.post("/schedules/s/pause"))["last_ts"] == schedule["last_ts"]
    await trio.sleep(200)
    assert (await api.post("/schedules/s/resume"))["last_ts"] is None


@pytest.mark.long
@everywhere
async def test_each_node_reports_its_disk(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await publish(api, 9, payload="x" * 1000)
        await trio.sleep(1)
        for node in (await api.get("/cluster"))["nodes"]:
            assert node["free_bytes"] > node["log_bytes"] > 9000
