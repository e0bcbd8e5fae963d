"""Random and fixed programs show no fault that is not known."""

import shutil
from dataclasses import replace
from math import inf

import pytest

from tests.handlers.generator import LONG_TASKS, generate
from tests.handlers.known import known_as
from tests.handlers.programs import Consumer, Group, Job, Program
from tests.handlers.rules import TIMED
from tests.handlers.running import shrink, trial
from tests.process.http_support import needs
from tests.process.typescript.toolchain import needs_node
from tests.support.soak import soak, soak_after

WORKER = Consumer("async")
needs_redis = needs(shutil.which("redis-server"), "needs redis-server")


def new_faults(program):
    return [one for one in trial(program)[1] if not known_as(one)]


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(3, range(1, 21)))
def test_a_node_keeps_the_rules(seed):
    assert new_faults(generate("node", seed)) == []


@pytest.mark.parametrize("seed", soak_after(0, range(105)))
def test_busy_workers_keep_the_rules(seed):
    """`python -m tests.mutants --random` tries these seeds on each mutant."""
    assert new_faults(generate("busy", seed)) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, soak(2)])
def test_a_cluster_keeps_the_rules(seed):
    assert new_faults(generate("cluster", seed)) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(3, range(8)))
def test_long_jobs_outlast_an_outage(seed):
    assert new_faults(generate("outage", seed)) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(4, range(12)))
def test_slowness_and_size_only_delay(seed):
    assert new_faults(generate("strain", seed)) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(4, range(1, 25)))
def test_a_job_is_one_thing_for_its_whole_life(seed):
    assert new_faults(generate("jobs", seed)) == []


@pytest.mark.long
def test_a_worker_that_starts_during_a_slow_reset_waits_for_it(caplog):
    reset = [("hang_disk", 0, 25), ("wait", 0.1), ("reset", 0), ("wait", 0.1), ("deploy", 0)]
    check("shared", [*publish(jobs("a", 2)), ("wait", 2), *reset])
    assert "waiting to start" in caplog.text


@pytest.mark.long
def test_a_seed_always_gives_the_same_history():
    first, second = (trial(generate("node", 9))[0] for _ in range(2))
    assert [(one.job, one.start_s) for one in first.calls] == [
        (one.job, one.start_s) for one in second.calls
    ]


def jobs(key, count, seconds=0.2, then=""):
    return [Job(f"{key}.{number}", key, seconds, then) for number in range(count)]


def publish(batch, via="native"):
    """Return the steps that publish a batch, and wait until it is stored."""
    return ("burst", via, batch), ("reach", "burst", "end")


def check(mode, steps, workers=(WORKER,), partitions=1, **limits):
    group = Group("g", mode, tuple(workers), limits)
    settings = {"ack_timeout_ms": 2000}
    history, findings = trial(Program([group], steps, partitions=partitions, settings=settings))
    assert findings == []
    return history


NEWCOMERS = [step for number in range(4) for step in publish(jobs(f"new{number}", 1))]


@pytest.mark.long
@pytest.mark.parametrize(("partitions", "limits"), [(1, {}), (3, {"key_concurrency": 2})])
def test_a_new_key_does_not_wait_behind_a_flood(partitions, limits):
    steps = [*publish(jobs("c", 40)), ("wait", 1), *NEWCOMERS]
    check("fair", steps, partitions=partitions, **limits)


@pytest.mark.long
def test_partitions_take_turns_for_several_workers():
    check("fair", [*publish(jobs("c", 90)), ("wait", 1), *NEWCOMERS], [WORKER] * 2, partitions=3)


@pytest.mark.long
def test_a_busy_worker_holds_up_no_key_of_a_keyed_group():
    steps = [*publish(jobs("a", 1, 4)), *publish(jobs("b", 9) + jobs("c", 40, 0.03))]
    check("keyed", steps, [WORKER, Consumer("async", {"concurrency": 2})])


@pytest.mark.long
def test_a_worker_that_turns_slow_hands_its_buffer_back():
    flood = [Job(f"a.{number}", "a", 0.2 * (number >= 100)) for number in range(160)]
    check("fair", [*publish(flood), ("wait", 1), *publish(jobs("new", 1))])


@pytest.mark.long
def test_a_key_stays_in_order_when_an_ack_crosses_the_request_for_a_buffer():
    group = Group("g", "fair", (Consumer("def", {"concurrency": 2}),), {})
    steps = [*publish(jobs("a", 30, 0.09))]
    assert new_faults(Program([group], steps, partitions=3, latency_s=0.01)) == []


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", "keyed"])
def test_a_frozen_worker_loses_what_it_has_not_started(mode):
    publishes = [step for key in "abcd" for step in publish(jobs(key, 2))]
    check(mode, [("freeze_consumer", 0, 50), ("wait", 0.05), *publishes], [WORKER] * 2)


@pytest.mark.long
def test_a_frozen_worker_that_never_had_an_event_loses_its_ordered_partitions():
    """A new leader sends it nothing before it has reported its leases, so no lease reveals it."""
    publishes = [step for key in "abcd" for step in publish(jobs(key, 2))]
    steps = [("freeze_consumer", 1, 70), ("wait", 1), ("split", 2), ("reach", "split", "end")]
    history = check("ordered", [*steps, *publishes], [WORKER] * 2)
    assert max(call.end_s for call in history.calls) < 15


