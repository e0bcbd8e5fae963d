"""The history that the recording client writes, with a real node in virtual time."""

import io

import pytest
import trio
from trio.testing import MockClock

from chronosdb.client import Conflict, Event, LeaseLost
from tests.proof.history import BadHistory, Line, Recorder, read_history
from tests.proof.recorded import Recorded
from tests.support.in_process import Broker, broker


def recorder(node: Broker, sink: io.BytesIO) -> Recorder:
    return Recorder(sink, lambda: round(trio.current_time() * 1e9), lambda: node.now_ms)


def lines(sink: io.BytesIO, f: str) -> list[Line]:
    """Return all history lines of operation `f`, including its results."""
    history = list(read_history(sink.getvalue().splitlines(keepends=True)))
    calls = {line.n for line in history if line.f == f and line.n >= 0}
    return [line for line in history if line.f == f or line.n in calls]


async def test_calls_results_and_deliveries_are_recorded(clock: MockClock) -> None:
    sink = io.BytesIO()
    async with broker(clock) as node, node.library() as client:
        db = Recorded(client, recorder(node, sink), "p")
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"1", key=b"k"), Event(payload=b"2")])
        async with db.consume("t", group="g", member="m") as events:
            async for batch in events.batches():
                await batch.ack()
                break
        replayed = [event.offset async for event in db.replay("t", by="fired")]
    assert replayed == [0, 1]
    call, answer = lines(sink, "publish")
    assert call.args is not None
    assert call.args["id"] == ["p.0", "p.1"]
    assert call.args["key"] == ["6b", None]
    assert answer.ret == {"partition": [0, 0], "offset": [0, 1], "duplicate": [0, 0]}
    [observation] = lines(sink, "deliver")
    assert observation.seen is not None
    assert observation.proc == "m"
    assert observation.seen["position"] == [0, 1]
    assert observation.seen["content"] == call.args["content"]
    assert [line.outcome for line in lines(sink, "ack")] == [None, "ok"]
    assert [line.outcome for line in lines(sink, "replay")] == [None, "ok"]
    assert [line.proc for line in lines(sink, "left")] == ["m"]


async def test_errors_are_recorded_as_fail_or_unknown(clock: MockClock) -> None:
    """A definite rejection is "fail". A call that may have succeeded is "unknown"."""
    sink = io.BytesIO()
    async with broker(clock) as node, node.library(timeout_s=1) as client:
        db = Recorded(client, recorder(node, sink), "p")
        await db.create_topic("t")
        await db.publish("t", b"one", message_id="a")
        with pytest.raises(Conflict):
            await db.publish("t", b"other", message_id="a")
        with pytest.raises(Conflict):
            await db.publish_many(
                "t", [Event(payload=b"x", message_id="a"), Event(payload=b"y", message_id="b")]
            )
        with trio.move_on_after(0):
            await db.publish("t", b"cut off")
    outcomes = [line.outcome for line in lines(sink, "publish") if line.outcome]
    assert outcomes == ["ok", "fail", "unknown", "unknown"]


async def test_a_lost_lease_has_an_unknown_outcome(clock: MockClock) -> None:
    """A rejected nack may be the retry of a nack that succeeded."""
    sink = io.BytesIO()
    async with broker(clock, ack_timeout_ms=100) as node, node.library() as client:
        db = Recorded(client, recorder(node, sink), "p")
        await db.create_topic("t")
        await db.publish("t", b"one")
        async with db.consume("t", group="g") as events:
            late = await anext(events)
            await trio.sleep(1)
            with pytest.raises(LeaseLost):
                await late.nack()
    assert [line.outcome for line in lines(sink, "nack")] == [None, "unknown"]


async def test_a_resumed_replay_is_linked_to_the_original(clock: MockClock) -> None:
    """The second call refers to the first and starts after the last recorded event."""
    sink = io.BytesIO()
    async with broker(clock) as node, node.library() as client:
        db = Recorded(client, recorder(node, sink), "p")
        await db.create_topic("t")
        await db.publish_many("t", [Event(payload=b"%d" % n) for n in range(3)])
        begun = db.replay("t")
        await anext(begun)
        await begun.aclose()
        rest = [event.offset async for event in begun.resumed(db)]
    first, closed, second, _ = (line for line in lines(sink, "replay") if line.n >= 0)
    assert closed.outcome == "unknown"
    assert second.args is not None
    assert second.args["behind"] == first.n
    seen = [o for line in lines(sink, "replayed") if line.seen for o in line.seen["offset"]]
    assert seen == [0, 1, 2]
    assert set(rest) <= {1, 2}


def test_only_the_last_history_line_may_be_truncated() -> None:
    whole = b'{"t_ns":1,"wall_ms":2,"f":"crash","seen":{}}\n'
    assert len(list(read_history([b"# about\n", whole, whole[:9]]))) == 1
    with pytest.raises(BadHistory, match="line 2"):
        list(read_history([whole, b"{}\n"]))
