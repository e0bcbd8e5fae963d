"""Each rule rejects a bad history, and the tables of the generator are complete."""

from collections import Counter
from dataclasses import replace
from datetime import datetime
from math import inf
from pkgutil import iter_modules

import pytest

from chronosdb import contrib
from chronosdb.client import GroupOutcome
from chronosdb.common.arguments import MODES
from chronosdb.wire import partition_for
from tests.handlers import coverage, pairs, twin
from tests.handlers.generator import KINDS, generate
from tests.handlers.history import Call, Change, History, Life, Publish, Reading, Span, Term
from tests.handlers.known import known_as
from tests.handlers.programs import TIMER_S, Consumer, Group, Job, Program
from tests.handlers.rules import STARTS, judge, repeats, starts, too_lenient, topic, waiting
from tests.handlers.steps import ALL_STEPS
from tests.support.prometheus import needs_promtool
from tests.support.reasons import Reason, in_files, note_clock_error, parse

A = Job("a.0", "a", 0.2)
B = Job("a.1", "a", 0.2)
#: The partition of `A` and `B`, of two.
_OWN = partition_for(b"a", b"", 2)
TIMER = Job("t.0", "t", 0.2, after_s=TIMER_S)
FLOOD = [(Job(f"f.{number}", "f", 0.2), number * 0.2) for number in range(40)]


def case(starts, mode="shared", kind="async", *, workers=1, unstarted=(), limits=(), **fields):
    """Return a program and its history. Each start is a job, a time, and optionally a worker."""
    group = Group("g", mode, (Consumer(kind),) * workers)
    lives = [Life(group, plan, joined_s=0) for plan in group.consumers]
    calls = [Call(job, lives[sum(on)], at_s, at_s + job.seconds) for job, at_s, *on in starts]
    jobs = sorted({job for job, *_ in starts} | set(unstarted), key=lambda job: job.name)
    jobs.sort(key=lambda job: int(job.name.partition(".")[2]))
    publishes = {
        job: Publish("native", 0, A, index, job.name, job.after_s, job.expires_s or inf, acked_s=0)
        for index, job in enumerate(jobs)
    }
    timelines = {("g", name): [[value, -9, inf]] for name, value in dict(limits).items()}
    history = History(lives, calls, publishes=publishes, limits=timelines, end_s=99, **fields)
    return Program([group], settings={"ack_timeout_ms": 2000}), history


def broken(program, history):
    return {one.rule for one in judge(program, history)}


def reading(what, value):
    return {"readings": [Reading(what, 50, 51, value)]}


def split(begin_s, end_s, outcome="done", **phases):
    return {"spans": [Span("split", (2,), begin_s, end_s, phases, outcome)]}


def with_priorities(program, history, *, is_side_low=False):
    return replace(program, has_priorities=True, is_side_low=is_side_low), history


def paced(interval_s, count=12):
    """Return starts of quick jobs at a fixed pace."""
    return [(Job(f"k{n}.{n}", f"k{n}", 0), n * interval_s) for n in range(count)]


