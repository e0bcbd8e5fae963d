"""The fair queue, against a model that keeps a list per key."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.sched import Cursor, FairQueue, Retry, RetryPolicy, RunSet, fair
from tests.sched.clocks import instant
from tests.sched.keyed_events import positions, read


def filled(keys: list[bytes | None]) -> FairQueue:
    queue = FairQueue(RetryPolicy(), Cursor(0))
    read(queue, keys)
    return queue


@pytest.mark.long
@given(
    keys=st.lists(st.sampled_from([None, b"a", b"b", b"c" * 40]), max_size=40),
    purged=st.sets(st.integers(0, 39)),
    takes=st.lists(st.tuples(st.integers(1, 9), st.integers(0, 9))),
)
def test_keys_take_turns_however_events_are_purged_taken_and_put_back(keys, purged, takes):
    queue = filled(keys)
    end = len(keys)
    delivered = []
    for position in purged & {*range(end)}:
        queue.ack(position, position + 1, end)
    for limit, sent in [*takes, (end, end)]:
        has_work = queue.has_work(end, instant(0))
        grants = queue.take(1, limit, end, instant(0))
        assert has_work == bool(grants)
        kept = positions(grants)[:sent]
        queue.undo_take(grants, len(kept), 0)
        delivered += kept
    waiting = [position for position in range(end) if position not in purged]
    rounds = {p: sum(keys[q] == keys[p] for q in waiting if q < p) for p in waiting}
    assert delivered == sorted(waiting, key=lambda p: (rounds[p], keys.index(keys[p])))


def test_a_flood_of_one_key_is_read_only_once():
    keys: list[bytes | None] = [*[b"large"] * 100_000, b"small"]
    queue = filled(keys)
    assert positions(queue.take(1, 3, len(keys), instant(0))) == [0, len(keys) - 1, 1]
    assert queue.take(1, 99_000, len(keys), instant(0)) == [(2, 99_002, 1)]
    assert read(queue, keys) == 0


def test_an_exhausted_look_ahead_moves_on_as_events_are_delivered(monkeypatch):
    monkeypatch.setattr(fair, "KEYS_MAX", 2048)
    keys: list[bytes | None] = [b"%d" % n for n in range(3000)]
    queue = filled(keys)
    end = len(keys)
    assert queue.is_exhausted(end)
    queue.take(1, 1024, end, instant(0))
    read(queue, keys)
    assert not queue.is_exhausted(end)


def test_purging_a_full_look_ahead_makes_room_for_the_next_keys(monkeypatch):
    monkeypatch.setattr(fair, "KEYS_MAX", 1024)
    queue = filled([b"%d" % n for n in range(2000)])
    queue.ack(0, 1024, 2000)
    assert not queue.has_work(2000, instant(0))
    assert queue.keys_wanted(0, 2000) == (1024, 2000)


def test_members_that_each_handle_one_event_and_leave_starve_no_key():
    keys = [*[b"a"] * 4, *[b"b"] * 4, *[b"c"] * 4]
    queue = filled(keys)
    handled = []
    for member in range(6):
        first = positions(queue.take(member, 5, len(keys), instant(0), buffered=True))[0]
        handled.append(keys[first])
        queue.ack(first, first + 1)
        queue.release(member, 0)
    assert handled == [b"a", b"b", b"c"] * 2


def test_a_take_that_is_undone_gives_the_same_event_again_while_turns_are_owed():
    queue = filled([b"a", b"b"])
    queue.take(1, 2, 2, instant(0), buffered=True)
    queue.release(1, 0)
    for _ in range(3):
        grants = queue.take(2, 1, 2, instant(0))
        assert positions(grants) == [0]
        queue.undo_take(grants, 0, 0)


def withholding(keys, *runs):
    queue = FairQueue(RetryPolicy(), Cursor(0))
    queue.withhold(RunSet(runs), 0)
    read(queue, keys)
    return queue


def test_a_key_is_released_as_soon_as_its_own_withheld_events_have_ended():
    queue = withholding([b"a", b"b", b"a", b"a", b"b"], (0, 3))
    queue.ack(0, 1, 5)
    assert not queue.has_work(5, instant(0))
    queue.ack(2, 3, 5)
    assert positions(queue.take(1, 9, 5, instant(0))) == [3]


def test_events_without_a_key_do_not_wait_for_withheld_ones():
    keys = [None, None]
    queue = withholding(keys, (0, 1))
    assert positions(queue.take(1, 9, 2, instant(0))) == [1]
    queue.end_withholding()
    read(queue, keys)
    assert positions(queue.take(1, 9, 2, instant(0))) == [0]


def serve(queue: FairQueue, end: int, failing: set[int], count: int) -> list[int]:
    """Take events one at a time. Those in `failing` are due again at once, and the others acked."""
    served = []
    for _ in range(count):
        [grant] = queue.take(1, 1, end, instant(0))
        served.append(grant.start)
        if grant.start in failing:
            queue.fail(*grant[:2], 1, grant.attempt, now_ms=0, unit=0, delay_ms=0, counts=False)
        else:
            queue.commit(*queue.ack(*grant[:2])[0])
    return served


def test_a_retry_takes_the_turn_of_its_key() -> None:
    queue = filled([b"a", b"a", b"b", b"b", b"b"])
    assert serve(queue, 5, {0}, 6) == [0, 2, 0, 3, 0, 4]


def test_saved_retries_take_turns_once_their_keys_are_read() -> None:
    queue = FairQueue(RetryPolicy(), Cursor(0), dict.fromkeys(range(3), Retry(2, 0)))
    assert not queue.has_work(5, instant(0))
    read(queue, [b"a", b"a", b"a", b"b", b"b"])
    assert serve(queue, 5, set(), 5) == [0, 3, 1, 4, 2]


def test_a_queue_that_is_full_of_retries_delivers_only_those() -> None:
    queue = FairQueue(RetryPolicy(max_waiting=2), Cursor(0), dict.fromkeys((1, 2), Retry(2, 0)))
    read(queue, [b"a", b"b", b"c"])
    assert serve(queue, 3, set(), 3) == [1, 0, 2]


def test_retries_beyond_the_limit_of_known_keys_share_a_turn(monkeypatch) -> None:
    monkeypatch.setattr(fair, "OWNERS_MAX", 0)
    queue = filled([b"a", b"b", b"c", b"c", b"c"])
    assert sorted(serve(queue, 5, {0, 1}, 9)) == [0, 0, 0, 1, 1, 1, 2, 3, 4]
