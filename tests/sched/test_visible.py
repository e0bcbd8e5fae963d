"""A queue with hidden positions acts exactly like one whose events are numbered densely (I33)."""

import random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.sched import (
    ALL_VISIBLE,
    Cursor,
    FairQueue,
    GroupQueue,
    Instant,
    KeyedQueue,
    KeyLimits,
    Lease,
    LookAheadQueue,
    PendingSet,
    RetryPolicy,
    RetryTable,
    RunSet,
    Visible,
    key_lines,
)
from tests.support.soak import soak

EVENTS = 40
POLICY = RetryPolicy(ack_timeout_ms=500, max_attempts=3)


def without(hidden):
    numbers = PendingSet()
    numbers.add_many(np.array(sorted(hidden), np.int64))
    return Visible(numbers)


def flat(runs):
    return [at for run in runs for at in range(run[0], run[1])]


@pytest.mark.long
@given(st.sets(st.integers(0, 20)), st.integers(0, 25), st.integers(0, 25))
def test_the_set_agrees_with_a_list(hidden, start, size):
    visible = without(hidden)
    stop = start + size
    following = [at for at in range(start, 100) if at not in hidden]
    inside = [at for at in following if at < stop]
    assert [at for at in range(start, stop) if at in visible] == inside
    assert visible.first(start) == following[0]
    assert visible.after(start, size) == following[size]
    assert visible.count(start, stop) == len(inside)
    assert visible.positions(start, stop).tolist() == inside
    assert visible.runs(start, stop) == list(RunSet((at, at + 1) for at in inside))
    assert visible.rows([(start, stop + 5)], size).tolist() == [at - start for at in inside]
    whole = [(inside[0], following[len(inside)])] if inside else []
    assert visible.spans((at, at + 1) for at in inside) == whole


@pytest.mark.long
@given(st.sets(st.integers(0, 99)), st.sets(st.integers(0, 120), min_size=20))
def test_many_runs_are_joined_like_a_few(hidden, acked):
    visible = without(hidden)
    runs = [(at, at + 1) for at in sorted(acked)]
    assert visible.spans(runs) == list(RunSet(one for run in runs for one in visible.spans([run])))


def test_scattered_events_take_one_lease_and_one_ack():
    visible = without(at for at in range(8000) if at % 8 != 3)
    queue = GroupQueue(POLICY, Cursor(0, visible))
    assert queue.lag(8000) == 1000
    assert queue.take(1, 600, 8000, Instant(0, 0)) == [(3, 4803, 1)]
    assert queue.leased == 600
    [span] = visible.spans((at, at + 1) for at in range(11, 4803, 8))
    assert queue.ack(*span) == [(11, 4803)]
    queue.commit(*span)
    assert list(queue.cursor.above()) == [(11, 4803)]
    assert queue.lag(8000) == 401


def test_a_cursor_from_before_the_split_loses_its_hidden_gaps():
    cursor = Cursor(0)
    for position in (1, 3, 6, 8):
        cursor.settle(position, position + 1)
    cursor.step_over(without({0, 2, 3, 7}))
    assert cursor.low == 4
    assert list(cursor.above()) == [(6, 9)]