_SMALL = [(Job(f"k{n}.{n}", f"k{n}", 0.3), n // 8 * 0.3) for n in range(200)]
_OVERTAKING = [(job, at_s, 1) for job, at_s in FLOOD[1:]]
_LONG = Job("long.0", "long", 9)
_URGENT = Job("side.99", "side", 0, is_side=True)


def stopped(starts=((_LONG, 0),), *more, fields=(), **call):
    """Return a case in which `_LONG` is stopped at 1 s. `call` has fields of its first call."""
    stop = Change("cancel", _LONG, 1, 1.1, "partly_cancelled", stops=True)
    program, history = case(starts, *more, changes=[stop], **dict(fields))
    vars(history.calls[0]).update({"told_s": 1.1, "end_s": 3.1} | call)
    return program, history


def _told_without_a_stop():
    program, history = stopped()
    history.changes[0].stops = False
    return program, history


_FAILS = Job("f.0", "f", 0.2, "fail")


def _reported(name):
    return parse(1, f"jobs will run again: reason={name} topic=t group=g count=1 ids='a.0'")


def _story(job, status):
    return reading("outcomes", (job, {"g": GroupOutcome("g", "acked", status=status)}))


BAD = {
    "every_job_is_done": case([], unstarted=[A]),
    "attempts_are_fair": case([(A, 0)], **reading("dead letters", [("g", A.name)])),
    "never_early": case([(replace(A, after_s=2), 1.9)]),
    "never_expired": case([(_LONG, 0), (replace(B, expires_s=5), 9)]),
    "no_needless_repeat": case([(A, 0), (A, 0.3)]),
    "repeats_have_reasons": case([(A, 0), (A, 0.3)]),
    "reported_repeats_are_real": case([(A, 0)], reasons=[_reported("nacked")]),
    "outcomes_are_true": case([(_FAILS, 0)], kind="celery", **_story(_FAILS, "succeeded")),
    "success_follows_the_work": case(
        [(_LONG, 45)],
        **reading("ends", (_LONG, {"g": GroupOutcome("g", "acked", status="succeeded")})),
    ),
    "transactions_commit_once": case([(A, 0)], **reading("receipts", Counter({"g a.0": 2}))),
    "cancels_hold": case([(A, 0.5)], changes=[Change("cancel", A, 0.1, 0.2, "already_fired")]),
    "stops_hold": stopped([(_LONG, 0), (_LONG, 4)], has_failed=True),
    "only_stopped_handlers_are_told": _told_without_a_stop(),
    "stopped_handlers_are_told": stopped(told_s=2.5),
    "revocations_hold": case([(A, 60)], "ordered", "celery", **reading("revoke", [A])),
    "pauses_hold": case([(A, 0)], limits={"pause": 0}),
    "key_order": case([(B, 0), (A, 0.3)], "keyed"),
    "key_concurrency": case([(A, 0), (B, 0.1)], "fair", limits={"key_concurrency": 1}),
    "group_concurrency": case([(A, 0), (B, 0.1)], limits={"concurrency": 1}),
    "key_rate": case([(A, 0), (B, 0.8)], "fair", limits={"key_rate": 1}),
    "group_rate": case(FLOOD, limits={"rate": 2}),
    "keys_take_turns": case([*FLOOD[:9], (Job("new.9", "new", 0), 1.8)], "fair"),
    "no_idle_capacity": case([(A, 0), (B, 2)]),
    "no_overtaking": case([(_LONG, 0), (FLOOD[0][0], 9), *_OVERTAKING], workers=2),
    "urgent_events_go_first": with_priorities(*case([*FLOOD[:10], (_URGENT, 2)])),
    "rates_are_reached": case(paced(0.9), limits={"rate": 8}),
    "batches_stay_large": case(_SMALL, "keyed", "batches"),
    "replays_are_exact": case([(A, 0)], **reading("replay", [A.name, A.name])),
    "backups_are_whole": case([(A, 0)], **reading("backup", [])),
    "pending_events_are_exact": case([], unstarted=[TIMER], **reading("pending", [])),
    "counts_are_exact": case([], unstarted=[TIMER], **reading("statistics", (1, 2))),
    "lags_are_exact": case([(A, 0)], **reading("lags", {"g": 2})),
    "stories_are_found": case([(A, 0)], **reading("story", (A, False))),
    "new_groups_get_everything": case([(A, 0)], **reading("new group", [])),
    "publishes_are_served": case([], **reading("publish", ("native", [A], "Timeout"))),
    "slow_nodes_are_spared": case([], **reading("visit", 6)),
    "slow_nodes_keep_leading": case([], **reading("lost leases", 1)),
    "right_clocks_are_trusted": case([], **reading("fenced", (0, ["m2"]))),
    "operations_succeed": case([], **split(1, 62, "failed")),
}


@pytest.mark.parametrize("rule", BAD)
def test_a_rule_rejects_a_bad_history(rule):
    assert rule in broken(*BAD[rule])


@pytest.mark.parametrize("rule", BAD)
def test_a_rule_counts_what_it_judges(rule):
    program, history = BAD[rule]
    judge(program, history)
    assert history.judged[rule] > 0


@pytest.mark.parametrize(("start_s", "count"), [(0.5, 1), (2, 0), (9, 1)])
def test_a_start_in_an_excuse_does_not_count_as_judged(start_s, count):
    program, history = case([(A, start_s)], **split(0, 5, draining=1))
    judge(program, history)
    assert history.judged[STARTS] == 1
    assert history.judged["no_idle_capacity"] == history.judged["no_overtaking"] == count


@pytest.mark.parametrize(
    ("kind", "programs", "judged", "fails"),
    [
        ("node", 20, 69, True),
        ("node", 20, 71, False),
        ("node", 19, 0, False),
        ("cluster", 20, 66, True),
        ("cluster", 20, 67, False),
    ],
)
def test_a_campaign_must_judge_most_starts_unless_it_is_small(kind, programs, judged, fails):
    counts = Counter({STARTS: 100, "no_idle_capacity": 100, "no_overtaking": judged})
    assert too_lenient({kind: [counts] * programs}) == [("no_overtaking", kind)] * fails


def test_celery_workers_that_prefetch_must_not_leave_a_slot_idle():
    assert "no_idle_capacity" in broken(*case([(_LONG, 0), (B, 9)], kind="celery", workers=2))


@pytest.mark.parametrize(
    ("starts", "limits", "rules"),
    [
        (paced(2), {"rate": 0.5}, set()),
        (paced(2), {"rate": 20}, {"no_idle_capacity", "rates_are_reached"}),
        ([(_LONG, 0), (B, 9, 1)], {"concurrency": 1}, set()),
        ([(_LONG, 0), (B, 9, 1)], {"concurrency": 2}, {"no_idle_capacity"}),
        ([(_LONG, 0), (B, 11, 1)], {"concurrency": 1}, {"no_idle_capacity"}),
    ],
)
def test_a_limit_lets_events_wait_only_while_it_is_reached(starts, limits, rules):
    assert broken(*case(starts, workers=2, limits=limits)) == rules


@pytest.mark.parametrize(("interval_s", "rules"), [(0.01, set()), (2, {"no_idle_capacity"})])
def test_a_call_that_takes_no_time_uses_a_limit_for_one_round_trip(interval_s, rules):
    starts = paced(interval_s, int(4 / interval_s))
    assert broken(*case(starts, workers=2, limits={"concurrency": 1})) == rules


@pytest.mark.parametrize(("interval_s", "is_broken"), [(1.2, False), (2.4, True)])
def test_a_rate_must_be_reached_beside_less_urgent_jobs(interval_s, is_broken):
    others = [(Job(f"s.{50 + n}", "s", 0.6, is_side=True), n * 0.6) for n in range(50)]
    history = case([*paced(interval_s), *others], limits={"rate": 1})
    rules = broken(*with_priorities(*history, is_side_low=True))
    assert ("rates_are_reached" in rules) == is_broken


def test_a_pause_of_one_topic_lets_no_event_of_another_wait():
    assert broken(*with_priorities(*case([(_URGENT, 3)], limits={"pause": 0}))) == {
        "no_idle_capacity"
    }


@pytest.mark.parametrize(
    ("seconds", "next_s", "is_broken"), [(1, 35, True), (40, 35, False), (40, 65, True)]
)
def test_a_webhook_backs_off_only_after_a_timeout_and_not_for_ever(seconds, next_s, is_broken):
    program, history = case([(Job("l.0", "l", seconds), 0), (B, next_s)], kind="webhook")
    history.calls[0].has_failed = True
    history.publishes[B].due_s = 31
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("flood", "is_broken"), [(7, False), (20, True)])
def test_keys_take_turns_after_a_split(flood, is_broken):
    history = case(
        [*FLOOD[:flood], (Job("new.60", "new", 0), flood * 0.2)], "fair", **split(-2, -1)
    )
    assert ("keys_take_turns" in broken(*history)) == is_broken


@pytest.mark.parametrize(("next_s", "is_broken"), [(9.5, False), (11, True)])
def test_an_ordered_group_waits_only_for_the_partitions_earlier_job(next_s, is_broken):
    history = case([(_LONG, 0), (B, next_s)], "ordered", workers=2)
    assert ("no_idle_capacity" in broken(*history)) == is_broken


@pytest.mark.parametrize("mode", ["keyed", "fair"])
def test_a_free_key_must_not_be_overtaken(mode):
    program, history = case([(A, 9), *_OVERTAKING], mode, workers=2)
    assert "no_overtaking" in broken(program, history)


@pytest.mark.parametrize(
    ("starts", "is_broken"),
    [([(A, 8)], False), ([(A, 11)], True), ([(A, 3), (B, 8)], True)],
)
def test_a_single_node_has_recovered_once_it_delivers(starts, is_broken):
    assert ("no_idle_capacity" in broken(*case(starts, outages=[[0, 0, 2]]))) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(8, False), (11, True)])
def test_a_job_that_a_pull_may_hold_waits_out_the_grace_period(start_s, is_broken):
    history = case([(A, 3), (B, start_s)], kind="pull", outages=[[0, 0, 2]])
    assert ("no_idle_capacity" in broken(*history)) == is_broken


@pytest.mark.parametrize(("left_s", "is_broken"), [(4.5, False), (1, True)])
def test_a_partition_of_an_ordered_group_may_wait_until_its_worker_has_left(left_s, is_broken):
    program, history = case([(A, 5)], "ordered", workers=2)
    history.lives[1].left_s = left_s
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(5, True), (20, False)])
def test_a_frozen_worker_excuses_only_the_events_that_it_may_have_held(start_s, is_broken):
    program, history = case([(A, start_s, 1)], workers=2)
    program.settings = {}
    history.lives[0].stalls.append((-1, 50))
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("late", "wait_s", "has_worked", "is_broken"),
    [
        ([A], 2, False, False),
        ([A], 5, False, True),
        ([A], 2, True, True),
        ([A, B], 2, False, True),
    ],
)
def test_a_worker_that_froze_before_its_first_event_keeps_one_for_an_ack_timeout(
    late, wait_s, has_worked, is_broken
):
    starts = [(job, 20 + wait_s + job.seconds * n, 1) for n, job in enumerate(late)]
    program, history = case([(FLOOD[0][0], 0, int(not has_worked)), *starts], workers=2)
    for job in late:
        history.publishes[job] = replace(history.publishes[job], called_s=20, acked_s=20, due_s=20)
    history.lives[0].stalls.append((10, 50))
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


