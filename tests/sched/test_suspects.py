"""Buffered, claimed and suspected events in a group's queue."""

from chronosdb.sched import Cursor, Grant, GroupQueue, RetryPolicy
from tests.sched.clocks import instant


def buffering(count):
    queue = GroupQueue(RetryPolicy(max_attempts=1), Cursor())
    queue.take(1, count, count, instant(0), buffered=True)
    return queue


def test_unstarted_events_return_in_order_with_their_attempt():
    queue = buffering(10)
    for run in ((4, 5), (7, 9), (1, 2)):
        queue.requeue(*run, 1, 1, now_ms=0, counts_attempt=None)
    runs = [(1, 2), (4, 5), (7, 9), (10, 12)]
    assert queue.take(2, 99, 12, instant(0)) == [Grant(*run, 1) for run in runs]


def test_a_late_ack_of_a_returned_event_counts():
    queue = buffering(2)
    queue.release(1, 0)
    assert queue.ack(0, 1) == [(0, 1)]
    assert queue.take(2, 9, 2, instant(0)) == [Grant(1, 2, 1)]


def test_only_the_holder_can_claim_an_event_and_only_once():
    queue = buffering(1)
    assert [queue.claim(0, 1, member, 1, instant(0)) for member in (2, 1, 1)] == [[], [(0, 1)], []]


def test_an_event_that_hangs_its_consumers_fails_alone():
    queue = buffering(3)
    failed = []
    for attempt in (2, 3, 4):
        now_ms = attempt * 30_000
        failed.append([failure.position for failure in queue.expire(instant(now_ms), 0)])
        queue.take(1, 3, 3, instant(now_ms), buffered=True)
        queue.claim(0, 1, 1, attempt, instant(now_ms))
    assert failed == [[], [], [0]]


def test_settled_events_are_no_longer_suspects():
    queue = buffering(3)
    queue.crash(1, 0, 0)
    assert queue.suspects
    queue.commit(0, 3)
    assert not queue.suspects
