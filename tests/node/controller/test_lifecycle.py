"""The heartbeat sender and the node lease, against a fake controller."""

from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from chronosdb.node.controller.lifecycle import HeartbeatSender
from chronosdb.node.controller.messages import REFUSED_MAX, Heartbeat, HeartbeatResponse
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.replication.messages import decode, encode
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import BumpEpochs, ClusterView, Command, CreateTopic, RegisterNode
from chronosdb.testing.clock import WallClock
from tests.raft.machine import Machine

OPTIONS = ControllerOptions()


class Metadata:
    """Fake metadata of node a, whose Raft leader is b."""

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
        """Apply a command and signal the change."""
        self.machine.do(command)
        self.changed.set()
        self.changed = trio.Event()


class Calls:
    """A fake RPC endpoint that responds as the controller."""

    def __init__(self) -> None:
        self.beats: list[Heartbeat] = []
        self.delay_s = 0.0
        #: How far its clock is ahead of ours.
        self.ahead_ms = 0
        #: Requests fail once this reaches zero.
        self.answers_left = 1_000
        self.applied_index = 0
        self._waiting = {}

    def call(self, peer, method, body, on_response):
        assert peer == "b"
        assert method == "heartbeat"
        self.beats.append(decode(body, Heartbeat))
        self._waiting[number := len(self.beats)] = on_response
        trio.lowlevel.spawn_system_task(self._respond, number)
        return number

    def abandon(self, number):
        self._waiting.pop(number)(None)

    async def _respond(self, number):
        await trio.sleep(self.delay_s)
        now_ms = round(1000 * trio.current_time()) + self.ahead_ms
        await trio.sleep(self.delay_s)
        self.answers_left -= 1
        body = encode(HeartbeatResponse(OPTIONS.lease_ms, now_ms, "", self.applied_index))
        if number in self._waiting:
            self._waiting.pop(number)(body if self.answers_left >= 0 else None)


def _heartbeats(calls: Calls, machine: Machine | None = None) -> HeartbeatSender:
    metadata: Any = Metadata(machine or Machine())
    asked: Any = calls
    unused: Any = None
    peers: Any = SimpleNamespace(refusing=list, exited=list, unreached=lambda _since_s: [])
    env = Environment(clock=Clock(WallClock(0)))
    return HeartbeatSender(
        env, "a", metadata=metadata, calls=asked, peers=peers, controller=unused, options=OPTIONS
    )


async def test_a_lease_runs_from_when_the_heartbeat_was_sent(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    calls = Calls()
    calls.delay_s = 0.2
    calls.answers_left = 1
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
    calls = Calls()
    calls.delay_s = 0.1
    calls.ahead_ms = 700
    nursery.start_soon(_heartbeats(calls).run, 1)
    await trio.sleep(1)
    reading = calls.beats[-1].reading
    assert reading is not None
    assert abs(reading.ahead_ms - 700) <= 1
    assert 100 <= reading.error_ms <= 102


async def test_at_most_two_heartbeats_wait_for_a_slow_controller(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    calls = Calls()
    calls.delay_s = 100
    nursery.start_soon(_heartbeats(calls).run, 1)
    await trio.sleep(0.9)
    assert len(calls.beats) == 2
    await trio.sleep(0.2)
    assert len(calls.beats) == 4


async def test_election_requests_are_capped_and_end_with_their_epoch(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    calls = Calls()
    machine = Machine()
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


async def test_watchers_learn_of_a_lease_that_expired_and_was_granted_again(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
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


async def test_a_new_lease_waits_for_current_metadata_but_a_renewal_does_not(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
    nursery: trio.Nursery,
) -> None:
    calls = Calls()
    machine = Machine()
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