def _killed_twice(jobs, starts, workers):
    """Return a case in which the last two workers die at 1 and 2 s, each while it runs `jobs`."""
    crashes = [(job, n, workers + n) for n in range(2) for job in jobs]
    program, history = case([*crashes, *starts], workers=workers + 2)
    for life in history.lives:
        life.plan = Consumer("async", {"concurrency": 2})
    for call in history.calls[: len(crashes)]:
        call.life.was_killed = call.has_failed = True
        call.life.left_s = call.end_s = call.start_s + 1
    history.publishes[B].due_s = 4
    return program, history


@pytest.mark.parametrize(("busy_since_s", "is_broken"), [(3, False), (0, True)])
def test_a_worker_does_not_idle_beside_a_job_that_is_older_than_an_isolation(
    busy_since_s, is_broken
):
    busy = Job("l.5", "l", 20 - busy_since_s), busy_since_s
    program, history = _killed_twice([A], [busy, (A, 20), (B, 20.2)], workers=1)
    history.publishes[busy[0]].due_s = busy_since_s
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("workers", "is_broken"), [(4, False), (2, True)])
def test_at_most_half_of_the_workers_run_a_job_alone(workers, is_broken):
    jobs = [Job(f"l.{5 + n}", "l", 6) for n in range(2)]
    program, history = _killed_twice(jobs, [(jobs[0], 4), (jobs[1], 4, 1), (B, 10)], workers)
    for life in history.lives[2:workers]:
        life.plan = Consumer("async", {"concurrency": 1})
        history.calls.append(Call(jobs[0], life, 4.5, 10))
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("waiting", "is_broken"), [(1, False), (2, True)])
def test_one_worker_may_wait_for_an_isolated_job_that_moves_to_an_empty_one(waiting, is_broken):
    short = [(Job(f"s.{5 + n}", "s", 6), 4) for n in range(2)]
    long = [(Job(f"l.{7 + n}", "l", 30), 3.5, 1 + n) for n in range(waiting)]
    program, history = _killed_twice([A], [*long, *short, (A, 10), (B, 10.2)], 1 + waiting)
    for job, start_s, *_ in [*short, *long]:
        history.publishes[job].due_s = start_s
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("flood", "is_broken"), [(9, False), (13, True)])
def test_each_key_ahead_of_a_new_one_excuses_one_turn_of_a_flood(flood, is_broken):
    ahead = [(Job(f"k{n}.{50 + n}", f"k{n}", 0), 0.6 + n * 0.2) for n in range(3)]
    new = Job("new.60", "new", 0), flood * 0.2
    program, history = case([*FLOOD[:flood], *ahead, new], "fair")
    program.partitions = 2
    assert ("keys_take_turns" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(1, False), (2.5, True), (9, True)])
def test_only_a_start_before_a_reset_lets_a_cancel_succeed(start_s, is_broken):
    fields = {
        "spans": [Span("reset", (0,), 2, 2.1)],
        "changes": [Change("cancel", A, 3, 3.1, "cancelled")],
    }
    assert ("cancels_hold" in broken(*case([(A, start_s)], **fields))) == is_broken


_NEXT = Job("long.1", "long", 0.2)


@pytest.mark.parametrize(
    ("history", "rules"),
    [
        (stopped([(_LONG, 0), (_NEXT, 3.2)], "keyed"), set()),
        (stopped([(_LONG, 0), (_NEXT, 1.2)], "keyed"), {"key_order"}),
        (stopped([(_LONG, 0), (_NEXT, 9)], "keyed"), {"no_idle_capacity"}),
        (stopped(has_committed=True), {"stops_hold"}),
        (
            stopped(fields=reading("dead letters", [("g", _LONG.name)])),
            {"stops_hold", "attempts_are_fair"},
        ),
    ],
)
def test_a_stopped_job_holds_its_key_until_it_ends_and_leaves_nothing(history, rules):
    assert broken(*history) == rules


@pytest.mark.parametrize(("next_s", "is_broken"), [(20, True), (26.5, False)])
def test_a_leaving_worker_holds_its_key_for_its_grace_period(next_s, is_broken):
    program, history = case(
        [(replace(_LONG, seconds=27), 0), (_NEXT, next_s, 1)], "keyed", workers=2
    )
    history.lives[0].left_s = 1
    assert ("key_order" in broken(program, history)) == is_broken


def test_retrying_dead_letters_excuses_no_repeat_without_a_reset():
    job = Job("a.0", "a", 0.2, "reject")
    spans = [Span("retry_letters", (), 1, 2)]
    assert "no_needless_repeat" in broken(*case([(job, 3), (job, 4)], spans=spans))


@pytest.mark.parametrize(
    ("frozen", "is_broken"), [((5, 11), False), ((5, 8), True), ((8, 14), True)]
)
def test_a_repeat_is_excused_if_a_node_is_frozen_for_its_whole_grace_period(frozen, is_broken):
    fields = {"outages": [(0, 1.1, 5), (0, *frozen)], "spans": [Span("freeze", (0,), *frozen)]}
    assert ("no_needless_repeat" in broken(*case([(A, 1), (A, 15)], **fields))) == is_broken


