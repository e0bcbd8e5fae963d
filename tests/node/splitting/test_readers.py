"""Replays, tails and listings go on across a split, or say that they cannot."""

import pytest

from chronosdb.client import Conflict
from tests.node.splitting.support import KEYS, fill
from tests.support.http_api import Api
from tests.support.in_process import broker


def ids(*prefixes):
    return sorted(f"{prefix}-{key}" for prefix in prefixes for key in KEYS)


@pytest.mark.long
async def test_a_tail_follows_the_new_partitions(site):
    async with site() as (_, db), db.tail("t") as tail:
        await fill(db, "old")
        await db.split_topic("t", 4)
        await fill(db, "new")
        found = [await tail.receive(5) for _ in range(2 * len(KEYS))]
        assert await tail.receive(5) is None
    assert sorted(one.message_id for one in found) == ids("old", "new")


@pytest.mark.long
@pytest.mark.parametrize("by", ["offset", "fired", "scheduled"])
async def test_a_replay_resumes_from_a_token_of_before(clock, by):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", 2)
        await fill(db, "old")
        first = [one async for one in db.replay("t", by=by)][:5]
        await db.split_topic("t", 8)
        rest = [one async for one in db.replay("t", by=by, token=first[-1].token)]
    assert sorted(one.message_id for one in first + rest) == ids("old")


async def test_a_replay_of_one_partition_cannot_be_resumed(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, "old")
        token = (await anext(db.replay("t", partition=0))).token
        await db.split_topic("t", 2)
        with pytest.raises(Conflict, match="was split"):
            await anext(db.replay("t", partition=0, token=token))


async def test_a_listing_says_that_a_split_has_interrupted_it(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await fill(db, "later", at=node.now_ms + 60_000)
        listing = db.pending("t")
        await anext(listing)
        await db.split_topic("t", 2)
        with pytest.raises(Conflict, match="list it again"):
            _ = [one async for one in listing]


@pytest.mark.long
@pytest.mark.parametrize("route", ["events", "replay"])
async def test_a_cursor_over_http_goes_on_in_the_new_partitions(clock, route):
    async def page(**query):
        return (await Api(node).send("GET", f"/topics/t/{route}", params=query)).json()

    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", 2)
        await fill(db, "later", at=node.now_ms + 60_000)
        first = await page(limit=5)
        await db.split_topic("t", 4)
        rest = await page(cursor=first["next"])
    assert sorted(one["message_id"] for one in first["events"] + rest["events"]) == ids("later")
