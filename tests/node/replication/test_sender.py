"""What a leader sends to one other node: when, and how often."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.frames import Channel
from chronosdb.node.replication.sender import Sender
from tests.node.replication.cluster import FIRST, publish, world


@pytest.mark.parametrize(("events", "nbytes", "times"), [(200, 10_000, 3), (1, 5_000_000, 20)])
async def test_a_follower_that_fails_is_tried_again_ever_more_seldom(
    events: int, nbytes: int, times: int, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also while events are published all the time: it would be sent all that it lacks with each of them.

    And where one is so large that it is sent in pieces: only the last of those is refused.
    """
    sent: list[int] = []
    ask = Sender._ask

    async def noted(self: Sender, method: str, question: Any, kind: Any) -> Any:
        if self._node == "c" and method == "append":
            sent.append(sum(len(item.raw) for item in question.items))
        return await ask(self, method, question, kind)

    monkeypatch.setattr(Sender, "_ask", noted)
    async with world(autojump_clock, "a", "b", "c") as w:
        leader = await w.leader()
        await w.settled()
        w["c"].disk.capacity = w["c"].disk.used_bytes
        for n in range(events):
            assert await publish(leader, f"{n}", payload=bytes(nbytes)) == Placement(n)
            await trio.sleep(1 / events)
        await trio.sleep(4 if events == 1 else 0)
        assert sum(sent) < times * events * nbytes
        w["c"].disk.capacity = 1 << 40
        await w.settled()


async def test_what_others_send_delays_records_for_a_moment_only(
    autojump_clock: MockClock,
) -> None:
    """As a snapshot of the metadata does: nobody else may have anything to say to that node for long."""
    async with world(autojump_clock, "a", "b") as w:
        leader = await w.leader()
        await w.settled()
        await trio.sleep(1)
        assert w["a"].life is not None
        late = msgspec.msgpack.encode([1, 0, True, bytes(250_000)])
        for _ in range(20):
            assert w["a"].life.peers.send("b", Channel.CALLS, late)
        with trio.fail_after(0.5):
            assert await publish(leader, "one") == Placement(0)


@pytest.mark.parametrize(("events", "nbytes"), [(20, 500_000), (2, 4_000_000)])
async def test_a_follower_behind_a_slow_line_catches_up(
    autojump_clock: MockClock, events: int, nbytes: int
) -> None:
    """Slowly: also where one append takes longer to arrive than a hanging disk is waited for."""
    async with world(autojump_clock, "a", "b") as w:
        await w.settled()
        await w["b"].crash()
        w.change(FIRST, isr=("a",))
        leader = await w.leader()
        for n in range(events):
            assert await publish(leader, f"{n}", payload=bytes(nbytes)) == Placement(n)
        w.hosts.bytes_per_s = 50_000
        await w["b"].start()
        await w.settled(within_s=300)
