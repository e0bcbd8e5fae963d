"""The fair queue with limits per key, against a model that knows every event's key."""

from collections import Counter
from random import Random

import pytest

from chronosdb.sched import (
    Cursor,
    FairQueue,
    Instant,
    KeyLimits,
    Lease,
    Retry,
    RetryPolicy,
    RunSet,
    fair,
    key_lines,
    key_rates,
    look_ahead,
)
from tests.sched.clocks import instant, monotonic
from tests.sched.keyed_events import positions, read
from tests.support.soak import soak_after

POLICY = RetryPolicy(ack_timeout_ms=10**9)


def limited_queue(queue=None, **limits):
    queue = queue or FairQueue(POLICY, Cursor(0))
    queue.set_limits(KeyLimits(**limits))
    return queue


def send(queue, keys, now_ms=0):
    read(queue, keys, now_ms)
    return positions(queue.take(1, 10_000, len(keys), instant(now_ms), buffered=True))


def claim(queue, position, now_ms):
    return bool(queue.claim(position, position + 1, 1, 1, instant(now_ms)))


def take(queue, keys, now_ms=0):
    """Send and start events."""
    sent = send(queue, keys, now_ms)
    for position in sent:
        queue.started(position, position + 1, 1, 1, monotonic(now_ms))
    return sent


def finish(queue, position):
    for run in queue.ack(position, position + 1, position + 1):
        queue.commit(*run)


class Walk:
    """Random steps on a queue and its model."""

    def __init__(self, rng):
        self.rng = rng
        self.limit = rng.randint(1, 3)
        self.queue = limited_queue(concurrency=self.limit)
        self.keys = []
        #: Attempts by position.
        self.waiting = {}
        self.running = {}

    def allowed(self):
        leases = Counter(self.keys[at] for at in self.running)
        ranks = {at: (attempt == 1, attempt, at) for at, attempt in self.waiting.items()}
        last_first = sorted(ranks, key=ranks.get, reverse=True)
        heads = {self.keys[at]: at for at in last_first}
        return [at for key, at in heads.items() if key is None or leases[key] < self.limit]

    def add(self):
        self.waiting[len(self.keys)] = 1
        self.keys += self.rng.choices((b"a", b"b", b"c" * 40, None), (6, 3, 1, 1))

    def take(self):
        read(self.queue, self.keys, most=self.rng.randint(1, 4))
        grants = self.queue.take(1, self.rng.randint(1, 5), len(self.keys), instant(0))
        assert bool(grants) == bool(self.allowed())
        sent = positions(grants)[: self.rng.randint(0, 5)]
        self.queue.undo_take(grants, len(sent), 0)
        for at in sent:
            assert at in self.allowed()
            self.running[at] = self.waiting.pop(at)

    def finish(self):
        if events := self.waiting if self.rng.random() < 0.2 else self.running:
            del events[at := self.rng.choice(list(events))]
            finish(self.queue, at)

    def requeue(self):
        if not self.running:
            return
        at = self.rng.choice(list(self.running))
        attempt = self.waiting[at] = self.running.pop(at)
        if self.rng.random() < 0.5:
            self.queue.requeue(at, at + 1, 1, attempt, now_ms=0, counts_attempt=False)
        else:
            self.queue.requeue(at, at + 1, 1, attempt, now_ms=0, counts_attempt=True)
            self.waiting[at] += 1

    def renew(self):
        self.queue.set_limits(KeyLimits())
        self.queue.set_limits(KeyLimits(concurrency=self.limit))


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(20, range(100)))
def test_exactly_the_keys_below_their_limit_are_served_each_in_order(monkeypatch, seed):
    rng = Random(seed)
    monkeypatch.setattr(key_lines, "LINE_MAX", rng.choice((1, 2, 5)))
    for module in (key_lines, fair, look_ahead):
        monkeypatch.setattr(module, "READ_STEP", 4)
    walk = Walk(rng)
    steps = walk.add, walk.take, walk.finish, walk.requeue, walk.renew
    for step in rng.choices(steps, (24, 20, 20, 8, 1), k=600):
        step()


@pytest.mark.long
def test_no_backlog_hides_another_key():
    keys = [*[b"a", b"b"] * 150_000, b"small"]
    assert take(limited_queue(concurrency=1), keys) == [0, 1, 300_000]


@pytest.mark.long
def test_keys_share_the_reads_of_their_tails(monkeypatch):
    monkeypatch.setattr(key_lines, "LINE_MAX", 16)
    keys = [b"%d" % (n % 200) for n in range(8000)]
    queue = limited_queue(concurrency=1)
    reread = 0
    while queue.lag(len(keys)):
        reread += read(queue, keys)
        finish(queue, queue.take(1, 1, len(keys), instant(0))[0].start)
    assert reread < 3 * len(keys)


@pytest.mark.parametrize("rate", [0.5, 7, 300])
def test_a_key_gets_its_rate_even_if_timers_are_late(rate):
    queue = limited_queue(rate=rate)
    keys = [b"a"] * 4000
    now_ms = count = 0
    while now_ms < 10_000:
        count += len(take(queue, keys, now_ms))
        read(queue, keys, now_ms)
        assert count <= 1 + rate * (now_ms + 100) / 1000
        now_ms = queue.next_event_ms(instant(0)) + 9
    assert count >= 10 * rate


