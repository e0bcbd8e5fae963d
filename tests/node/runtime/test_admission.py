"""A gate serves a burst whole, and keeps a node useful under lasting overload (I42)."""

import gc
from random import Random

import pytest
import trio

from chronosdb.node.health.overload import describe_overload
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.resources import gc_tuning
from chronosdb.node.runtime.scheduling.admission import (
    ALLOWANCE,
    HANDSHAKE_COST,
    HANDSHAKES,
    PIPELINED,
    QUEUED_MAX,
    SEPARATE,
    Admission,
    Ticket,
    Waiter,
)
from tests.support.busy import make_busy

pytestmark = pytest.mark.usefixtures("autojump_clock")

STEP_S = 0.25
COST = ALLOWANCE // 8
CAPACITY = 32


class Call(Ticket):
    def __init__(self, gate, lane, timeout_s):
        super().__init__(COST)
        self.timeout_s = timeout_s
        self.is_served = gate.take(COST)
        if not (self.is_served or gate.refuses(lane, COST)):
            gate.add(lane, self)

    def has_given_up(self, waited_s):
        return waited_s >= self.timeout_s

    def decided(self):
        # The work itself takes a step.
        waited_s = trio.current_time() + STEP_S - self.since_s
        self.is_served = self.is_admitted and waited_s < self.timeout_s


@pytest.fixture
async def admission():
    make_busy(admission := Admission(), STEP_S)
    return admission


@pytest.fixture(params=[PIPELINED, SEPARATE], ids=["pipelined", "separate"])
def gate(admission, request):
    return admission.gate("test", request.param)


async def offer(gate, load, seconds, timeout_s=10, lanes=1):
    calls = []
    for step in range(1, int(seconds / STEP_S) + 1):
        while len(calls) < load * CAPACITY * STEP_S * step:
            calls.append(Call(gate, len(calls) % lanes, timeout_s))
        await trio.sleep(STEP_S)
    return calls


def served(calls):
    return sum(call.is_served for call in calls)


@pytest.mark.parametrize("seed", range(12))
async def test_any_lasting_overload_is_served_near_capacity_and_then_forgotten(gate, seed):
    random = Random(seed)
    load = random.choice([1.25, 2.5, 5])
    callers = {"timeout_s": random.choice([3, 5, 10]), "lanes": random.choice([1, 3, 1000])}
    await offer(gate, load, 60, **callers)
    during = await offer(gate, load, 20, **callers)
    await offer(gate, 0.5, 5, **callers)
    after = await offer(gate, 0.5, 5, **callers)
    after += await offer(gate, 8, STEP_S, **callers)
    await trio.sleep(10)
    assert served(during) >= 0.9 * CAPACITY * 20
    assert served(after) == len(after)


async def test_a_burst_of_patient_callers_is_served_whole(gate):
    calls = await offer(gate, 30, 1, timeout_s=60) + await offer(gate, 0.75, 20, timeout_s=60)
    await trio.sleep(60)
    assert served(calls) == len(calls)


@pytest.mark.parametrize("load", [0.5, 5])
async def test_one_callers_impatience_gets_no_other_refused(gate, load):
    calls = [Call(gate, "patient", 120) for _ in range(20 * CAPACITY)]
    for _ in range(10):
        calls += [Call(gate, "patient", 120) for _ in range(CAPACITY)]
        await offer(gate, load, 1, timeout_s=0.3)
    await trio.sleep(120)
    assert served(calls) == len(calls)


async def test_handshakes_are_served_near_capacity_without_a_refusal(admission):
    gate = admission.gate("test", HANDSHAKES)
    await offer(gate, 5, 10, timeout_s=3)
    calls = await offer(gate, 5, 10, timeout_s=3)
    await trio.sleep(5)
    assert served(calls) >= 0.9 * CAPACITY * 10
    assert not gate.refused


