"""A removal by force ends, or names a step after which it does."""

import re

import pytest
import trio

from chronosdb.node.replication.messages import Trust
from tests.support.in_cluster import cluster
from tests.support.uneven import move, uneven

pytestmark = pytest.mark.long


async def removed(db, name, within_s=30):
    """Repeat a removal by force, and return whether it has ended."""
    with trio.move_on_after(within_s):
        while await db.cluster.remove(name, force=True):  # noqa: ASYNC110
            await trio.sleep(1)
        return True
    return False


def advice(caplog):
    """Return the words of the command that the last wait has named."""
    waits = [message for message in caplog.messages if "waits for" in message]
    return re.search("`chronos (.*)`", waits[-1])[1].split()


async def test_a_machine_with_two_replicas_in_the_isr_is_given_up_at_once(autojump_clock):
    async with uneven(autojump_clock) as (nodes, db):
        await db.create_topic("t", replication=3)
        await move(nodes, "a1", "a2", "b")
        await db.publish("t", b"", after="1d")
        for name in ("a1", "a2"):
            await nodes[name].kill()
        await trio.sleep(5)
        assert await removed(db, "a")
        assert await db.count_pending("t") == 1


async def test_a_removal_names_the_min_insync_that_it_waits_for(autojump_clock, caplog):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t", replication=3, min_insync=3)
        await nodes["n3"].kill()
        await trio.sleep(5)
        assert not await removed(db, "n3", 5)
        assert advice(caplog) == ["topic", "update", "t", "--set", "min_insync=2"]
        await db.update_topic("t", min_insync=2)
        assert await removed(db, "n3")


async def test_a_removal_names_the_other_node_that_is_down(autojump_clock, caplog):
    names = ("n1", "n2", "n3", "n4", "n5")
    async with cluster(autojump_clock, *names) as nodes, nodes.library() as db:
        await db.create_topic("t", replication=5)
        for name in ("n4", "n5"):
            await nodes[name].kill()
        await db.publish("t", b"")
        await trio.sleep(15)
        assert not await removed(db, "n5", 5)
        assert advice(caplog) == ["cluster", "remove", "n4", "--force"]
        assert await removed(db, "n4")
        assert await removed(db, "n5")


async def test_a_removal_names_the_election_that_needs_consent(autojump_clock, caplog, monkeypatch):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await db.create_topic("t", replication=2)
        lost, survivor = (await nodes.wait_for_leaders()).replicas[0]
        with monkeypatch.context() as patch:
            fences = nodes[survivor].mode.replica_manager._fences
            patch.setattr(fences, "trust", lambda _name: Trust.UNVERIFIED)
            await nodes[lost].kill()
            await trio.sleep(5)
            assert not await removed(db, lost, 5)
            words = f"cluster transfer {survivor} --topic t --partition 0 --unclean"
            assert advice(caplog) == words.split()
            await db.cluster.transfer(survivor, topic="t", unclean=True)
        assert await removed(db, lost)


async def test_status_names_the_command_that_gives_up_a_lost_worker(autojump_clock):
    async with uneven(autojump_clock) as (nodes, db):
        await nodes["a2"].kill()
        await trio.sleep(5)
        [problem] = (await db.cluster.status()).problems
        assert "`chronos cluster remove a2 --force`" in problem.message
        assert await removed(db, "a2")
        assert (await db.cluster.status()).problems == []
