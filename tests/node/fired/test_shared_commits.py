"""The steps of a bulk change share commits, and are reported only once they are durable (I4, I40)."""

from itertools import cycle

import pytest
import trio

from chronosdb.client import Event, Overloaded
from chronosdb.node.fired import erasure, withdrawing
from chronosdb.node.partition.delivering.withdrawal import _COMMIT_COST, Withdrawals
from chronosdb.node.partition.writing import proposals
from tests.node.fired.support import consume, drain, drained

IDS = "abcdefgh"


@pytest.fixture
async def leader(node, db, monkeypatch):
    """Queue `IDS` for a group without members. A withdrawal with retries takes a step for each."""
    monkeypatch.setattr(withdrawing, "_STEP_RUNS", 2)
    await drained(db)
    await db.publish_many("t", [Event(payload=one.encode(), message_id=one) for one in IDS])
    [partition] = node.partitions()
    yield partition
    partition.pause_writes(False)  # Or a failed test could not stop the node.


async def withdraw_all(db, results):
    results.append(await db.cancel_where("t", retries=True))


def count_commits(leader):
    commits = []
    leader._committer.listeners.append(lambda: commits.append(None))
    return commits


async def test_a_group_that_joins_before_the_commit_gets_no_event_of_any_step(db, leader):
    results = []
    leader.pause_writes(True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(withdraw_all, db, results)
        await trio.sleep(0.1)
        assert len(leader.deliveries.withdrawn(0, len(IDS))) == len(IDS)
        async with consume(db) as events:
            await trio.sleep(0.1)
            assert results == []
            leader.pause_writes(False)
            assert await drain(events) == ""
    assert results == [len(IDS)]


async def test_another_cancel_waits_for_the_shared_commit(db, leader):
    results = []
    leader.pause_writes(True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(withdraw_all, db, results)
        await trio.sleep(0.1)
        nursery.start_soon(withdraw_all, db, results)
        await trio.sleep(0.1)
        assert results == []
        leader.pause_writes(False)
    assert sorted(results) == [0, len(IDS)]


@pytest.mark.long
async def test_a_refused_step_is_not_counted(node, db, leader, monkeypatch):
    build = proposals.withdraw
    built = []

    def refuse(_staging):
        raise Overloaded("not now")

    def refuse_third(everywhere, parts, outcome, *more):
        built.append(everywhere)
        if len(built) == 3:
            return proposals.WriteProposal(refuse, outcome, 1)
        return build(everywhere, parts, outcome, *more)

    monkeypatch.setattr(proposals, "withdraw", refuse_third)
    assert await db.cancel_where("t", retries=True) == len(IDS) - 1
    assert len(leader.outcomes.withdrawn) == len(IDS) - 1
    await node.restart()
    assert await drained(db) == "c"


@pytest.mark.long
async def test_a_withdrawal_that_a_crash_interrupts_is_made_again(node, db, leader):
    results = []
    leader.pause_writes(True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(withdraw_all, db, results)
        await trio.sleep(0.1)
        await node.crash()
        await node.start()
    assert results == [len(IDS)]
    assert await drained(db) == ""


@pytest.mark.parametrize("how", ["cancel", "erase"])
async def test_a_step_that_does_not_fit_follows_the_commit_of_the_earlier_ones(
    node, db, leader, monkeypatch, how
):
    monkeypatch.setattr(erasure, "_STEP_EVENTS", 1)
    for name in "uvwxyz":
        await db.publish("t", b"", key="k")
        await db.publish("t", b"", message_id=name)
    costs = cycle([1, _COMMIT_COST, _COMMIT_COST])
    monkeypatch.setattr(Withdrawals, "_cost", lambda *_: next(costs))
    if how == "cancel":
        assert await db.cancel_where("t", key="k", retries=True) == 6
    else:
        await db.erase("t", key="k")
    assert len(leader.outcomes.withdrawn) == 6
    await node.crash()
    await node.start()
    assert await drained(db) == IDS + "uvwxyz"


async def test_ids_that_are_far_apart_share_a_commit(db, leader, monkeypatch):
    monkeypatch.setattr(withdrawing, "_PAGE_POSITIONS", 2)
    commits = count_commits(leader)
    results = await db.cancel_many("t", [(one, None) for one in "aceg"], queued=True)
    assert [one.outcome for one in results] == ["cancelled"] * 4
    assert len(commits) == 1
    assert await drained(db) == "bdfh"


async def test_an_event_that_fires_after_its_lookup_is_not_cancelled(db, monkeypatch):
    await drained(db)
    names = [f"e{n}" for n in range(10)]
    await db.publish("t", b"", message_id=names[0], after="1s")
    for name in names[1:]:
        await db.publish("t", b"", message_id=name, after="1h")
    find = withdrawing._find_pending

    async def find_slowly(*arguments):
        hints = await find(*arguments)
        await trio.sleep(2)
        return hints

    monkeypatch.setattr(withdrawing, "_find_pending", find_slowly)
    results = await db.cancel_many("t", [(name, None) for name in [*names, names[1]]])
    assert [one.outcome for one in results] == ["already_fired"] + ["cancelled"] * 10
    assert await db.count_pending("t") == 0
