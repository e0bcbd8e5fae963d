"""Cooperative workers, numbered pulls, and publishes that are safe to repeat."""

import pytest
import trio

from tests.node.frontends.http.support import LETTERS, G, lag, pull, settle
from tests.support.http_api import everywhere, ids, publish

pytestmark = pytest.mark.long

ANN = {"host": "ann", "pid": 1, "member": "a", "cooperative": True}
BOB = ANN | {"member": "b"}


async def fired(api, count, **fields):
    await publish(api, count, **fields)
    await trio.sleep(1)


def attempts(events):
    return [event["attempt"] for event in events]


@everywhere
@pytest.mark.parametrize(("serial", "received", "again"), [(1, 0, 9), (2, 0, 9), (2, 1, 0)])
async def test_only_a_lost_response_is_delivered_again(
    autojump_clock, start, serial, received, again
):
    async with start(autojump_clock) as (api, _):
        await fired(api, 9)
        assert len(await pull(api, limit=99, worker=ANN, serial=1, received=0)) == 9
        events = await pull(api, limit=99, worker=ANN, serial=serial, received=received)
        assert attempts(events) == [1] * again


@everywhere
async def test_leaving_frees_the_last_pull_and_fences_a_late_one(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await fired(api, 9)
        await pull(api, limit=99, worker=ANN, serial=1, received=0)
        await api.post(G + "/leave", 204, worker=ANN, serial=3, received=0)
        await api.post(G + "/pull", 409, worker=ANN, serial=2, received=0)
        assert attempts(await pull(api, limit=99, worker=BOB)) == [1] * 9


@everywhere
async def test_only_a_claimed_event_that_ran_alone_fails_by_a_timeout(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await api.patch("/topics/t", settings={"max_attempts": 1, "ack_timeout_ms": 2000})
        await fired(api, 2, key="k")
        levels = []
        for _ in range(3):
            events = sorted(await pull(api, limit=2, worker=ANN), key=lambda one: one["position"])
            levels.append([event.get("suspicion") for event in events])
            await settle(api, "claim", events[:1], worker=ANN)
            await trio.sleep(4)
        assert levels == [[None, None], [1, 1], [2, 1]]
        assert len((await api.get(LETTERS))["dead_letters"]) == 1
        assert ids(await pull(api, limit=2, worker=ANN)) == ids(events[1:])


@everywhere
async def test_an_erasure_outwaits_the_buffers_and_refuses_claims(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await fired(api, 1, key="k")
        events = await pull(api, worker=ANN)
        pulled_s = trio.current_time()
        await api.post("/topics/t/erase", key="k")
        assert trio.current_time() - pulled_s > 0.5
        await settle(api, "claim", events, 409, worker=ANN)


@everywhere
async def test_a_pull_carries_acks(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await fired(api, 1)
        await pull(api, acks=[event["receipt"] for event in await pull(api)])
        assert await lag(api) == 0


@everywhere
async def test_a_repeated_replace_stores_nothing_after_its_event_has_fired(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        offsets = []
        for key in "aab":
            event = {"id": "x", "json": 1, "replace": True, "idempotency_key": key}
            offsets.append((await api.post("/topics/t/events", **event))["offset"])
            await trio.sleep(1)
        assert offsets[0] == offsets[1] < offsets[2]


@everywhere
async def test_a_named_ack_counts_but_reports_that_another_worker_had_its_event(
    autojump_clock, start
):
    async with start(autojump_clock) as (api, _):
        await fired(api, 2)
        kept, lost = await pull(api, limit=2, worker=ANN)
        await settle(api, "release", [lost])
        await pull(api, wait=1, worker=BOB)
        answer = await settle(api, "ack", [kept, lost], 409, worker=ANN)
        assert answer["details"]["lost"] == [lost["receipt"]]
        assert await lag(api) == 0
        await settle(api, "ack", [kept], worker=ANN)