class Twin:
    """A queue whose event `n` has the position `places[n]`. Results are given as event numbers."""

    def __init__(self, kind, places, keys):
        self.places = places
        self.numbers = {position: n for n, position in enumerate(places)}
        self.keys = dict(zip(places, keys, strict=False))
        self.end = places[-1]
        hidden = set(range(self.end)) - set(places)
        self.visible = without(hidden) if hidden else ALL_VISIBLE
        self.queue = kind(POLICY, Cursor(0, self.visible))
        self.acked = []

    def events(self, runs):
        return [self.numbers[at] for at in flat(runs)]

    def read_keys(self):
        queue = self.queue
        while isinstance(queue, LookAheadQueue) and (run := queue.keys_wanted(0, self.end)):
            queue.add_keys(run[0], [self.keys.get(at) for at in range(*run)])
        while isinstance(queue, FairQueue) and (run := queue.rereads_wanted(0, self.end)):
            queue.add_rereads(run[0], [self.keys.get(at) for at in range(*run)])

    def restart(self, withheld, now):
        cursor = Cursor.from_bytes(self.queue.cursor.to_bytes())
        cursor.step_over(self.visible)
        self.queue = type(self.queue)(POLICY, cursor, dict(self.queue.retries))
        self.queue.withhold(RunSet([withheld]), now.wall_ms)
        self.acked.clear()

    def step(self, move):  # noqa: C901, PLR0912 - one case for each method of the queue
        action, first, last, member, number, now = move
        queue = self.queue
        run = self.places[first], self.places[last] + 1
        attempt = 1 + number % 2
        failures = []
        self.read_keys()
        match action:
            case "take":
                grants = queue.take(member, number, self.end, now, buffered=member == 1)
                queue.undo_take(grants, first % 8, now.wall_ms)
                return [(n, one[2]) for one in grants for n in self.spanned([one[:2]])]
            case "ack":
                spans = queue.ack(*run, self.end * (number % 2), member)
                self.acked += spans
                return self.spanned(spans)
            case "commit":
                while self.acked:
                    queue.commit(*self.acked.pop())
            case "fail":
                failures = queue.fail(*run, member, attempt, now_ms=now.wall_ms, unit=0.5)
            case "expire":
                failures = queue.expire(now, 0.5)
            case "crash":
                failures = queue.crash(member, now.wall_ms, 0.5)
            case "release":
                return self.events(queue.release(member, now.wall_ms))
            case "requeue":
                queue.requeue(*run, member, attempt, now_ms=now.wall_ms, counts_attempt=None)
            case "extend":
                return queue.extend(*run, member, attempt, now.monotonic_ms + 900, started=True)
            case "claim":
                return self.events(queue.claim(*run, member, attempt, now))
            case "set_aside":
                queue.set_aside(*run)
            case "revive":
                queue.revive(RetryTable(), now.wall_ms)
            case "restart":
                self.restart(run, now)
            case "resume":
                queue.resume(*run, Lease(member, attempt, now.monotonic_ms + 500), lambda _: False)
            case "end_withholding":
                queue.end_withholding()
            case "limit" if isinstance(queue, FairQueue):
                queue.set_limits(KeyLimits(concurrency=attempt))
        return [(self.numbers[one.position], one.attempt, one.retry) for one in failures]

    def spanned(self, spans):
        return self.events(self.visible.exact(spans))

    def state(self, now):
        queue = self.queue
        self.read_keys()
        leases = queue.leases(0, self.end)
        assert queue.next_leases(0, EVENTS) == leases
        return {
            "counts": (queue.lag(self.end), queue.leased, queue.maybe_leased, queue.dead_letters),
            "unsettled": self.events(queue.cursor.unsettled(0, self.end)),
            "settled above": [self.spanned([span]) for span in queue.cursor.above()],
            "leases": [(n, piece[2]) for piece in leases for n in self.events([piece])],
            "retries": {self.numbers[at]: retry for at, retry in queue.retries.items()},
            "untouched": self.events(queue.untouched(0, self.end)),
            "parked": self.events(queue.parked()),
            "is withholding": bool(queue.withheld),
            "has work": queue.has_work(self.end, now),
        }


ACTIONS = (
    *("take", "take", "take", "take", "ack", "commit", "fail", "fail", "expire", "crash"),
    *("release", "requeue", "extend", "claim", "set_aside", "revive", "restart", "resume"),
    *("end_withholding", "limit"),
)


@pytest.mark.long
@pytest.mark.parametrize("kind", [GroupQueue, KeyedQueue, FairQueue])
@pytest.mark.parametrize("seeds", [range(15), soak(range(15, 400))])
def test_a_queue_acts_like_its_dense_twin(kind, seeds):
    for seed in seeds:
        draw = random.Random(seed)
        places = sorted(draw.sample(range(3 * EVENTS), EVENTS - 5))
        places += range(3 * EVENTS, 3 * EVENTS + 6)
        keys = [draw.choice([b"a", b"b", b"c", None]) for _ in range(EVENTS)]
        dense = Twin(kind, list(range(EVENTS + 1)), keys)
        sparse = Twin(kind, places, keys)
        for step in range(60):
            now = Instant(100 * step, 100 * step)
            first = draw.randrange(min(EVENTS, 4 + step))
            last = min(EVENTS - 1, first + draw.randrange(5))
            move = draw.choice(ACTIONS), first, last, draw.randint(1, 2), draw.randint(1, 9), now
            assert sparse.step(move) == dense.step(move), (seed, step, move)
            assert sparse.state(now) == dense.state(now), (seed, step, move)


def test_a_line_that_is_read_again_lists_no_hidden_position(monkeypatch):
    monkeypatch.setattr(key_lines, "LINE_MAX", 4)
    twin = Twin(FairQueue, list(range(0, 3 * EVENTS + 1, 3)), [None] * EVENTS)
    taken = []
    for _ in range(EVENTS):
        twin.read_keys()
        taken += twin.events(twin.queue.take(1, 3, twin.end, Instant(0, 0)))
    assert taken == list(range(EVENTS))