def test_an_event_that_was_not_sent_uses_no_rate():
    queue = limited_queue(rate=1)
    keys = [b"a", b"b", b"a", b"b"]
    read(queue, keys)
    queue.undo_take(queue.take(1, 9, 4, instant(0)), 1, 0)
    assert take(queue, keys) == [1]


def test_a_key_is_charged_when_its_event_starts():
    queue = limited_queue(rate=1)
    keys = [b"a"] * 3
    assert send(queue, keys) == [0]
    assert send(queue, keys, 5000) == []
    assert claim(queue, 0, 5000)
    assert send(queue, keys, 5999) == []
    assert send(queue, keys, 6000) == [1]


@pytest.mark.parametrize("is_claimed", [False, True])
def test_an_event_that_is_handed_back_uses_no_rate(is_claimed):
    queue = limited_queue(rate=1)
    keys = [b"a"] * 2
    send(queue, keys)
    if is_claimed:
        claim(queue, 0, 0)
    queue.requeue(0, 1, 1, 1, now_ms=0, counts_attempt=None)
    assert send(queue, keys) == [0]


def test_an_event_that_is_acked_without_a_start_uses_no_rate():
    queue = limited_queue(rate=1)
    keys = [b"a"] * 2
    finish(queue, *send(queue, keys))
    assert send(queue, keys) == [1]


def test_a_start_is_not_refunded_once_its_key_has_started_again():
    queue = limited_queue(rate=1)
    keys = [b"a"] * 2
    take(queue, keys)
    take(queue, keys, 1000)
    queue.requeue(0, 1, 1, 1, now_ms=1000, counts_attempt=False)
    assert send(queue, keys, 1000) == []


def test_an_event_that_its_key_has_gone_on_without_starts_only_within_the_rate():
    queue = limited_queue(rate=1)
    keys = [b"a"] * 2
    queue.limiter.waive(send(queue, keys), 0)
    assert take(queue, keys) == [1]
    assert not claim(queue, 0, 500)
    assert send(queue, keys, 1000) == [0]


@pytest.mark.parametrize(("rate", "next_ms"), [(0.5, 2000), (2, 500)])
def test_the_last_start_counts_under_a_changed_rate(rate, next_ms):
    queue = limited_queue(rate=1)
    keys = [b"a"] * 2
    take(queue, keys)
    queue.set_limits(KeyLimits(rate))
    assert take(queue, keys, next_ms - 1) == []
    assert take(queue, keys, next_ms) == [1]


def test_a_first_limit_counts_the_leases_whose_keys_were_not_kept(monkeypatch):
    monkeypatch.setattr(fair, "OWNERS_MAX", 0)
    queue = limited_queue()
    keys = [b"a", b"a", b"b"]
    read(queue, keys)
    queue.take(1, 1, 3, instant(0))
    assert take(limited_queue(queue, concurrency=1), keys) == [2]


def test_a_key_without_events_has_no_timer():
    queue = limited_queue(rate=1)
    finish(queue, *take(queue, [b"a"]))
    assert queue.next_event_ms(instant(0)) is None


@pytest.mark.parametrize("wall_ms", [0, 10**9])
def test_a_step_of_the_wall_clock_does_not_change_a_wait(wall_ms):
    queue = limited_queue(rate=1)
    take(queue, [b"a", b"a"], 50_000)
    assert not queue.has_work(2, Instant(wall_ms, monotonic(50_999)))
    assert queue.next_event_ms(Instant(wall_ms, monotonic(50_999))) == wall_ms + 1
    assert queue.has_work(2, Instant(wall_ms, monotonic(51_000)))


def test_the_rate_of_the_key_served_longest_ago_is_forgotten_first(monkeypatch):
    monkeypatch.setattr(key_rates, "PACED_MAX", 2)
    queue = limited_queue(rate=1)
    keys = [b"a", b"b", b"c"]
    take(queue, keys)
    assert [queue.is_at_limit(key, monotonic(0)) for key in keys] == [False, True, True]


def test_a_lease_of_a_former_leader_counts():
    before = FairQueue(POLICY, Cursor(0), {0: Retry(2, 0)})
    keys = [b"a", b"b", b"a", b"c"]
    before.withhold(RunSet([(1, 3)]), 0)
    queue = limited_queue(before, concurrency=1)
    assert take(queue, keys) == [3]
    queue.resume(2, 3, Lease(2, 1, 9), lambda _: False)
    queue.end_withholding()
    assert take(queue, keys) == [1]
    finish(queue, 2)
    assert take(queue, keys) == [0]


def test_a_queue_that_is_full_of_retries_keeps_the_limit():
    retries = dict.fromkeys((1, 2), Retry(2, 0))
    queue = limited_queue(FairQueue(RetryPolicy(max_waiting=2), Cursor(0), retries), concurrency=1)
    keys = [b"b", b"a", b"a"]
    assert take(queue, keys) == [1]
    assert take(queue, keys) == [0]
