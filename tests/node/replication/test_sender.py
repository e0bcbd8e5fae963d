"""The sender's backoff and its behaviour on busy or slow links."""

from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.frames import Channel
from chronosdb.node.replication.sender import Sender
from tests.node.replication.cluster import FIRST, batch, publish, world
from tests.support.soak import soak
from tests.support.waiting import until


@pytest.mark.long
@pytest.mark.parametrize(("events", "nbytes", "times"), [(200, 10_000, 3), soak(1, 5_000_000, 20)])
async def test_a_failing_follower_is_retried_with_backoff(
    events: int, nbytes: int, times: int, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither new records nor the accepted pieces of a large record may reset the backoff."""
    sent: list[int] = []
    ask = Sender._request

    def noted(self: Sender, method: str, request: Any, *rest: Any) -> None:
        if self._node == "c" and method == "append":
            sent.append(sum(len(item.raw) for item in request.items))
        ask(self, method, request, *rest)

    monkeypatch.setattr(Sender, "_request", noted)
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


async def test_sending_resumes_when_other_traffic_has_drained(two) -> None:
    leader = await two.leader()
    await two.settled()
    await trio.sleep(1)
    assert two["a"].life is not None
    late = msgspec.msgpack.encode([1, 0, True, bytes(250_000)])
    for _ in range(20):
        assert two["a"].life.peers.send("b", Channel.CALLS, late)
    with trio.fail_after(0.5):
        assert await publish(leader, "one") == Placement(0)


@pytest.mark.long
@pytest.mark.parametrize(("events", "nbytes"), [soak(20, 500_000), (2, 4_000_000)])
async def test_a_follower_on_a_slow_link_catches_up(two, events: int, nbytes: int) -> None:
    """One append takes longer than the base request timeout."""
    await two.settled()
    await two["b"].crash()
    two.change(FIRST, isr=("a",))
    leader = await two.leader()
    for n in range(events):
        assert await publish(leader, f"{n}", payload=bytes(nbytes)) == Placement(n)
    two.hosts.bytes_per_s = 50_000
    await two["b"].start()
    await two.settled(within_s=300)


async def test_a_bad_response_counts_as_no_copy_and_the_records_are_sent_again(two) -> None:
    leader = await two.leader()
    await two.settled()
    follower = two["b"].life
    follower.calls.serve_without_task("append", lambda _peer, _body, respond: respond(b"rubbish"))
    outcomes: list[Any] = []
    leader.publish(batch("one"), outcomes.append)
    await trio.sleep(1)
    assert outcomes == []
    follower.calls.serve_without_task("append", follower.replica_manager._serve_append)
    assert await until(lambda: outcomes) == [Placement(0)]


async def test_a_request_that_cannot_be_queued_is_sent_again(two, monkeypatch) -> None:
    leader = await two.leader()
    await two.settled()
    outcomes: list[Any] = []
    with monkeypatch.context() as patch:
        patch.setattr(type(two["a"].life.calls), "call", lambda *_: None)
        leader.publish(batch("one"), outcomes.append)
        await trio.sleep(1)
    assert await until(lambda: outcomes) == [Placement(0)]
