"""Bulk operations take short steps and few commits, and a call about one event or key ignores the rest (I40)."""

from functools import partial

import pytest

from tests.costs.growth.measuring import GROWTH_MAX, costs_of, disk_waits, longest_step
from tests.costs.growth.operations import BULK, SINGLE, run

#: The budget of every step, in lines of the node. They take roughly 10 ms.
STEP_LINES_MAX = 50_000
#: On a store of `WAITS_EVENTS`, a call waits for at most this many fsyncs, one after the other.
WAITS_EVENTS = 4000
WAITS_MAX = 4
#: The calls that may wait for more. A commit is applied in one step, which limits what it carries.
MORE_WAITS = {
    # These do not follow the number of events.
    "split_topic, pending": 20,
    "split_topic, retrying": 25,
    "delete_topic, pending": 8,
    # Each commit takes about half of a step's budget, or more.
    "cancel_where by name, retrying": 14,
    "restore_cancelled, cancelled": 16,
    "retry_now, retrying": 8,
    # A page of 512 events ends their deliveries, and only then erases them.
    "erase, queued": 8,
    "erase, retrying": 20,
    "erase, dead": 54,
    # A commit runs 64 jobs again, or notes 128 as resolved. Only then are their letters marked.
    "dlq.retry, dead": 72,
    "dlq.retry by name, dead": 50,
    "dlq.redrive, dead": 51,
    "dlq.purge, dead": 38,
    "http.retry_dead_letters, dead": 81,
    "http.purge_dead_letters, dead": 50,
    # These routes make a request for each 256 events.
    "http.reschedule_events, pending": 16,
    "http.reschedule_events by name, pending": 8,
}


@pytest.mark.parametrize(
    "count",
    [pytest.param(2000, marks=pytest.mark.long), pytest.param(10_000, marks=pytest.mark.soak)],
)
@pytest.mark.parametrize("name", BULK)
def test_no_step_of_a_bulk_operation_exceeds_the_budget(name, count):
    lines = costs_of(partial(run, name), count, longest_step)["call"]
    assert lines.total() <= STEP_LINES_MAX, lines.most_common(3)


@pytest.mark.long
@pytest.mark.parametrize("name", BULK)
def test_a_bulk_operation_seldom_waits_for_a_slow_disk(name, monkeypatch):
    waits = disk_waits(partial(run, name), WAITS_EVENTS, monkeypatch)["call"]
    assert waits <= MORE_WAITS.get(name, WAITS_MAX)
    assert waits > MORE_WAITS.get(name, -1) * 0.75, "lower its entry in MORE_WAITS"


@pytest.mark.parametrize(
    "count",
    [pytest.param(3000, marks=pytest.mark.long), pytest.param(20_000, marks=pytest.mark.soak)],
)
@pytest.mark.parametrize("name", SINGLE)
def test_a_call_about_one_event_or_key_does_not_follow_the_store(name, count):
    row = partial(run, name)
    costs_of(row, 10)  # A process's first call also imports modules.
    few, many = (costs_of(row, size)["call"] for size in (count // 10, count))
    assert many.total() <= GROWTH_MAX * few.total(), (many - few).most_common(3)
