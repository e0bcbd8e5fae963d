"""The ideal queue is right, the comparison can fail, and delivery passes it."""

import pytest

from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.partition.delivering.members import Member
from tests.ideal.comparing import compare, delivery_figure, turn_figures, wait_figures
from tests.ideal.model import TurnQueue, run_ideal
from tests.ideal.real import run_real
from tests.ideal.workloads import Event, Topic, Workload


def topic(name, dues_s, length_s=1, keys=None, **options):
    keys = keys or [None] * len(dues_s)
    events = [Event(*one) for one in zip(dues_s, keys, strict=True)]
    return Topic(name, events, [length_s] * len(events), **options)


def starts(*topics, workers=1, owner=0):
    owners = [[owner] * len(one.events) for one in topics]
    return run_ideal(Workload(workers, 1, list(topics)), owners)


def test_a_free_slot_takes_the_most_urgent_event():
    assert starts(topic("a", [0, 0]), topic("b", [0.5], priority=1)) == [[0, 2], [1]]


def test_a_key_runs_one_event_at_a_time():
    assert starts(topic("a", [0] * 3, keys=[1, 1, 2], mode="keyed"), workers=3) == [[0, 1, 0]]


def test_keys_take_turns_in_a_fair_group():
    assert starts(topic("a", [0] * 3, keys=[1, 1, 2], mode="fair")) == [[0, 2, 1]]


def test_an_ordered_partition_waits_for_its_owner():
    assert starts(topic("a", [0] * 2, mode="ordered"), workers=2, owner=1) == [[0, 1]]


def test_a_rate_spaces_the_starts():
    assert starts(topic("a", [0] * 3, 0, rate=0.5))[0] == pytest.approx([0, 2, 4])


def test_topics_take_turns_in_the_queue_that_judges_turns():
    workload = Workload(1, 1, [topic("a", [0, 0]), topic("b", [0, 0])])
    assert run_ideal(workload, [[0, 0]] * 2, kind=TurnQueue) == [[0, 2], [1, 3]]


@pytest.mark.parametrize(
    ("workers", "options", "delay_s", "rejected"),
    [
        (2, {"partitions": 3}, 0, ["partition"]),
        (2, {"mode": "fair", "keys": [0, 1] * 30}, 0, ["key"]),
        (1, {"partitions": 3}, 0, []),
        (1, {"partitions": 3}, 200, ["partition"]),
    ],
)
def test_only_a_full_buffer_may_serve_one_line_after_another(workers, options, delay_s, rejected):
    own = topic("a", [0] * 60, **options)
    workload = Workload(workers, 1, [own])
    order = sorted(range(60), key=lambda n: (own.places[n], own.events[n].key or 0))
    real_s = [[delay_s + order.index(n) // workers for n in range(60)]]
    figures = turn_figures(workload, real_s, run_ideal(workload, [[0] * 60], kind=TurnQueue))
    assert [one.name for one in figures if one.share > 1] == rejected


@pytest.mark.parametrize(
    ("real_s", "rejected"),
    [
        pytest.param([[0, 5, 6, 7], [0, 5, 6, 7], [5]], [], id="all slots are taken"),
        pytest.param([[0, 5, 6, 7], [0, 5, 6, 7], [7]], ["mean"], id="it is passed over"),
    ],
)
def test_an_urgent_event_may_wait_for_long_jobs_that_coincide_by_turns(real_s, rejected):
    topics = [Topic(name, [Event(0)] * 4, [5, 1, 1, 1]) for name in "ab"]
    workload = Workload(1, 2, [*topics, topic("urgent", [1], 0, priority=1)])
    figures = wait_figures(workload, real_s, [[0] * 4, [0] * 4, [0]])
    assert [one.name for one in figures if one.subject == 1 and one.share > 1] == rejected


def test_two_deliveries_for_each_start_are_rejected():
    assert delivery_figure([range(20)], range(20)).share > 1


@pytest.mark.long
def test_an_idle_worker_starts_timers_of_one_moment_by_priority():
    topics = [topic(f"t{n}", range(10), 0.1, priority=n, partitions=3) for n in range(3)]
    starts_s, *_ = run_real(Workload(1, 1, topics, nodes=3, detours_s=(0, 0.001, 0.002)), 20)
    for low_s, middle_s, high_s in zip(*starts_s, strict=True):
        assert high_s < middle_s < low_s


def lone_urgent_events():
    lengths_s = [3 + n * 7 % 10 / 10 for n in range(40)]
    backlog = Topic("news", [Event(0)] * 40, lengths_s)
    return Workload(4, 1, [backlog, topic("resets", [1.5 * n for n in range(20)], 0, priority=1)])


@pytest.mark.long
def test_lone_urgent_events_wait_as_in_the_ideal_queue():
    assert [str(one) for one in compare(lone_urgent_events()) if one.share > 1] == []


@pytest.mark.long
def test_the_comparison_rejects_workers_without_windows(monkeypatch):
    monkeypatch.setattr(Subscription, "share", Member.share)
    assert any(one.share > 1 for one in compare(lone_urgent_events()))
