"""The fair queue, against a model that keeps a list per key."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from chronosdb.sched import Cursor, FairQueue, Retry, RetryPolicy, fair


def filled(keys: list[bytes | None]) -> FairQueue:
    queue = FairQueue(RetryPolicy(), Cursor(0))
    read(queue, keys)
    return queue


def read(queue: FairQueue, keys: list[bytes | None]) -> None:
    while (run := queue.keys_wanted(0, len(keys))) is not None:
        queue.add_keys(run[0], keys[run[0] : run[1]])


def positions(grants) -> list[int]:
    return [position for grant in grants for position in range(grant.start, grant.stop)]


@given(
    keys=st.lists(st.sampled_from([None, b"a", b"b", b"c" * 40]), max_size=40),
    purged=st.sets(st.integers(0, 39)),
    takes=st.lists(st.tuples(st.integers(1, 9), st.integers(0, 9))),
)
def test_keys_take_turns_however_events_are_purged_taken_and_put_back(keys, purged, takes):
    queue, end, delivered = filled(keys), len(keys), []
    for position in purged & {*range(end)}:
        queue.ack(position, position + 1, end)
    for limit, sent in [*takes, (end, end)]:
        has_work, grants = queue.has_work(end, 0), queue.take(1, limit, end, 0)
        assert has_work == bool(grants)
        kept = positions(grants)[:sent]
        queue.undo_take(grants, len(kept), 0)
        delivered += kept
    waiting = [position for position in range(end) if position not in purged]
    rounds = {p: sum(keys[q] == keys[p] for q in waiting if q < p) for p in waiting}
    assert delivered == sorted(waiting, key=lambda p: (rounds[p], keys.index(keys[p])))


def test_a_flood_of_one_key_takes_no_room():
    keys: list[bytes | None] = [*[b"large"] * (2 * fair.RUNS_MAX), b"small"]
    assert positions(filled(keys).take(1, 3, len(keys), 0)) == [0, len(keys) - 1, 1]


def test_an_exhausted_look_ahead_moves_on_as_events_are_delivered(monkeypatch):
    monkeypatch.setattr(fair, "RUNS_MAX", 2048)
    keys: list[bytes | None] = [*[b"a", b"b"] * 1500, b"small"]
    queue, end = filled(keys), len(keys)
    assert queue.is_exhausted(end)
    assert end - 1 not in positions(queue.take(1, 1024, end, 0))
    read(queue, keys)
    assert not queue.is_exhausted(end)
    assert end - 1 in positions(queue.take(1, 3, end, 0))


def test_purging_a_full_look_ahead_makes_room_for_the_next_keys(monkeypatch):
    monkeypatch.setattr(fair, "RUNS_MAX", 1024)
    queue = filled([b"a", b"b"] * 1000)
    queue.ack(0, 1024, 2000)
    assert queue.keys_wanted(0, 2000) == (1024, 2000)


def serve(queue: FairQueue, end: int, failing: set[int], count: int) -> list[int]:
    """Take events one at a time. Those in `failing` are due again at once, and the others acked."""
    served = []
    for _ in range(count):
        [grant] = queue.take(1, 1, end, 0)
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
    assert not queue.has_work(5, 0)
    read(queue, [b"a", b"a", b"a", b"b", b"b"])
    assert serve(queue, 5, set(), 5) == [0, 3, 1, 4, 2]


def test_a_queue_that_is_full_of_retries_delivers_them_without_their_keys() -> None:
    queue = FairQueue(RetryPolicy(max_waiting=2), Cursor(0), dict.fromkeys(range(2), Retry(2, 0)))
    assert serve(queue, 3, set(), 1) == [0]


def test_retries_beyond_the_limit_of_known_keys_share_a_turn(monkeypatch) -> None:
    monkeypatch.setattr(fair, "OWNERS_MAX", 0)
    queue = filled([b"a", b"b", b"c", b"c", b"c"])
    assert sorted(serve(queue, 5, {0, 1}, 9)) == [0, 0, 0, 1, 1, 1, 2, 3, 4]