@pytest.mark.parametrize(("next_s", "is_broken"), [(11, False), (20, True)])
def test_a_job_that_was_killed_twice_runs_alone_only_for_a_while(next_s, is_broken):
    long = Job("l.0", "l", 50)
    program, history = case([(long, 0, 1), (long, 1, 2), (long, 3), (B, next_s)], workers=3)
    history.lives[0].plan = Consumer("async", {"concurrency": 2})
    for call in history.calls[:2]:
        call.life.was_killed = call.has_failed = True
        call.life.left_s = call.end_s = call.start_s + 1
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("evicted_s", "is_broken"), [(1.2, False), (0.5, True)])
def test_only_an_eviction_during_a_job_counts_as_its_crash(evicted_s, is_broken):
    long = Job("l.0", "l", 50)
    program, history = case([(long, 1, 1), (long, 3), (B, 9)], workers=2)
    history.lives[0].plan = Consumer("async", {"concurrency": 2})
    history.publishes[long].due_s = 1
    history.publishes[B].due_s = 3
    call = history.calls[0]
    call.life.was_killed = call.has_failed = True
    call.life.left_s = call.end_s = 2
    call.life.evicted_s.append(evicted_s)
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("busy_s", "crashes", "leaving", "is_broken"),
    [(50, 2, 1, False), (1, 2, 1, True), (50, 1, 1, True), (50, 2, 2, True)],
)
def test_one_busy_worker_may_leave_while_it_waits_to_run_an_isolated_job(
    busy_s, crashes, leaving, is_broken
):
    killed = Job("k.0", "k", 5)
    starts = [(killed, n, 1 + n) for n in range(crashes)]
    starts += [(Job(f"l.{2 + n}", "l", busy_s), 2.6, 3 + n) for n in range(leaving)]
    program, history = case([*starts, (B, 20), (killed, 20.2)], workers=3 + leaving)
    history.lives[0].joined_s = 20
    for life in history.lives[3:]:
        life.plan = Consumer("async", {"concurrency": 2})
        life.joined_s = 2.6
        life.left_s = 20
    history.publishes[B].called_s = history.publishes[B].acked_s = history.publishes[B].due_s = 3
    for end_s, life in enumerate(history.lives[1:3], 1):
        life.was_killed = True
        life.left_s = end_s
    for call in history.calls[:crashes]:
        call.has_failed = True
        call.end_s = call.life.left_s
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("attempt", "kill_s", "is_broken"), [(2, 1, False), (1, 1, True), (2, 19, True)]
)
def test_a_cancel_may_miss_an_event_that_a_crashed_worker_held(attempt, kill_s, is_broken):
    cancel = Change("cancel", A, 10, 10.1, "already_fired")
    program, history = case([(A, 20)], workers=2, changes=[cancel])
    history.calls[0].attempt = attempt
    history.lives[1].was_killed = True
    history.lives[1].left_s = kill_s
    assert ("cancels_hold" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("outage", "stall", "is_broken"),
    [
        ((2, 3), (1, 15), False),
        ((2, 3), (1, 9), True),
        ((2, 3), (8, 15), True),
        ((9, 9.5), (1, 15), True),
        ((-2, -1), (1, 15), True),
    ],
)
def test_a_new_leader_forgets_only_a_start_that_a_frozen_worker_could_not_report(
    outage, stall, is_broken
):
    cancel = Change("cancel", _LONG, 10, 10.1, "cancelled")
    program, history = case([(_LONG, 0)], changes=[cancel], outages=[(0, *outage)])
    history.lives[0].stalls.append(stall)
    assert ("cancels_hold" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("attempt", "joined_s", "is_broken"), [(2, 9, False), (1, 9, True), (2, 0, True)]
)
def test_an_only_worker_may_crash_with_an_earlier_job_in_its_buffer(attempt, joined_s, is_broken):
    program, history = case([(FLOOD[0][0], 9), *_OVERTAKING], workers=2)
    history.calls[0].attempt = attempt
    history.lives[0].joined_s = joined_s
    history.lives[1].was_killed = True
    history.lives[1].left_s = 8.5
    assert ("no_overtaking" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("doubled", "is_broken"), [([A], False), ([A, B], True)])
def test_a_celery_worker_that_stops_stores_one_task_again_for_each_slot(doubled, is_broken):
    starts = [(job, 10 + n) for n, job in enumerate(doubled * 2)]
    reset = [Span("reset", (0,), 5, 5.1)]
    program, history = case(starts, kind="celery", workers=2, spans=reset)
    history.lives[1].left_s = 1
    assert ("no_needless_repeat" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("lost", "is_broken"), [([A], False), ([A, B], True)])
def test_a_lag_may_lack_one_task_for_each_slot_of_a_killed_celery_worker(lost, is_broken):
    program, history = case([], kind="celery", unstarted=lost, **reading("lags", {"g": 0}))
    history.lives[0].was_killed = True
    assert ("lags_are_exact" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("steps", "lag", "is_broken"),
    [("retry_letters reset", 2, False), ("retry_letters reset", 3, True), ("reset", 2, True)],
)
def test_a_lag_counts_a_retried_dead_letter_twice_after_a_reset(steps, lag, is_broken):
    spans = [Span(step, (0,), 1, 2) for step in steps.split()]
    job = Job("a.0", "a", 0.2, "reject")
    program, history = case([(job, 0)], spans=spans, **reading("lags", {"g": lag}))
    assert ("lags_are_exact" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("upcoming", "is_broken"), [(1, False), (2, True)])
def test_a_rescheduled_event_is_upcoming_once(upcoming, is_broken):
    changes = [Change("reschedule", TIMER, 1, 1.1, "rescheduled")]
    counts = reading("statistics", (1, upcoming))
    program, history = case([], unstarted=[TIMER], changes=changes, **counts)
    assert ("counts_are_exact" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("took_s", "is_broken"), [(3, False), (7, True)])
def test_a_thawed_producer_may_wait_briefly(took_s, is_broken):
    program, history = case([])
    history.readings.append(Reading("publish", 1, 1 + took_s, ("thawed", [A], "")))
    assert ("publishes_are_served" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("reset_s", "is_broken"), [(0, True), (2, False)])
def test_only_a_later_reset_undoes_a_stop(reset_s, is_broken):
    reset = {"spans": [Span("reset", (0,), reset_s, reset_s + 0.1)]}
    program, history = stopped([(_LONG, 5)], fields=reset, told_s=inf, end_s=14)
    assert ("stopped_handlers_are_told" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("cancel_s", "is_broken"), [(1.01, False), (1.2, True)])
def test_a_cancel_may_miss_a_buffered_event_only_as_a_split_ends(cancel_s, is_broken):
    cancel = Change("cancel", A, cancel_s, cancel_s, "already_fired")
    assert ("cancels_hold" in broken(*case([(A, 2)], changes=[cancel], **split(0, 1)))) == is_broken


@pytest.mark.parametrize(("reset_s", "is_broken"), [(0.4, False), (5, True)])
def test_only_a_reset_between_two_starts_lets_a_rate_begin_again(reset_s, is_broken):
    reset = [Span("reset", (0,), reset_s, reset_s + 0.1)]
    history = case([(A, 0), (B, 0.8)], "fair", limits={"key_rate": 1}, spans=reset)
    assert ("key_rate" in broken(*history)) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(1.11, False), (1.3, True)])
def test_a_worker_starts_nothing_from_its_buffer_after_a_reset(start_s, is_broken):
    history = case([(A, start_s), (A, 2)], spans=[Span("reset", (0,), 1, 1.1)])
    assert ("no_needless_repeat" in broken(*history)) == is_broken


@pytest.mark.parametrize(("next_s", "is_broken"), [(3.099, False), (3, True)])
def test_a_stopped_webhook_holds_its_key_until_its_call_is_closed(next_s, is_broken):
    history = stopped([(_LONG, 0), (_NEXT, next_s)], "keyed", "webhook")
    assert ("key_order" in broken(*history)) == is_broken


def test_every_rule_has_a_bad_history():
    rules = (*starts.RULES, *repeats.RULES, *waiting.RULES, *topic.RULES, *topic.TIMED_RULES)
    assert {rule.__name__ for rule in rules} == {*BAD, "outages_raise_alerts"}


@pytest.mark.long
@needs_promtool
@pytest.mark.parametrize(
    ("page", "rules"),
    [
        (None, set()),
        ('chronosdb_problem{kind="disk_stalled"} 1.0', set()),
        ('chronosdb_problem{kind="disk_stalled"} 0.0', {"outages_raise_alerts"}),
    ],
)
def test_an_outage_needs_a_shipped_alert(page, rules):
    assert broken(*case([], **reading("metrics in an outage", [page]))) == rules


