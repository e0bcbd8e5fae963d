"""Programs with real workers keep the rules, and the rules reject bad histories."""

from dataclasses import replace

import pytest

from tests.handlers.history import Call, History, Life
from tests.handlers.programs import Job, Program, WorkerPlan, generate
from tests.handlers.rules import Judge
from tests.handlers.world import run
from tests.support.soak import soak, soak_after

PLAN = WorkerPlan(threaded=False, options={}, has_urgent_handler=False, latency_s=0)


def program_of(mode, steps=(), workers=(PLAN,), partitions=1, **limits):
    return Program(0, 1, mode, partitions, 2, limits, list(workers), 0, list(steps))


def jobs(key, count, seconds=0.2, then=""):
    return [Job(f"{key}.{number}", key, seconds, then) for number in range(count)]


def check(program):
    assert Judge(program, run(program)).violations() == {}


@pytest.mark.parametrize("seed", soak_after(8, range(1, 41)))
def test_a_node_keeps_the_rules(seed):
    check(generate(seed))


@pytest.mark.parametrize("seed", [1, soak(2), soak(3)])
def test_a_cluster_keeps_the_rules(seed):
    check(generate(seed, nodes=3))


@pytest.mark.parametrize(("partitions", "limits"), [(1, {}), (3, {"key_concurrency": 2})])
def test_a_new_key_does_not_wait_behind_a_flood(partitions, limits):
    steps = [("publish", jobs("c", 40)), ("wait", 1)]
    steps += [("publish", jobs(f"new{number}", 1)) for number in range(4)]
    check(program_of("fair", steps, partitions=partitions, **limits))


def test_partitions_take_turns_for_several_workers():
    steps = [("publish", jobs("c", 90)), ("wait", 1)]
    steps += [("publish", jobs(f"new{number}", 1)) for number in range(4)]
    check(program_of("fair", steps, [PLAN, PLAN], partitions=3))


def test_a_busy_worker_holds_up_no_key_of_a_keyed_group():
    steps = [("publish", jobs("a", 1, 4)), ("publish", jobs("b", 9) + jobs("c", 40, 0.03))]
    check(program_of("keyed", steps, [PLAN, replace(PLAN, options={"concurrency": 2})]))


def test_a_worker_that_turns_slow_hands_its_buffer_back():
    flood = [Job(f"a.{number}", "a", 0.2 * (number >= 100)) for number in range(160)]
    check(program_of("fair", [("publish", flood), ("wait", 1), ("publish", jobs("new", 1))]))


@pytest.mark.parametrize("mode", ["shared", "keyed"])
def test_a_frozen_worker_loses_what_it_has_not_started(mode):
    steps = [("freeze", 0, 50), *(("publish", jobs(key, 2)) for key in "abcd"), ("wait", 60)]
    check(program_of(mode, steps, [PLAN, PLAN]))


def test_a_call_that_blocks_its_process_keeps_only_its_own_event():
    steps = [("publish", [*jobs("a", 1, 15, "block"), *jobs("b", 9, 0.03)]), ("wait", 20)]
    check(program_of("shared", steps, [PLAN, PLAN]))


def test_an_event_that_was_published_to_a_frozen_worker_must_move():
    frozen = Life(PLAN, joined_s=0, stalls=[(1, 50)])
    calls = [Call(A, frozen, 50, 50.2)]
    history = History([frozen, Life(PLAN, joined_s=0)], calls, {A: 1.05})
    assert set(Judge(program_of("shared"), history).violations()) == {"no_idle_capacity"}


def violations(program, starts, stored_s=0.0):
    """Judge calls, each of which is a job with its start."""
    life = Life(PLAN, joined_s=0)
    calls = [Call(job, life, start_s, start_s + job.seconds) for job, start_s in starts]
    stored = dict.fromkeys(sorted({job for job, _ in starts}, key=lambda job: job.name), stored_s)
    rates = [[rate, 0, 99] for rate in [program.limits.get("key_rate")] if rate]
    return set(Judge(program, History([life], calls, stored, key_rates=rates)).violations())


A, B = jobs("a", 2)
FLOOD = [(job, number * 0.2) for number, job in enumerate(jobs("f", 9))]


@pytest.mark.parametrize(
    ("rule", "program", "starts"),
    [
        ("no_needless_repeat", program_of("shared"), [(A, 0), (A, 0.3)]),
        ("key_order", program_of("keyed"), [(B, 0), (A, 0.3)]),
        ("key_concurrency", program_of("fair", key_concurrency=1), [(A, 0), (B, 0.1)]),
        ("key_rate", program_of("fair", key_rate=1), [(A, 0), (B, 0.8)]),
        ("keys_take_turns", program_of("fair"), [*FLOOD, (Job("new", "new", 0), 1.8)]),
        ("no_idle_capacity", program_of("shared"), [(A, 0), (B, 2)]),
    ],
)
def test_a_rule_rejects_a_bad_history(rule, program, starts):
    assert violations(program, starts) == {rule}