@pytest.mark.long
def test_a_call_that_blocks_its_process_keeps_only_its_own_event():
    check("shared", [*publish(jobs("a", 1, 15, "block") + jobs("b", 9, 0.03))], [WORKER] * 2)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["async", "def", "pull"])
def test_a_stopped_job_keeps_its_key_until_its_handler_has_ended(kind):
    batch = [Job("a.0", "a", 20, "transact"), Job("a.1", "a", 0.2)]
    steps = [*publish(batch), ("wait", 0.5), ("stop", batch[0], False)]
    check("keyed", steps, [Consumer(kind)] * 2)


@pytest.mark.long
def test_a_restart_reports_a_webhooks_call_as_interrupted():
    steps = [*publish(jobs("a", 1, 15)), ("wait", 1), ("restart", 0)]
    history, findings = trial(Program([Group("g", "shared", (Consumer("webhook"),))], steps))
    assert findings == []
    assert [one.name for one in history.reasons] == ["interrupted"]


@pytest.mark.long
def test_a_live_workers_long_job_has_no_reason_to_repeat():
    group = Group("g", "shared", (Consumer("loop"),) * 2)
    program = Program([group], [*publish(jobs("a", 1, 3))], settings={"ack_timeout_ms": 2000})
    assert sorted({one.rule for one in trial(program)[1]}) == []


@pytest.mark.long
def test_a_program_shrinks_to_the_step_that_breaks_a_rule():
    cause = "pause", 7, 1  # There is no such group.
    steps = [*publish(jobs("a", 2)), ("audit",), cause, ("wait", 1), ("update_topic",)]
    program = Program([Group("g", "shared", (WORKER,))], steps)
    assert shrink(program, "steps_succeed").steps == [cause]


def check_real(program, folder):
    """A busy test machine can break the rules that limit a wait, so those are left out."""
    history, findings = trial(replace(program, is_real=True), folder)
    assert [one for one in findings if one.rule not in TIMED and not known_as(one)] == []
    assert {one.life.group.name for one in history.calls} == {one.name for one in program.groups}


@needs_node
@pytest.mark.soak
@pytest.mark.parametrize(("queue", "machines"), [("celery", (2, 1, 1)), ("django", (2,))])
def test_real_consumers_go_on_through_a_split_a_backup_and_a_kill(queue, machines, tmp_path):
    groups = [
        Group(queue, "fair", (Consumer(queue, {"concurrency": 2}),)),
        Group("typescript", "keyed", (Consumer("typescript"),)),
        Group("released", "keyed", (Consumer("def", is_released=True),)),
    ]
    steady = [Job(f"k{n % 8}.{n}", f"k{n % 8}", 0.03) for n in range(40)]
    steps = [("trickle", queue, steady, 0.25), ("wait", 2), ("split", 2), ("reach", "split", "end")]
    steps += [("backup",), ("reach", "backup", "end"), ("kill", 0, "", 1)]
    check_real(Program(groups, steps, queue=queue, machines=machines), tmp_path)


@pytest.mark.soak
def test_blocking_loops_go_on_through_a_pause_a_split_and_a_kill(tmp_path):
    groups = [Group(mode, mode, (Consumer("blocking"),) * 2) for mode in ("shared", "keyed")]
    steps = []
    for n, fault in enumerate([("pause", 0, 1), ("split", 2), ("kill", 0, "", 1)]):
        quick = [Job(f"k{i % 100}.{n}.{i}", f"k{i % 100}", 0.001) for i in range(600)]
        steps += [*publish(quick), fault, ("wait", 3)]
    check_real(Program(groups, steps), tmp_path)


@needs_node
@pytest.mark.soak
def test_real_consumers_are_stopped_after_a_split(tmp_path):
    groups = [
        Group("django", "shared", (Consumer("django"),)),
        Group("typescript", "keyed", (Consumer("typescript"),)),
        Group("released", "keyed", (Consumer("def", is_released=True),)),
    ]
    batch = [Job("a.0", "a", 15, "fail"), Job("a.1", "a", 0.03)]
    steps = [*publish(batch, "django"), ("wait", 2), ("split", 4), ("reach", "split", "end")]
    program = Program(groups, [*steps, ("stop", batch[0], False)], queue="django", is_real=True)
    history, findings = trial(program, tmp_path)
    assert [one for one in findings if one.rule not in TIMED] == []
    told = [(one.life.group.name, one.told_s < inf) for one in history.calls if one.job == batch[0]]
    assert sorted(told) == [("django", True), ("released", True), ("typescript", True)]


@needs_redis
@pytest.mark.soak
def test_celery_loses_and_repeats_no_more_tasks_than_on_redis(tmp_path):
    group = Group("celery", "shared", (Consumer("celery", {"concurrency": 2, **LONG_TASKS}),))
    later = [Job(f"b.{n}", "b", 0.03, after_s=3) for n in range(5)]
    steps = [*publish(jobs("a", 20) + later, "celery"), ("deploy", 0)]
    check_real(Program([group], steps, queue="celery", has_twin=True), tmp_path)