@pytest.mark.parametrize(
    ("start_s", "steps", "is_broken"),
    [
        (4, split(0, 4, draining=0), False),
        (30, split(0, 30, draining=0), True),
        (4, split(0, 4, copying=0, draining=3.9), True),
        (4, split(4, 4.06), True),
        (2, split(0, 0.06), True),
    ],
)
def test_a_split_holds_events_only_in_its_last_phases_and_briefly(start_s, steps, is_broken):
    assert ("no_idle_capacity" in broken(*case([(A, start_s)], **steps))) == is_broken


@pytest.mark.parametrize(
    ("killed_s", "start_s", "is_broken"), [(0.9, 7, False), (0.9, 12, True), (-10.2, 7, True)]
)
def test_a_split_waits_for_a_worker_that_has_just_died(killed_s, start_s, is_broken):
    program, history = case([(A, start_s, 1)], workers=2, **split(1, 1.1))
    history.lives[0].was_killed = True
    history.lives[0].left_s = killed_s
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("outage_s", "is_broken"), [(0.3, False), (0.6, True)])
def test_only_a_recent_ack_is_lost_with_its_node_and_its_worker(outage_s, is_broken):
    program, history = case([(A, 0), (A, 9, 1)], workers=2, outages=[[0, outage_s, 8]])
    history.lives[0].was_killed = True
    history.lives[0].left_s = 5
    assert ("no_needless_repeat" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("kept", "thaw_s", "rules"),
    [(1, 50, set()), (20, 50, {"no_idle_capacity"}), (1, 700, {"no_idle_capacity"})],
)
def test_a_frozen_worker_keeps_few_events_and_not_for_ever(kept, thaw_s, rules):
    waiting = [(job, thaw_s + at_s) for job, at_s in FLOOD[:kept]]
    program, history = case([(replace(A, seconds=0), 0), *waiting], workers=2)
    history.lives[0].stalls.append((0.01, thaw_s))
    history.end_s = thaw_s + 10
    assert broken(program, history) - {"no_overtaking"} == rules


@pytest.mark.parametrize(
    ("kept", "start_s", "is_logged", "is_broken"),
    [(1, 10, True, False), (1, 10, False, True), (1, 12, True, True), (20, 10, True, True)],
)
def test_a_killed_worker_keeps_only_the_few_events_that_it_has_announced(
    kept, start_s, is_logged, is_broken
):
    waiting = [(job, start_s + at_s / 100, 1) for job, at_s in FLOOD[:kept]]
    program, history = case([(replace(A, seconds=0), 0), *waiting], workers=2)
    vars(history.lives[0]).update(left_s=0.01, was_killed=True)
    history.reasons += [Reason(10.01, "worker_lost")] * is_logged
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("thaw_s", "is_broken"), [(50, True), (70, False)])
def test_a_frozen_worker_keeps_its_running_job_until_the_idle_timeout(thaw_s, is_broken):
    program, history = case([(A, 0), (A, thaw_s - 5, 1)], workers=2)
    history.lives[0].stalls.append((0.1, thaw_s))
    assert ("no_needless_repeat" in broken(program, history)) == is_broken


def test_an_event_that_was_published_to_a_frozen_worker_must_move():
    program, history = case([(A, 50)], workers=2)
    history.lives[0].stalls.append((-1, 50))
    assert broken(program, history) == {"no_idle_capacity"}


def test_a_restore_excuses_only_the_loss_of_what_came_after_its_backup():
    _, before = case([], unstarted=[A], restores=[[1, 5, 6]])
    program, after = case([], unstarted=[A], restores=[[-1, 5, 6]])
    assert "every_job_is_done" in broken(program, before)
    assert "every_job_is_done" not in broken(program, after)


def test_an_outcome_that_is_worse_than_on_redis_is_a_finding():
    program, ours = case([(A, 0), (A, 1)], kind="celery")
    _, theirs = case([(A, 0)], kind="celery")
    assert [one.tags for one in twin.compare(program, ours, theirs)] == [
        {"tasks that started twice"}
    ]
    assert twin.compare(program, theirs, ours) == []


@pytest.mark.parametrize(("on_redis_s", "is_worse"), [(20, False), (1, True)])
def test_a_wait_is_compared_even_if_it_has_met_a_fault_on_redis(on_redis_s, is_worse):
    program, ours = case([(A, 20)], kind="celery")
    _, theirs = case([(A, on_redis_s)], kind="celery", spans=[Span("deploy", (0,), -2, -1)])
    found = [one.tags for one in twin.compare(program, ours, theirs)]
    assert found == [{"seconds of the longest wait"}] * is_worse


def test_the_times_in_a_log_are_corrected_for_a_wrong_clock(tmp_path):
    log = tmp_path / "m1.log"
    for error_s, stamp in [(-5, "12:00:01"), (0, "12:00:07")]:
        note_clock_error(log, error_s)
        with log.open("a") as file:
            file.write(f"2027-01-01 {stamp},000 jobs will run again: reason=nacked\n")
    start_ms = 1000 * datetime.fromisoformat("2027-01-01 12:00").timestamp()
    assert [one.at_s for one in in_files(tmp_path, start_ms)] == [6, 7]


def test_only_steps_that_have_overlapped_are_a_pair():
    spans = [Span("backup", (), 1, 3), Span("erase", (), 2, 4), Span("audit", (), 5, 6)]
    seen = pairs.pairs_in(*case([], spans=spans))
    assert ("erase", "backup") not in pairs.missing(seen)
    assert ("audit", "backup") in pairs.missing(seen)


@pytest.mark.long
def test_the_generator_uses_every_step_and_every_kind_of_consumer():
    programs = [generate(kind, seed) for kind in KINDS for seed in range(30)]
    assert {step[0] for one in programs for step in one.steps} == {*ALL_STEPS, "wait", "reach"}
    assert {plan.kind for one in programs for _, plan in one.places} == {
        *pairs.CONSUMERS,
        "blocking",
        "loop",
        "prefetch",
        "task",
        "def task",
    }


def test_every_group_mode_and_integration_has_a_step_or_an_exemption():
    public = {f"mode.{mode}" for mode in (*MODES, "kafka")}
    public |= {f"contrib.{one.name}" for one in iter_modules(contrib.__path__) if one.ispkg}
    public = {name for name in public if not name.rpartition(".")[2].startswith("_")}
    assert public == coverage.EXERCISED.keys() ^ coverage.EXEMPT.keys()
    assert set(coverage.EXERCISED.values()) <= set(pairs.FEATURES)


@pytest.mark.parametrize("has_failed", [False, True])
def test_only_a_late_ack_ends_the_lease_of_a_second_call(has_failed):
    calls = [(A, 0), (A, 5, 1), (B, 5.1, 1)]
    program, history = case(calls, "fair", workers=2, limits={"key_concurrency": 1})
    history.lives[0].stalls.append((0.1, 5))
    history.lives[0].evicted_s.append(1)
    history.calls[0].has_failed = has_failed
    assert ("key_concurrency" in broken(program, history)) == has_failed


