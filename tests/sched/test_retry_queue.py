"""Retries: due by time, handed out by position."""

import pytest

from chronosdb.sched import Retry, RetryQueue

END = 100


def queue_of(**due_ms: int) -> RetryQueue:
    """Retries at attempt 2 by position: `p7=50` is position 7 due at 50 ms."""
    queue = RetryQueue()
    for name, due in due_ms.items():
        queue.put(int(name[1:]), Retry(2, due))
    return queue


def taken(queue: RetryQueue, limit: int, end: int, now_ms: int) -> list[tuple[int, int]]:
    return [(position, retry.attempt) for position, retry in queue.take(limit, end, now_ms)]


def test_due_retries_come_in_position_order():
    queue = queue_of(p7=10, p3=20, p5=30, p1=99)
    assert taken(queue, 9, END, 30) == [(3, 2), (5, 2), (7, 2)]
    assert queue.next_due_ms() == 99


def test_no_retry_is_early():
    queue = queue_of(p7=10)
    assert not queue.has_due(END, 9)
    assert queue.take(9, END, 9) == []
    assert taken(queue, 9, END, 10) == [(7, 2)]
    assert len(queue) == 0


def test_retries_at_or_above_the_end_are_not_taken():
    queue = queue_of(p7=10, p8=10)
    assert taken(queue, 9, 8, 10) == [(7, 2)]
    assert not queue.has_due(8, 10)
    assert taken(queue, 9, 9, 10) == [(8, 2)]


def test_a_due_retry_stays_due_when_the_clock_steps_back():
    queue = queue_of(p7=10, p8=10)
    assert taken(queue, 1, END, 10) == [(7, 2)]
    assert taken(queue, 1, END, 0) == [(8, 2)]


@pytest.mark.parametrize("seen_due", [False, True])
@pytest.mark.parametrize("stop", [9, 1_000_000])
def test_dropped_retries_are_never_taken(stop, seen_due):
    queue = queue_of(p7=10, p8=10, p9=10, p6=20)
    assert queue.has_due(END, 10 if seen_due else 9) == seen_due
    queue.drop(7, stop)
    assert queue.next_due_ms() == (10 if stop == 9 and not seen_due else 20)
    assert [position for position, _ in queue.take(9, END, 20)] == [6] + [9] * (stop == 9)


def test_a_position_queued_again_has_its_new_time():
    queue = queue_of(p7=10)
    assert queue.has_due(END, 10)
    queue.drop(7, 8)
    queue.put(7, Retry(3, 50))
    assert queue.take(9, END, 49) == []
    assert taken(queue, 9, END, 50) == [(7, 3)]


def test_a_position_is_queued_once():
    queue = queue_of(p7=10)
    with pytest.raises(AssertionError):
        queue.put(7, Retry(3, 50))


def test_the_view_is_complete_and_read_only():
    queue = queue_of(p7=10, p8=90)
    queue.has_due(END, 10)
    assert dict(queue.view()) == {7: Retry(2, 10), 8: Retry(2, 90)}
    with pytest.raises(TypeError):
        queue.view()[9] = Retry(1, 1)
