"""A node's heartbeats by themselves, with a controller that answers as the test says."""

from __future__ import annotations

from typing import Any

import trio
from trio.testing import MockClock

from chronosdb.node.controller.lifecycle import HeartbeatSender
from chronosdb.node.controller.messages import REFUSED_MAX, Heartbeat, HeartbeatResponse
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.peers.rpc import RpcFailed
from chronosdb.node.replication.messages import decode, encode
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import BumpEpochs, ClusterView, Command, CreateTopic, RegisterNode
from chronosdb.testing.clock import WallClock
from tests.raft.test_state import Machine

OPTIONS = ControllerOptions()


class Metadata:
    """That of a node "a" which follows "b"."""

    leader = "b"
    is_leader = False

    def __init__(self, machine: Machine) -> None:
        self.changed = trio.Event()
        self.machine = machine

    @property
    def view(self) -> ClusterView:
        return self.machine.state.view

    @property
    def applied_index(self) -> int:
        return self.view.version

    def do(self, command: Command) -> None:
        """Have something decided that this node hears of now."""
        self.machine.do(command)
        self.changed.set()
        self.changed = trio.Event()


class Calls:
    """To a controller."""

    def __init__(self) -> None:
        self.beats: list[Heartbeat] = []
        self.delay_s = 0.0
        #: How far its clock is ahead of ours.
        self.ahead_ms = 0
        #: After so many answers there are none.
        self.answers_left = 1_000
        #: Of its metadata.
        self.applied_index = 0

    async def request(self, peer: str, method: str, body: bytes) -> bytes:
        assert (peer, method) == ("b", "heartbeat")
        self.beats.append(decode(body, Heartbeat))
        await trio.sleep(self.delay_s)
        now_ms = round(1000 * trio.current_time()) + self.ahead_ms
        await trio.sleep(self.delay_s)
        self.answers_left -= 1
        if self.answers_left < 0:
            raise RpcFailed("cut off")
        return encode(HeartbeatResponse(OPTIONS.lease_ms, now_ms, "", self.applied_index))


def _heartbeats(calls: Calls, machine: Machine | None = None) -> HeartbeatSender:
    metadata: Any = Metadata(machine or Machine())
    asked: Any = calls
    unused: Any = None
    env = Environment(clock=Clock(WallClock(0)))
    return HeartbeatSender(
        env, "a", metadata=metadata, calls=asked, controller=unused, options=OPTIONS
    )


async def test_a_lease_counts_from_when_the_question_was_sent(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    """However long the answer took: its giver counts from then, too."""
    calls = Calls()
    calls.delay_s, calls.answers_left = 0.2, 1
    heartbeats = _heartbeats(calls)
    nursery.start_soon(heartbeats.run, 1)
    began_s = trio.current_time()
    held = []
    for after_s in (0.39, 0.41, OPTIONS.lease_s - 0.01, OPTIONS.lease_s + 0.01):
        await trio.sleep_until(began_s + after_s)
        held.append(heartbeats.held)
    assert held == [False, True, True, False]


async def test_a_reading_takes_the_round_trip_into_account(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    """The other clock was read half way, give or take that half."""
    calls = Calls()
    calls.delay_s, calls.ahead_ms = 0.1, 700
    nursery.start_soon(_heartbeats(calls).run, 1)
    await trio.sleep(1)
    reading = calls.beats[-1].reading
    assert reading is not None
    assert abs(reading.ahead_ms - 700) <= 1
    assert 100 <= reading.error_ms <= 102


async def test_a_slow_controller_is_not_heaped_upon(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    """Two heartbeats at most wait for an answer, and no longer than a lease."""
    calls = Calls()
    calls.delay_s = 100
    nursery.start_soon(_heartbeats(calls).run, 1)
    await trio.sleep(0.9)
    assert len(calls.beats) == 2
    await trio.sleep(0.2)
    assert len(calls.beats) == 4


async def test_what_was_refused_is_said_in_portions(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    """And no more once it is over."""
    calls, machine = Calls(), Machine()
    machine.do(RegisterNode("a", "h:1", 1))
    machine.do(CreateTopic("t", REFUSED_MAX + 9))
    heartbeats = _heartbeats(calls, machine)
    for partition in range(REFUSED_MAX + 9):
        heartbeats.refused(1, partition, 1)
    nursery.start_soon(heartbeats.run, 1)
    await trio.sleep(0.5)
    assert len(calls.beats[-1].refused) == REFUSED_MAX
    machine.do(BumpEpochs("a"))
    heartbeats.refused(1, 5, 2)
    await trio.sleep(0.5)
    assert calls.beats[-1].refused == [(1, 5, 2)]


async def test_who_saw_that_there_was_no_lease_is_told_of_the_next(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    """Also where it ran out and came back before anybody else had looked."""
    calls = Calls()
    calls.answers_left = 1
    heartbeats = _heartbeats(calls)
    told: list[bool] = []
    heartbeats.watch(told.append)
    nursery.start_soon(heartbeats.run, 1)
    await trio.sleep(0.1)
    assert told == [True]
    autojump_clock.jump(OPTIONS.lease_s)
    assert not heartbeats.held
    heartbeats._take("b", HeartbeatResponse(OPTIONS.lease_ms, 0, ""), trio.current_time())
    await trio.sleep(0.1)
    assert told == [True, True]


async def test_who_had_no_lease_leads_again_when_it_knows_who_was_elected_meanwhile(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    """It would answer from its old log; but what is decided while it leads need not be known at once."""
    calls, machine = Calls(), Machine()
    machine.do(RegisterNode("a", "h:1", 1))
    calls.applied_index = machine.state.view.version + 1
    heartbeats = _heartbeats(calls, machine)
    metadata: Any = heartbeats._metadata
    told: list[bool] = []
    heartbeats.watch(told.append)
    nursery.start_soon(heartbeats.run, 1)
    await trio.sleep(0.5)
    held = [heartbeats.held]
    metadata.do(RegisterNode("c", "h:3", 1))
    held.append(heartbeats.held)
    calls.applied_index += 5
    await trio.sleep(0.5)
    held.append(heartbeats.held)
    assert held == [False, True, True]
    assert told == [True]