@pytest.mark.parametrize(("ahead_s", "is_broken"), [(8.9, False), (0.1, True)])
def test_a_job_is_overtaken_only_once_it_is_the_first_in_line(ahead_s, is_broken):
    early, (ahead, _), (waiting, _), *others = [(job, 0) for job, _ in FLOOD]
    passing = [(job, 8.9 if n else 0.1, 1) for n, (job, _) in enumerate(others[:9])]
    calls = sorted([early, (ahead, ahead_s), (waiting, 9), *passing], key=lambda one: one[1])
    passed = [one.text for one in judge(*case(calls, workers=2)) if one.rule == "no_overtaking"]
    assert any(waiting.name in text for text in passed) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(3, False), (5, True)])
def test_a_split_takes_a_groups_concurrency_only_briefly(start_s, is_broken):
    fields = split(0.3, 1.2, draining=0.5, opening=1)
    program, history = case([(A, 0), (B, start_s)], limits={"concurrency": 2}, **fields)
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("at_s", "line", "is_broken"),
    [
        (1, "reason=worker_lost topic=t group=g count=1 ids='long.0'", False),
        (1, "reason=worker_lost topic=t group=g count=2 ids='x' and 1 more", False),
        (1, "reason=worker_lost topic=t group=g count=1 ids='x'", True),
        (1, "reason=worker_lost topic=t group=other count=1 ids='long.0'", True),
        (9, "reason=worker_lost topic=t group=g count=1 ids='long.0'", True),
        (1, "reason=evicted topic=t group=g count=1 ids='long.0'", True),
        (1, "reason=nacked topic=t group=g count=1 ids='long.0'", True),
        (1, "reason=unreported topic=t group=g members=00", True),
    ],
)
def test_the_repeat_of_a_killed_workers_job_needs_its_own_reason(at_s, line, is_broken):
    reasons = [parse(at_s, f"jobs will run again: {line}")]
    program, history = case([(_LONG, 0), (_LONG, 1, 1)], workers=2, reasons=reasons)
    vars(history.lives[0]).update(left_s=0.5, was_killed=True)
    vars(history.calls[0]).update(end_s=0.5, has_failed=True)
    assert ("repeats_have_reasons" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("named", "acked_s", "is_broken"), [("x", inf, False), ("x", 0, True), (A.name, inf, True)]
)
def test_only_a_django_task_of_a_failed_batch_has_an_unknown_id(named, acked_s, is_broken):
    line = parse(1, f"jobs will run again: reason=nacked topic=t group=g count=1 ids='{named}'")
    program, history = case([(_FAILS, 0), (_FAILS, 1), (A, 2)], reasons=[line])
    history.calls[0].has_failed = True
    vars(history.publishes[_FAILS]).update(via="django", acked_s=acked_s)
    assert ("repeats_have_reasons" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("failures", "is_broken"), [(20, False), (19, True)])
def test_the_failures_of_celerys_copy_can_make_a_dead_letter(failures, is_broken):
    starts = [(A, at_s) for at_s in range(1 + failures)]
    revoke = Change("revoke", A, 0)
    program, history = case(starts, changes=[revoke], **reading("dead letters", [("g", A.name)]))
    for call in history.calls[1:]:
        call.has_failed = True
    assert ("attempts_are_fair" in broken(replace(program, queue="celery"), history)) == is_broken


@pytest.mark.parametrize(
    ("name", "was_killed", "is_broken"),
    [("interrupted", False, True), ("interrupted", True, True), ("worker_lost", True, False)],
)
def test_only_a_lost_workers_buffer_may_be_reported(name, was_killed, is_broken):
    program, history = case([(A, 2, 1)], kind="celery", workers=2, reasons=[_reported(name)])
    vars(history.lives[0]).update(left_s=0.5, was_killed=was_killed)
    assert ("reported_repeats_are_real" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("published_s", "is_broken"), [(0.51, False), (0.6, True)])
def test_a_job_may_reach_a_killed_worker_only_before_the_node_can_know(published_s, is_broken):
    reasons = [_reported("worker_lost")]
    program, history = case([(A, 2, 1)], kind="celery", workers=2, reasons=reasons)
    vars(history.lives[0]).update(left_s=0.5, was_killed=True)
    history.publishes[A].called_s = published_s
    assert ("reported_repeats_are_real" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("kind", "published_s", "is_broken"),
    [("celery", 8, False), ("celery", 30, True), ("async", 8, True)],
)
def test_only_celery_may_store_a_job_again_after_a_restore(kind, published_s, is_broken):
    twice = reading("replay", [A.name, A.name])
    program, history = case([(A, published_s)], kind=kind, restores=[[1, 5, 6]], **twice)
    vars(history.publishes[A]).update(called_s=published_s, acked_s=published_s)
    assert ("replays_are_exact" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    ("workers", "due_s", "is_known"), [(2, 0, True), (3, 0, False), (2, 7, False)]
)
def test_overtaking_is_known_only_from_the_buffer_of_a_sole_successor(workers, due_s, is_known):
    program, history = case([(FLOOD[0][0], 9, 1), *_OVERTAKING], workers=workers)
    history.publishes[FLOOD[-1][0]].due_s = due_s
    vars(history.lives[0]).update(left_s=0.1, was_killed=True)
    [finding] = [one for one in judge(program, history) if one.rule == "no_overtaking"]
    assert bool(known_as(finding)) == is_known


@pytest.mark.parametrize(
    ("start_s", "every_s", "is_known"), [(3.1, 0.5, True), (3.1, 1.2, False), (9, 0.5, False)]
)
def test_overtaking_is_known_only_while_an_event_moves_briefly_between_buffers(
    start_s, every_s, is_known
):
    job = FLOOD[0][0]
    program, history = case([(job, start_s), *_OVERTAKING], workers=2)
    history.lives[0].received_s[job.name] = [every_s * number for number in range(20)]
    [finding] = [one for one in judge(program, history) if one.rule == "no_overtaking"]
    assert bool(known_as(finding)) == is_known


def test_a_story_must_have_the_result_of_a_commit():
    program, history = case([(A, 0)], **_story(A, "succeeded"))
    history.calls[0].has_committed = True
    assert "outcomes_are_true" in broken(program, history)


def test_a_history_must_have_a_finished_jobs_attempt():
    program, history = case([(A, 0)], **_story(A, "succeeded"))
    assert "outcomes_are_true" not in broken(program, history)
    assert "outcomes_are_true" in broken(replace(program, has_history=True), history)


@pytest.mark.parametrize(("killed_s", "is_broken"), [(299, True), (301, False)])
def test_a_killed_worker_has_nacked_only_a_job_that_was_past_its_timeout(killed_s, is_broken):
    line = "jobs will run again: reason=nacked topic=t group=g count=1 ids='long.0'"
    program, history = case([(_LONG, 0), (_LONG, 302, 1)], workers=2, reasons=[parse(302, line)])
    vars(history.lives[0]).update(left_s=killed_s, was_killed=True)
    vars(history.calls[0]).update(end_s=killed_s, has_failed=True)
    assert ("repeats_have_reasons" in broken(program, history)) == is_broken


