"""A job that was rejected, or is out of attempts, never runs again, whatever fails next (I31)."""

import pytest
import trio

from chronosdb.node.broker.router import Router
from chronosdb.node.partition.delivering import endings
from tests.node.frontends.http.support import LETTERS, STORY, pull, settle
from tests.support.http_api import Api, cluster_api, ids, publish, standalone_api

pytestmark = pytest.mark.long


async def fail_without_letters(api, monkeypatch, count, mode="shared", **how):
    """Fail the jobs of one key, while the node is unable to store their dead letters."""

    async def stall(*_):
        await trio.sleep_forever()

    await publish(api, count, key="k")
    with monkeypatch.context() as patch:
        patch.setattr(Router, "publish", stall)
        events = await pull(api, limit=count, wait=5, mode=mode)
        await settle(api, "nack", events, reason="bad", error_type="KeyError", **how)
        await trio.sleep(2)
    return events


@pytest.mark.parametrize("mode", ["shared", "fair"])
@pytest.mark.parametrize(("attempts", "is_rejected"), [(5, True), (1, False)])
async def test_after_a_crash_it_becomes_a_dead_letter_with_its_reason(
    autojump_clock, monkeypatch, mode, attempts, is_rejected
):
    monkeypatch.setattr(endings, "_LETTERS_PER_STEP", 2)
    async with standalone_api(autojump_clock, max_attempts=attempts) as (api, node):
        events = await fail_without_letters(api, monkeypatch, 3, mode, dead_letter=is_rejected)
        await node.crash()
        await node.start()
        assert await pull(api, wait=20) == []
        letters = [one["failure"] for one in await api.pages(LETTERS, "dead_letters")]
    assert sorted(ids(letters)) == sorted(ids(events))
    assert {(one["reason"], one["error_type"], one["attempts"]) for one in letters} == {
        ("bad", "KeyError", 1)
    }


async def test_its_key_goes_on_with_the_next_event(autojump_clock, monkeypatch):
    async with standalone_api(autojump_clock) as (api, node):
        await fail_without_letters(api, monkeypatch, 2, "keyed", dead_letter=True)
        await node.crash()
        await node.start()
        assert ids(await pull(api, limit=2, wait=20)) == ["e1"]


async def test_it_stays_failed_while_its_group_has_no_member(autojump_clock, monkeypatch):
    async with standalone_api(autojump_clock) as (api, node):
        await fail_without_letters(api, monkeypatch, 1, dead_letter=True)
        await node.crash()
        await node.start()
        [outcome] = (await api.get(STORY, message_id="e0", key="k"))["groups"]
    assert outcome["status"] == "failed"


async def test_the_next_leader_stores_its_letter(autojump_clock, monkeypatch):
    async with cluster_api(autojump_clock) as (api, nodes):
        [event] = await fail_without_letters(api, monkeypatch, 1, dead_letter=True)
        await nodes[nodes.any.view.topics["t"].leaders[event["partition"]]].kill()
        await nodes.wait_for_leaders()
        survivors = Api(*nodes.running)
        assert await pull(survivors, wait=20) == []
        [letter] = await survivors.pages(LETTERS, "dead_letters")
    assert letter["failure"]["reason"] == "bad"


async def test_a_stop_does_not_claim_it_while_its_letter_is_on_its_way(autojump_clock, monkeypatch):
    store = Router.publish

    async def slowly(*arguments):
        await trio.sleep(1)
        return await store(*arguments)

    async with standalone_api(autojump_clock) as (api, node), node.library() as db:
        await publish(api, 1, key="k")
        monkeypatch.setattr(Router, "publish", slowly)
        await settle(api, "nack", await pull(api, wait=5), reason="bad", dead_letter=True)
        assert (await db.cancel("t", "e0", key="k", running=True)).outcome == "already_fired"
        assert (await db.story("t", "e0", key="k")).status == "failed"
