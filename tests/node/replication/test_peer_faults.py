"""A leader whose path to its followers fails in part, or who only seems to have crashed."""

import pytest
import trio

from chronosdb.node.partition.writing.proposals import Placement
from tests.node.replication.cluster import FIRST, batch, publish, world

#: Records of this size take the second connection to a peer.
LARGE = bytes(8000)
LIMIT_S = 5


async def test_a_leader_whose_large_packets_are_lost_names_the_peers(autojump_clock) -> None:
    async with world(autojump_clock, *"abc") as w:
        leader = await w.leader()
        await w.settled()
        w.hosts.lose_large_packets("a", ["b", "c"], 1400)
        leader.publish(batch("large", payload=LARGE), lambda _: None)
        await trio.sleep(LIMIT_S)
        assert w["a"].life.peers.unreached(since_s=0) == ["b", "c"]


@pytest.mark.parametrize("index", [0, 1], ids=["first", "second"])
async def test_a_silent_connection_is_replaced(autojump_clock, index: int) -> None:
    async with world(autojump_clock, *"abc") as w:
        leader = await w.leader()
        await w.settled()
        for follower in "bc":
            w.hosts.dialled("a", follower)[index].is_silent = True
        outcomes = []
        leader.publish(batch("small"), outcomes.append)
        leader.publish(batch("large", payload=LARGE), outcomes.append)
        await trio.sleep(LIMIT_S)
        assert [type(one) for one in outcomes] == [Placement, Placement]


async def test_a_leader_behind_a_firewall_commits_nothing_beside_its_successor(
    autojump_clock,
) -> None:
    """The successor is elected at once, while the first leader still has its lease."""
    async with world(autojump_clock, *"abc") as w:
        former = await w.leader()
        await w.settled()
        for other in "bc":
            w.hosts.reject("a", other)
            w.hosts.reject(other, "a")
        w.unheard = w.deaf = frozenset("a")
        successor = w[await w.elect()]
        outcomes = []
        former.publish(batch("stale"), outcomes.append)
        await trio.sleep(1)
        assert isinstance(await publish(successor.replica_manager.leading(FIRST), "new"), Placement)
        w.hosts.heal()
        await trio.sleep(LIMIT_S)
        assert not any(isinstance(one, Placement) for one in outcomes)


@pytest.mark.parametrize("down_s", [0, 0.05, 1])
async def test_a_leader_that_restarts_at_once_loses_nothing(autojump_clock, down_s: float) -> None:
    async with world(autojump_clock, *"abc") as w:
        await publish(await w.leader(), "before")
        await w["a"].kill()
        await w.elect()
        await trio.sleep(down_s)
        await w["a"].start()
        placed = await publish(await w.leader(), "after")
        await w.settled()
        assert placed.first_offset == 1
        assert w["a"].records() == w["b"].records()