@pytest.mark.parametrize(
    "name", ["worker_lost", "interrupted", "timed_out", "unreported", "silent"]
)
def test_an_outage_justifies_no_reason_for_a_live_workers_job(name):
    reasons = [parse(5, f"jobs will run again: reason={name} topic=t group=g count=1 ids='long.0'")]
    history = case([(_LONG, 0), (_LONG, 5, 1)], workers=2, reasons=reasons, outages=[[0, 1, 2]])
    assert "repeats_have_reasons" in broken(*history)


@pytest.mark.parametrize(
    ("is_real", "step", "at_s", "is_broken"),
    [
        (True, "kill", 2, False),
        (True, "kill", 4, True),
        (True, "restart", 2, True),
        (False, "kill", 2, True),
    ],
)
def test_only_a_real_kill_loses_the_line_of_a_recent_nack(is_real, step, at_s, is_broken):
    program, history = case([(A, 1), (A, 6)], spans=[Span(step, (0,), at_s, 5)])
    history.calls[0].has_failed = True
    rules = broken(replace(program, is_real=is_real), history)
    assert ("repeats_have_reasons" in rules) == is_broken


def test_an_outage_does_not_interrupt_a_living_workers_job():
    reasons = [
        parse(12, "jobs will run again: reason=interrupted topic=t group=g count=1 ids='a.0'")
    ]
    program, history = case([(A, 1), (A, 12)], reasons=reasons, outages=[[0, 0, 12]])
    history.calls[0].has_failed = True
    assert "repeats_have_reasons" in broken(program, history)


@pytest.mark.parametrize(
    ("machines", "rate", "start_s", "is_broken"),
    [(3, 20, 3, False), (3, 20, 5, True), (3, inf, 3, True), (1, 20, 3, True)],
)
def test_a_split_briefly_takes_a_rate_that_nodes_share(machines, rate, start_s, is_broken):
    fields = split(0.3, 1.2, draining=0.5, opening=1)
    program, history = case([(A, 0), (B, start_s)], limits={"rate": rate}, **fields)
    program = replace(program, machines=(1,) * machines)
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("error", "rules"), [("", set()), ("Timeout", {"publishes_are_served"})])
def test_a_narrow_link_excuses_delays_but_no_failure(error, rules):
    publish = Reading("publish", 1, 20, ("native", [A], error))
    assert broken(*case([(A, 9)], spans=[Span("narrow", (), 0, 30)], readings=[publish])) == rules


def test_a_slow_node_excuses_no_repeat():
    assert "no_needless_repeat" in broken(
        *case([(A, 0), (A, 9)], spans=[Span("slow_down", (), 0, 30)])
    )


@pytest.mark.parametrize(("frozen_s", "is_broken"), [(0.5, False), (1.5, True)])
def test_only_a_worker_that_was_frozen_in_an_outage_reconnects_late(frozen_s, is_broken):
    program, history = case([(_LONG, 1.1), (B, 7.9, 1)], workers=2, outages=[[0, 0, 1]])
    history.lives[1].stalls = [(frozen_s, 6)]
    vars(history.publishes[B]).update(called_s=4, acked_s=4)
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


def waits_on_a_cluster(start_s, leaders, outages=(), *, relays=(), before=(), left_s=inf, **fields):
    """Tell whether it is a finding that a job, due at 1 s, starts at `start_s` beside a free worker.

    `leaders` has the beginning and the machine of each term of the job's partition. Machine 2 leads
    the other partition. `before` has further starts, of jobs that are published at 4 s.
    """
    program, history = case([*before, (B, start_s)], outages=list(outages), **fields)
    for job, publish in history.publishes.items():
        publish.called_s = publish.acked_s = 1 if job is B else 4
    terms = [Term(at_s, "" if n is None else f"m{n}", n, 1) for at_s, n in leaders]
    history.terms = {("t", _OWN): terms, ("t", 1 - _OWN): [Term(0, "m2", 2, 1)]}
    history.lives[-1].left_s = left_s
    history.lives[0].relays = [[number, 0, inf] for number in relays]
    program = replace(program, machines=(1, 1, 1), partitions=2, settings={})
    return "no_idle_capacity" in broken(program, history)


_STAYS = [(0, 0)]
_FAILS_OVER = [(0, 0), (4, 1)]


@pytest.mark.parametrize(
    ("leaders", "outages", "excused_s"),
    [
        pytest.param(_STAYS, [(1, 1, 9)], 1, id="a follower is out"),
        pytest.param(_STAYS, [(2, 1, 9)], 1, id="another partition's leader is out"),
        pytest.param(_STAYS, [(0, 1, 3)], 5, id="the leader returns"),
        pytest.param(_STAYS, [(0, 1, 1.5)], 2, id="the leader returns at once"),
        pytest.param(_FAILS_OVER, [(0, 1, 30)], 6, id="the leader is replaced"),
        pytest.param([(0, 0), (1.02, 1)], [(0, 1, 30)], 2.3, id="the former lease must end"),
        pytest.param([(0, 0), (2, None), (5, 1)], [(0, 1, 30)], 7, id="nobody leads for a while"),
        pytest.param(_STAYS, [(0, 1, 60)], 16, id="no failover comes"),
        pytest.param(_STAYS, [(1, 1, 4), (2, 1, 30)], 7, id="a majority returns"),
    ],
)
def test_an_outage_excuses_only_the_partitions_that_it_stops(leaders, outages, excused_s):
    assert not waits_on_a_cluster(excused_s + 0.9, leaders, outages)
    assert waits_on_a_cluster(excused_s + 1.1, leaders, outages)


@pytest.mark.parametrize(("kind", "is_broken"), [("pull", False), ("async", True)])
def test_only_a_pull_worker_is_busy_until_a_new_leader_takes_its_ack(kind, is_broken):
    other = next(key for key in "bcde" if partition_for(key.encode(), b"", 2) != _OWN)
    waiting = Job(f"{other}.1", other, 0.1)
    program, history = case([(A, 1), (waiting, 2.3)], kind=kind, outages=[(0, 1, 30)])
    terms = [Term(0, "m0", 0, 1), Term(1.02, "m1", 1, 2)]
    history.terms = {("t", _OWN): terms, ("t", 1 - _OWN): [Term(0, "m2", 2, 1)]}
    history.publishes[waiting].due_s = 1
    program = replace(program, machines=(1, 1, 1), partitions=2, settings={})
    assert ("no_idle_capacity" in broken(program, history)) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(2.9, False), (3.1, True)])
def test_a_transfer_excuses_only_its_moment(start_s, is_broken):
    spans = [Span("transfer", (0,), 1, 2)]
    assert waits_on_a_cluster(start_s, [(0, 0), (2, 1)], spans=spans) == is_broken


@pytest.mark.parametrize(("error_s", "is_broken"), [(-60, False), (60, True)])
def test_a_clock_that_is_ahead_excuses_no_wait_until_it_is_noticed(error_s, is_broken):
    spans = [Span("wrong_clock", (0, error_s), 1.5, 9)]
    assert waits_on_a_cluster(2.4, _STAYS, [(0, 1.5, 9)], spans=spans) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(4.4, False), (4.6, True)])
