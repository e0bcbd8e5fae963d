"""Topics, schedules and cluster status over HTTP."""

import pytest
import trio

from tests.support.http_api import Api, cluster_api, everywhere, standalone_api


@pytest.mark.long
@everywhere
async def test_a_schedule_is_stored_paused_and_deleted(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await api.put("/schedules/a", topic="t", payload="", cron="0 9 * * *", tz="europe/berlin")
        made = await api.put("/schedules/b", topic="t", json=[1], every="1s", catch_up="1h")
        assert made["next_runs"] == [made["next_ts"] + 1000 * n for n in range(5)]
        [event] = (await api.post("/topics/t/groups/g/pull", wait=3))["events"]
        assert (await api.get(f"/topics/t/events/{event['message_id']}"))["payload"] == "[1]"
        assert (await api.post("/schedules/b/pause"))["next_runs"] == []
        assert not (await api.post("/schedules/b/resume"))["paused"]
        listed = await api.pages("/schedules", "schedules", limit=1)
        assert [schedule["tz"] for schedule in listed] == ["Europe/Berlin", "UTC"]
        await api.delete("/schedules/b", 204)
        await trio.sleep(0.5)
        await api.get("/schedules/b", 404)
        daily = await api.put("/schedules/c", topic="t", payload="", every="1d", tz="Europe/Berlin")
        assert made["warning"] is None
        assert "clocks change" in daily["warning"]


async def test_null_restores_the_default_of_a_topic_setting(autojump_clock):
    async with standalone_api(autojump_clock, max_attempts=2) as (api, _):
        await api.patch("/topics/t", settings={"max_attempts": None, "backoff_ms": 5})
        assert (await api.get("/topics"))["topics"][0]["settings"] == {"backoff_ms": 5}


@pytest.mark.long
async def test_the_status_names_replicas_and_problems(autojump_clock):
    async with cluster_api(autojump_clock) as (api, nodes):
        copies = (await api.get("/topics/t/partitions"))["partitions"][0]["copies"]
        assert {copy["node"] for copy in copies} == set(nodes.nodes)
        await nodes["n3"].kill()
        problems = (await Api(nodes["n1"]).get("/cluster"))["problems"]
        assert ("node_down", "n3") in [(p["kind"], p["node"]) for p in problems]


async def test_topic_settings_take_the_text_that_the_command_line_takes(autojump_clock):
    text = {"ack_timeout_ms": "5m", "retention": "7d", "retention_bytes": "10GB", "acks": "all"}
    numbers = {"ack_timeout_ms": 300_000, "retention_bytes": 10**10, "acks": 2}
    async with standalone_api(autojump_clock) as (api, _):
        created = await api.put("/topics/u", settings=text)
        assert created["settings"] == numbers | {"retention_ms": 604_800_000}
        changed = await api.patch("/topics/u", settings={"retention": None, "backoff_ms": "2s"})
        assert changed["settings"] == numbers | {"backoff_ms": 2000}