async def test_a_full_gate_refuses_only_the_caller_that_has_filled_it(gate):
    for _ in range(2 * QUEUED_MAX // COST):
        Call(gate, 0, 600)
    assert gate.refuses(0, COST)
    assert not gate.refuses("other", COST)


async def test_a_gate_forgets_the_callers_that_have_shed(gate):
    await offer(gate, 5, 20, timeout_s=1, lanes=3)
    await trio.sleep(10)
    await offer(gate, 2, STEP_S, lanes=1)
    calls = [Call(gate, "other", 10) for _ in range(CAPACITY)]
    await trio.sleep(10)
    assert served(calls) == len(calls)
    assert not gate._lanes


async def test_a_caller_that_gives_up_behind_the_gate_then_waits_only_half_as_long(admission, gate):
    first = Call(gate, 0, 4)
    await trio.sleep(2)
    make_busy(admission, STEP_S)
    second = Call(gate, 0, 4)
    other = Call(gate, "other", 4)
    await trio.sleep(1)
    assert gate.still_admits(0, first)
    await trio.sleep(1.5)
    assert not gate.still_admits(0, first)
    assert not gate.still_admits(0, second)
    assert gate.still_admits("other", other)


async def test_garbage_is_collected_less_often_only_during_a_backlog(gate, request):
    request.addfinalizer(gc_tuning.collect_rarely)
    usual_s = gc_tuning.collect_young()
    usual = gc.get_threshold()
    await offer(gate, 5, 1)
    assert gc_tuning.collect_young() > usual_s
    assert gc.get_threshold() > usual
    await trio.sleep(10)
    assert gc_tuning.collect_young() == usual_s
    assert gc.get_threshold() == usual


async def test_impatient_requests_get_no_patient_ones_of_their_lane_refused(admission):
    gate = admission.gate("test", SEPARATE)
    calls = await offer(gate, 10, 1, timeout_s=60)
    await offer(gate, 0.75, 5, timeout_s=1)
    calls += await offer(gate, 10, 1, timeout_s=60)
    await trio.sleep(60)
    assert served(calls) == len(calls)


async def test_a_stall_takes_only_one_step_of_a_handshakes_time(autojump_clock):
    with Timeouts(0.5).move_on_after(10):
        autojump_clock.jump(60)
        await trio.sleep_forever()
    assert trio.current_time() == 64.5


async def test_a_light_caller_is_served_beside_a_flood(gate):
    light = []
    for _ in range(30):
        await offer(gate, 5, 1)
        light.append(Call(gate, "light", 1))
    await trio.sleep(1)
    assert gate.refused
    assert served(light) == len(light)


async def test_a_flood_at_one_gate_does_not_hold_up_another(admission, gate):
    await offer(gate, 20, 1)
    call = Call(admission.gate("other"), 0, 1)
    await trio.sleep(1)
    assert call.is_served


async def test_a_paused_gate_admits_nothing_until_it_is_resumed(admission, gate):
    calls = await offer(gate, 2, 1)
    gate.pause()
    before = served(calls)
    other = await offer(admission.gate("other"), 0.5, 1)
    assert served(calls) == before
    assert served(other) == len(other)
    gate.resume()
    await trio.sleep(3)
    assert served(calls) == len(calls)


@pytest.mark.parametrize("lanes", [1, 10**6])
async def test_the_queue_has_a_limit(gate, lanes):
    await offer(gate, 500, STEP_S, lanes=lanes)
    assert gate.waiting <= QUEUED_MAX // COST + 1


async def test_the_allowance_waits_for_other_work_but_not_for_ever():
    admission = Admission()
    admission.has_ready_work = lambda: True
    admission.take(ALLOWANCE)
    passes = 0
    while not admission.take(1):
        passes += 1
        await trio.lowlevel.checkpoint()
    assert 8 <= passes <= 10


async def test_only_a_recent_overload_is_reported(admission, gate):
    await offer(gate, 2, 1)
    await trio.sleep(5)
    assert not describe_overload(admission, bool)
    await offer(gate, 5, 15)
    assert describe_overload(admission, bool)
    await trio.sleep(60)
    assert not describe_overload(admission, bool)


async def test_a_lane_that_drops_many_tickets_lets_the_others_have_their_turns(gate):
    for _ in range(QUEUED_MAX // COST):
        Call(gate, "flood", STEP_S)
    calls = [Call(gate, "light", 3 * STEP_S) for _ in range(3)]
    await trio.sleep(10)
    assert served(calls) == len(calls)


async def test_gates_share_the_time_and_not_the_tickets(admission):
    small = admission.gate("small")
    large = admission.handshake_gate("large")
    admission.take(ALLOWANCE)
    for _ in range(ALLOWANCE):
        small.add(0, Waiter(1, lambda: False))
        large.add(0, Waiter(HANDSHAKE_COST, lambda: False))
    await trio.sleep(1.5 * STEP_S)
    assert ALLOWANCE - small.waiting == (ALLOWANCE - large.waiting) * HANDSHAKE_COST > 0
