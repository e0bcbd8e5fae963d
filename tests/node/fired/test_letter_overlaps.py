"""Of the calls that meet on a dead letter, one handles it, and only that one counts it (I47)."""

from itertools import combinations_with_replacement, permutations

import pytest
import trio

from chronosdb.client import InvalidArgument
from chronosdb.node.fired import resolving
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.raft import OLDEST_LEVEL
from tests.node.fired.letters import ONCE, listed, publish, read
from tests.support.feature_levels import install
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import broker, topic_broker

#: What each call makes of a job, once its work has succeeded.
STATUSES = {
    "retry": "succeeded",
    "http retry": "succeeded",
    "http rerun": "succeeded",
    "redrive": "retried",
    "purge": "purged",
    "http purge": "purged",
}


@pytest.fixture
async def node(clock):
    async with topic_broker(clock, topic=ONCE) as (node, _):
        yield node


async def call(node, db, how, **options):
    if how == "http rerun":
        place = {"message_id": "e000", "partition": 0, "offset": 0}
        return len((await Api(node).post("/topics/t/rerun", **place))["groups"])
    if how.startswith("http"):
        return (await Api(node).post(f"/topics/t/dead-letters/{how[5:]}", all=True))["count"]
    return await getattr(db.dlq, how)("t", **options)


async def overlap(node, db, first, second, pause_s=0, **options):
    """Make two calls, and return the status that each counted letter's job should get."""
    wanted = []

    async def make(how, **own):
        count = await call(node, db, how, **own)
        wanted.extend([STATUSES[how]] * count)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: make(first, **options))
        await trio.sleep(pause_s)
        await make(second)
    return wanted


async def check(db, names, wanted):
    assert len(await read(db, "g")) == len(names) - wanted.count("purged")
    assert sorted([(await db.story("t", name)).status for name in names]) == sorted(wanted)
    assert await listed(db) == []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        *combinations_with_replacement(
            ["retry", "redrive", "purge", "http retry", "http purge"], 2
        ),
        ("http rerun", "redrive"),
    ],
)
async def test_two_calls_at_once_share_the_letters(node, db, first, second):
    names = await publish(db, 3)
    await read(db, "g", fail=True)
    await check(db, names, await overlap(node, db, first, second))


@pytest.mark.parametrize("first", ["retry", "redrive"])
@pytest.mark.parametrize("second", ["retry", "redrive", "purge"])
async def test_a_paced_call_leaves_out_what_another_has_handled(node, db, first, second):
    names = await publish(db, 5)
    await read(db, "g", fail=True)
    await check(db, names, await overlap(node, db, first, second, 0.3, rate=5))


@pytest.mark.long
@pytest.mark.parametrize("second", ["retry", "purge"])
async def test_calls_share_the_letters_whichever_nodes_lead(clock, second):
    async with cluster(clock) as nodes, nodes.library() as db:
        await nodes.topic(**ONCE)
        names = await publish(db, 10)
        await read(db, "g", fail=True)
        await check(db, names, await overlap(None, db, "redrive", second))


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize(
    ("first", "second"),
    [*permutations(["retry", "redrive"]), ("retry", "purge"), ("redrive", "purge")],
)
async def test_another_call_only_unlists_what_an_interrupted_one_has_sent(
    node, db, first, second, is_copy
):
    async def interrupt(*_):
        raise InvalidArgument("interrupted")

    names = await publish(db, 2)
    await read(db, "g", fail=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolving, "RERUNS_MAX", 0 if is_copy else 2)
        patch.setattr(DeadLetters, "_finish", interrupt)
        with pytest.raises(InvalidArgument):
            await call(node, db, first)
    await node.crash()
    await node.start()
    assert await listed(db) == names
    assert await call(node, db, second) == 0
    await check(db, names, [STATUSES[first]] * 2)


@pytest.mark.parametrize(("first", "second"), [("purge", "redrive"), ("redrive", "purge")])
async def test_the_job_of_a_restored_letter_is_not_purged_if_it_was_redriven(db, first, second):
    [name] = await publish(db, 1)
    await read(db, "g", fail=True)
    await call(None, db, first)
    await db.reset_group("t.dlq", "chronos.redrive", to="earliest")
    assert await call(None, db, second) == 1
    assert (await db.story("t", name)).status == "retried"


async def test_a_job_whose_letter_was_deleted_is_run_again_over_http(node, db):
    await publish(db, 1)
    await read(db, "g", fail=True)
    await db.delete_topic("t.dlq")
    assert await call(node, db, "http rerun") == 1
    assert len(await read(db, "g")) == 1


@pytest.mark.parametrize("how", ["redrive", "purge", "http purge"])
async def test_letters_are_handled_before_an_upgrade_is_finalized(clock, how):
    async with broker(clock, start=False) as node:
        install(node, OLDEST_LEVEL)
        await node.start()
        async with node.library() as db:
            await db.create_topic("t", **ONCE)
            await publish(db, 2)
            await read(db, "g", fail=True)
            assert await call(node, db, how) == 2
            assert len(await read(db, "g")) == 2 * (how == "redrive")
            assert await listed(db) == []