def test_a_transfer_briefly_takes_a_groups_limit(start_s, is_broken):
    fields = {"spans": [Span("transfer", (0,), 1, 2)], "limits": {"concurrency": 5}}
    assert waits_on_a_cluster(start_s, [(0, 0), (2, 1)], **fields) == is_broken


@pytest.mark.parametrize(("key", "is_broken"), [("a", True), ("d", False)])
def test_a_failover_is_over_once_its_partition_delivers(key, is_broken):
    assert (partition_for(key.encode(), b"", 2) == partition_for(b"a", b"", 2)) == is_broken
    before = [(Job(f"{key}.7", key, 0), 4.1)]
    assert waits_on_a_cluster(6, _FAILS_OVER, [(0, 1, 30)], before=before) == is_broken


@pytest.mark.parametrize(
    ("step", "start_s", "is_broken"),
    [("kill", 11.9, False), ("kill", 12.1, True), ("restart", 7.1, True)],
)
def test_only_a_crash_withholds_what_a_pull_may_hold(step, start_s, is_broken):
    fields = {"kind": "pull", "spans": [Span(step, (0,), 1, 30)]}
    assert waits_on_a_cluster(start_s, _FAILS_OVER, [(0, 1, 30)], **fields) == is_broken


@pytest.mark.parametrize(("others", "is_broken"), [([(1, 0.5, 30)], False), ([], True)])
def test_a_stop_without_a_majority_withholds_what_a_pull_may_hold(others, is_broken):
    fields = {"kind": "pull", "spans": [Span("restart", (0,), 1, 3)]}
    assert waits_on_a_cluster(9, _STAYS, [(0, 1, 3), *others], **fields) == is_broken


@pytest.mark.parametrize(("start_s", "is_broken"), [(4, True), (7.9, False), (8.1, True)])
def test_a_worker_that_has_gone_excuses_only_the_jobs_that_wait_out_the_grace(start_s, is_broken):
    fields = {"spans": [Span("transfer", (0,), 1, 2)], "workers": 2, "left_s": 1.9}
    assert waits_on_a_cluster(start_s, [(0, 0), (2, 1)], **fields) == is_broken


@pytest.mark.parametrize(
    ("left_s", "again_s", "start_s", "is_broken"),
    [
        pytest.param(1, 6.9, 12.8, False, id="during the grace"),
        pytest.param(1, 6.9, 13, True, id="for one more grace only"),
        pytest.param(1, 7.1, 12.8, True, id="after the grace"),
        pytest.param(inf, 6.9, 12.8, True, id="nobody is missing"),
    ],
)
def test_a_transfer_starts_a_running_grace_again(left_s, again_s, start_s, is_broken):
    spans = [Span("transfer", (0,), 1, 2), Span("transfer", (0,), again_s - 0.1, again_s)]
    leaders = [(0, 0), (2, 1), (again_s, 0)]
    assert waits_on_a_cluster(start_s, leaders, spans=spans, workers=2, left_s=left_s) == is_broken


@pytest.mark.parametrize(
    ("relays", "start_s", "is_broken"),
    [([1], 5.9, False), ([1, 2], 5.9, False), ([1], 6.1, True), ([2], 2.1, True)],
)
def test_an_outage_excuses_the_consumers_that_its_machine_relays(relays, start_s, is_broken):
    assert waits_on_a_cluster(start_s, _STAYS, [(1, 1, 3)], relays=relays) == is_broken


@pytest.mark.parametrize(
    ("down_s", "start_s", "is_broken"), [(1, 4.4, False), (1, 4.6, True), (1.7, 4.4, True)]
)
def test_an_outage_prolongs_only_a_transfer_that_it_meets(down_s, start_s, is_broken):
    spans = [Span("transfer", (0,), 0.9, 1)]
    assert waits_on_a_cluster(start_s, _STAYS, [(1, down_s, 9)], spans=spans) == is_broken


@pytest.mark.parametrize(("kind", "is_broken"), [("webhook", False), ("pull", True)])
def test_only_a_webhook_needs_the_leader_of_the_first_partition(kind, is_broken):
    assert partition_for(b"a", b"", 2) == 1
    assert waits_on_a_cluster(4, _STAYS, [(2, 1, 3)], kind=kind) == is_broken


@pytest.mark.parametrize(("joined_s", "is_broken"), [(1.5, False), (0, True)])
def test_only_a_sole_member_that_is_frozen_keeps_a_buffer_of_urgent_jobs(joined_s, is_broken):
    urgent = [(Job(f"side.{90 + n}", "side", 0, is_side=True), 20) for n in range(3)]
    others = [(job, 2 + at_s, 1) for job, at_s in FLOOD]
    program, history = with_priorities(*case([*others, *urgent], workers=2))
    for job, _ in urgent:
        history.publishes[job].called_s = history.publishes[job].acked_s = 1
    history.lives[0].stalls = [(0.5, 20)]
    history.lives[1].joined_s = joined_s
    program = replace(program, machines=(1, 1, 1))
    assert ("urgent_events_go_first" in broken(program, history)) == is_broken


def test_an_outage_does_not_excuse_the_repeat_of_a_rejected_job():
    job = Job("a.0", "a", 0.2, "reject")
    assert "repeats_have_reasons" in broken(*case([(job, 0), (job, 5)], outages=[[0, 0.3, 4]]))


@pytest.mark.parametrize(
    ("kind", "later", "is_known"), [("celery", 1, True), ("celery", 2, False), ("async", 1, False)]
)
def test_celery_is_known_to_start_one_less_urgent_task_after_a_long_one(kind, later, is_known):
    passing = [(job, 9.11 + at_s) for job, at_s in FLOOD[1 : 1 + later]]
    starts = [(FLOOD[0][0], 0.1), (_LONG, 0.3), *passing]
    program, history = with_priorities(*case([*starts, (_URGENT, 10)], kind=kind))
    [finding] = [one for one in judge(program, history) if one.rule == "urgent_events_go_first"]
    assert bool(known_as(finding)) == is_known


def test_a_silent_leader_does_not_excuse_the_wait_of_pulls_for_another():
    program, history = case([(B, 4.4)], kind="pull", outages=[(1, 1, 2)])
    history.publishes[B].called_s = history.publishes[B].acked_s = 1
    own = partition_for(b"a", b"", 2)
    history.terms = {("t", own): [Term(-9, "m0", 0, 1)], ("t", 1 - own): [Term(-9, "m1", 1, 1)]}
    assert "no_idle_capacity" in broken(replace(program, machines=(1, 1, 1), partitions=2), history)


def test_a_pause_of_a_limited_group_after_a_planned_stop_is_not_excused():
    program, history = case([(B, 4.4)], limits={"rate": 50}, outages=[(1, 1, 2)])
    history.publishes[B].called_s = history.publishes[B].acked_s = 1
    history.terms = {("t", 0): [Term(-9, "m0", 0, 1)]}
    findings = judge(replace(program, machines=(1, 1, 1)), history)
    [finding] = [one for one in findings if one.rule == "no_idle_capacity"]
    assert not known_as(finding)
