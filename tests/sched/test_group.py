"""GroupQueue against a model of each position's state, and its individual rules."""

from collections import defaultdict
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from chronosdb.sched import (
    ATTEMPTS_MAX,
    Cursor,
    Failure,
    Grant,
    GroupQueue,
    Instant,
    Retry,
    RetryPolicy,
)
from chronosdb.sched.group import EXPIRE_STEP, RELEASE_STEP
from tests.sched.clocks import instant, monotonic

if TYPE_CHECKING:
    from chronosdb.sched import Run

POLICY = RetryPolicy(max_attempts=2, ack_timeout_ms=10, backoff_ms=4, backoff_max_ms=8, jitter=0.0)
UNIVERSE = 30
run = st.tuples(st.integers(0, UNIVERSE), st.integers(1, 10)).map(lambda r: (r[0], r[0] + r[1]))
member = st.integers(1, 3)


def queue(policy: RetryPolicy = POLICY, low: int = 0) -> GroupQueue:
    return GroupQueue(policy, Cursor(low))


class GroupQueueAgainstDict(RuleBasedStateMachine):
    """The queue makes exactly the documented state transitions."""

    @initialize(low=st.integers(0, 3))
    def start(self, low: int) -> None:
        self.queue = queue(low=low)
        self.now_ms = 0
        self.end = low + 8
        self.low = low
        # Position -> ("leased", member, attempt, deadline) | ("waiting", attempt, due) |
        # ("parked",) | ("acked",) | ("settled",); absent: fresh.
        self.model: dict[int, tuple[Any, ...]] = dict.fromkeys(range(low), ("settled",))
        self.attempts: dict[int, list[int]] = defaultdict(list)
        self.failures: dict[int, int] = defaultdict(int)
        self.first_delivered = -1

    def of(self, *state: object) -> list[int]:
        return sorted(p for p, s in self.model.items() if s[: len(state)] == state)

    @rule(count=st.integers(1, 6))
    def fire(self, count: int) -> None:
        self.end = min(self.end + count, UNIVERSE)

    @rule(ms=st.integers(1, 12))
    def pass_time(self, ms: int) -> None:
        self.now_ms += ms

    @rule(member=member, limit=st.integers(0, 12), sent=st.integers(0, 12))
    def take(self, member: int, limit: int, sent: int) -> None:
        due = [p for p in self.of("waiting") if self.model[p][2] <= self.now_ms]
        fresh = [p for p in range(self.end) if p not in self.model]
        expected = [(p, self.model[p][1]) for p in due] + [(p, 1) for p in fresh]
        assert self.queue.has_work(self.end, instant(self.now_ms)) == bool(expected)
        grants = self.queue.take(member, limit, self.end, instant(self.now_ms))
        taken = [(p, grant.attempt) for grant in grants for p in range(grant.start, grant.stop)]
        assert taken == expected[:limit]
        if sent < len(taken):
            self.queue.undo_take(grants, sent, self.now_ms)
        for position, attempt in taken[:sent]:
            self.deliver(position, attempt)
            self.model[position] = ("leased", member, attempt, self.now_ms + 10)

    def deliver(self, position: int, attempt: int) -> None:
        if attempt == 1:
            assert position > self.first_delivered, "first deliveries are in position order"
            self.first_delivered = position
        self.attempts[position].append(attempt)
        assert self.attempts[position] == list(range(1, attempt + 1)), "attempts count up by one"

    @rule(run=run)
    def ack(self, run: Run) -> None:
        open_states = ("leased", "waiting", "parked")
        expected = [p for p in range(*run) if self.model.get(p, ("fresh",))[0] in open_states]
        acked = [p for piece in self.queue.ack(*run) for p in range(*piece)]
        assert acked == expected
        self.model |= dict.fromkeys(acked, ("acked",))

    @rule()
    def commit_acked(self) -> None:
        for position in self.of("acked"):
            self.queue.commit(position, position + 1)
            self.model[position] = ("settled",)

    @rule()
    def dead_letter_parked(self) -> None:
        parked = [p for piece in self.queue.parked() for p in range(*piece)]
        assert parked == self.of("parked")
        for start, stop in self.queue.parked():
            self.queue.commit(start, stop)
        self.model |= dict.fromkeys(parked, ("settled",))

    @rule(run=run, member=member, attempt=st.integers(1, 4), delay=st.none() | st.integers(0, 5))
    def fail(self, run: Run, member: int, attempt: int, delay: int | None) -> None:
        held = [p for p in self.of("leased", member, attempt) if p in range(*run)]
        failures = self.queue.fail(
            *run, member, attempt, now_ms=self.now_ms, unit=0.5, delay_ms=delay
        )
        self.check_failures(failures, held, delay)

    @rule()
    def expire(self) -> None:
        late = [p for p in self.of("leased") if self.model[p][3] <= self.now_ms]
        self.check_failures(self.queue.expire(instant(self.now_ms), 0.5), late, None)

    def check_failures(self, got: list[Failure], failed: list[int], delay: int | None) -> None:
        expected = []
        for position in failed:
            attempt = len(self.attempts[position])
            self.failures[position] += 1
            count = self.failures[position]
            if count >= POLICY.max_attempts:
                expected.append(Failure(position, attempt, None))
                self.model[position] = ("parked",)
            else:
                due_ms = self.now_ms + (POLICY.delay_ms(count, 0.5) if delay is None else delay)
                expected.append(Failure(position, attempt, Retry(attempt + 1, due_ms, count)))
                self.model[position] = ("waiting", attempt + 1, due_ms)
        assert got == expected

    @rule(member=member)
    def release(self, member: int) -> None:
        held = self.of("leased", member)
        released = self.queue.release(member, self.now_ms)
        assert sorted(p for piece in released for p in range(*piece)) == held
        for position in held:
            self.model[position] = ("waiting", len(self.attempts[position]) + 1, self.now_ms)

    @rule(run=run, member=member, attempt=st.integers(1, 4), ms=st.integers(0, 30))
    def extend(self, run: Run, member: int, attempt: int, ms: int) -> None:
        held = [p for p in self.of("leased", member, attempt) if p in range(*run)]
        until_ms = self.now_ms + ms
        assert self.queue.extend(*run, member, attempt, monotonic(until_ms)) == len(held)
        for position in held:
            later_ms = max(until_ms, self.model[position][3])
            self.model[position] = ("leased", member, attempt, later_ms)

    @rule(keep_retries=st.booleans())
    def restart(self, keep_retries: bool) -> None:
        """Restart the queue: leased positions and uncommitted acks become fresh."""
        cursor = Cursor.from_bytes(self.queue.cursor.to_bytes())
        retries = dict(self.queue.retries) if keep_retries else {}
        self.queue = GroupQueue(POLICY, cursor, retries)
        self.model = {
            p: s
            for p, s in self.model.items()
            if s[0] == "settled" or (s[0] == "waiting" and keep_retries)
        }
        for position in set(self.attempts) - set(self.model):
            del self.attempts[position]
            self.failures.pop(position, None)
        self.first_delivered = -1

    @invariant()
    def counts_agree(self) -> None:
        in_flight = [self.queue.in_flight(member) for member in (1, 2, 3)]
        assert in_flight == [len(self.of("leased", member)) for member in (1, 2, 3)]
        settled = [p for p in range(UNIVERSE + 10) if self.queue.cursor.is_settled(p)]
        assert settled == self.of("settled")
        assert self.queue.lag(self.end) == len(set(range(self.end)) - set(settled))
        assert self.queue.cursor.low >= self.low
        self.low = self.queue.cursor.low

    @invariant()
    def next_event_is_the_earliest_deadline_or_retry(self) -> None:
        self.queue.has_work(self.end, instant(self.now_ms))
        times = [self.model[p][3] for p in self.of("leased")]
        times += [due for p in self.of("waiting") if (due := self.model[p][2]) > self.now_ms]
        assert self.queue.next_event_ms(instant(0)) == min(times, default=None)

    def teardown(self) -> None:
        """Check that every fired position can eventually be settled."""
        if not hasattr(self, "queue"):
            return
        for _ in range(2 * POLICY.max_attempts):
            self.now_ms += 100
            self.queue.expire(instant(self.now_ms), 0.0)
            for grant in self.queue.take(1, UNIVERSE, self.end, instant(self.now_ms)):
                self.queue.ack(grant.start, grant.stop)
        self.queue.ack(0, self.end)
        self.queue.commit(0, self.end or 1)
        assert self.queue.lag(self.end) == 0
        assert not self.queue.has_work(self.end, instant(self.now_ms))


TestGroupQueue = GroupQueueAgainstDict.TestCase
TestGroupQueue.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def test_a_batch_is_one_grant_and_one_ack():
    group = queue()
    assert group.take(1, 500, 10_000, instant(0)) == [Grant(0, 500, 1)]
    assert group.ack(0, 500) == [(0, 500)]
    assert group.ack(0, 500) == []
    group.commit(0, 500)
    assert group.cursor.low == 500


def test_an_acked_event_is_not_settled_before_the_commit():
    group = queue()
    group.take(1, 10, 10, instant(0))
    group.ack(0, 10)
    assert group.lag(10) == 10
    assert not group.has_work(10, instant(10_000))
    group.commit(0, 10)
    assert group.lag(10) == 0


def test_a_late_ack_counts_after_the_lease_went_to_another_member():
    group = queue()
    group.take(1, 1, 1, instant(0))
    group.expire(instant(10), 0.0)
    assert group.take(2, 1, 1, instant(14)) == [Grant(0, 1, 2)]
    assert group.ack(0, 1) == [(0, 1)]
    assert group.in_flight(2) == 0
    assert group.expire(instant(1_000), 0.0) == []


def test_an_ack_in_pieces_covers_leases_retries_and_settled_positions():
    group = queue()
    group.take(1, 6, 10, instant(0))
    group.fail(2, 4, 1, 1, now_ms=0, unit=0.0)
    group.ack(5, 6)
    group.commit(5, 6)
    assert group.ack(0, 10) == [(0, 5)]
    assert dict(group.retries) == {}


def test_an_ack_of_undelivered_positions_is_ignored():
    group = queue()
    group.take(1, 5, 10, instant(0))
    assert group.ack(3, 10) == [(3, 5)]
    assert group.take(1, 5, 10, instant(0)) == [Grant(5, 10, 1)]


def test_an_ack_below_end_counts_for_deliveries_from_before_a_restart():
    group = queue()
    assert group.ack(3, 5) == []
    assert group.ack(3, 99, end=5) == [(3, 5)]
    assert group.take(1, 9, 7, instant(0)) == [Grant(0, 3, 1), Grant(5, 7, 1)]


def test_settled_runs_above_the_low_mark_are_skipped_after_a_restart():
    cursor = Cursor()
    cursor.settle(2, 4)
    cursor.settle(5, 6)
    group = GroupQueue(POLICY, cursor)
    assert group.take(1, 4, 9, instant(0)) == [Grant(0, 2, 1), Grant(4, 5, 1), Grant(6, 7, 1)]


def test_a_grant_that_skips_settled_runs_is_followed_by_the_next_position():
    cursor = Cursor()
    cursor.settle(2, 4)
    group = GroupQueue(POLICY, cursor)
    assert group.take(1, 3, 9, instant(0)) == [Grant(0, 2, 1), Grant(4, 5, 1)]
    assert group.take(2, 9, 9, instant(0)) == [Grant(5, 9, 1)]


def test_a_commit_without_an_ack_ends_leases_retries_and_parking():
    group = queue(RetryPolicy(max_attempts=2))
    group.take(1, 9, 9, instant(0))
    group.fail(0, 3, 1, 1, now_ms=0, unit=0.0, delay_ms=0)
    group.take(1, 2, 9, instant(0))
    group.fail(0, 2, 1, 2, now_ms=0, unit=0.0)
    assert group.parked() == [(0, 2)]
    assert list(group.retries) == [2]
    assert group.in_flight(1) == 6
    group.commit(0, 9)
    assert group.parked() == []
    assert list(group.retries) == []
    assert group.in_flight(1) == 0
    assert group.cursor.low == 9


def test_a_position_committed_before_delivery_is_never_leased():
    group = queue()
    group.commit(2, 4)
    assert group.take(1, 9, 6, instant(0)) == [Grant(0, 2, 1), Grant(4, 6, 1)]


def test_a_nack_with_a_delay_waits_that_long():
    group = queue()
    group.take(1, 1, 1, instant(0))
    failures = group.fail(0, 1, 1, 1, now_ms=5, unit=0.0, delay_ms=100)
    assert failures == [Failure(0, 1, Retry(2, 105, 1))]
    assert group.take(1, 1, 1, instant(104)) == []
    assert group.take(1, 1, 1, instant(105)) == [Grant(0, 1, 2)]


def test_only_the_holder_of_that_attempt_can_nack():
    group = queue()
    group.take(1, 1, 1, instant(0))
    assert group.fail(0, 1, 2, 1, now_ms=0, unit=0.0) == []
    assert group.fail(0, 1, 1, 2, now_ms=0, unit=0.0) == []
    assert group.fail(0, 1, 1, 0, now_ms=0, unit=0.0) == []
    assert group.in_flight(1) == 1


def test_the_last_attempt_parks_and_a_late_ack_still_saves_it():
    group = queue(RetryPolicy(max_attempts=1))
    group.take(1, 2, 2, instant(0))
    failures = group.fail(0, 2, 1, 1, now_ms=0, unit=0.0)
    assert failures == [Failure(0, 1, None), Failure(1, 1, None)]
    assert group.parked() == [(0, 2)]
    assert group.ack(1, 2) == [(1, 2)]
    assert group.parked() == [(0, 1)]
    assert group.take(1, 2, 2, instant(10**9)) == []


def test_a_disconnect_counts_as_a_delivery_but_not_as_a_failure():
    group = queue(RetryPolicy(max_attempts=2, jitter=0.0))
    for attempt in (1, 2, 3):
        assert group.take(1, 1, 1, instant(0)) == [Grant(0, 1, attempt)]
        assert group.release(1, 0) == [(0, 1)]
    group.take(1, 1, 1, instant(0))
    assert group.fail(0, 1, 1, 4, now_ms=0, unit=0.0) == [Failure(0, 4, Retry(5, 1000, 1))]
    group.take(1, 1, 1, instant(1000))
    assert group.release(1, 1000) == [(0, 1)]
    group.take(1, 1, 1, instant(1000))
    assert group.fail(0, 1, 1, 6, now_ms=0, unit=0.0) == [Failure(0, 6, None)]


def test_untake_preserves_the_failure_count():
    group = queue()
    group.take(1, 2, 2, instant(0))
    group.fail(0, 2, 1, 1, now_ms=0, unit=0.0, delay_ms=0)
    group.undo_take(group.take(1, 2, 2, instant(0)), 1, 0)
    assert group.take(1, 2, 2, instant(0)) == [Grant(1, 2, 2)]
    assert group.fail(0, 2, 1, 2, now_ms=0, unit=0.0) == [Failure(0, 2, None), Failure(1, 2, None)]


def test_attempt_numbers_saturate():
    group = GroupQueue(POLICY, Cursor(), {0: Retry(ATTEMPTS_MAX - 1, 0)})
    for attempt in (ATTEMPTS_MAX - 1, ATTEMPTS_MAX, ATTEMPTS_MAX):
        assert group.take(1, 1, 1, instant(0)) == [Grant(0, 1, attempt)]
        group.release(1, 0)


def test_a_new_policy_holds_for_the_next_decision():
    group = queue(RetryPolicy(max_attempts=9))
    group.take(1, 1, 1, instant(0))
    group.policy = RetryPolicy(max_attempts=1, ack_timeout_ms=7)
    assert group.expire(instant(30_000), 0.0) == [Failure(0, 1, None)]
    group.take(1, 1, 2, instant(0))
    assert group.next_event_ms(instant(0)) == 7


def test_a_retry_above_the_committed_end_is_not_sent():
    group = GroupQueue(POLICY, Cursor(), {5: Retry(2, 0)})
    assert group.take(1, 9, 3, instant(0)) == [Grant(0, 3, 1)]
    assert group.take(1, 9, 6, instant(0)) == [Grant(5, 6, 2), Grant(3, 5, 1)]


def test_a_saved_retry_of_a_settled_position_is_ignored():
    group = GroupQueue(POLICY, Cursor(3), {1: Retry(2, 0)})
    assert group.take(1, 9, 4, instant(0)) == [Grant(3, 4, 1)]


def test_retries_of_unequal_attempts_are_separate_grants():
    retries = {0: Retry(2, 0), 1: Retry(2, 0), 2: Retry(3, 0), 4: Retry(3, 0)}
    group = GroupQueue(POLICY, Cursor(), retries)
    assert group.take(1, 4, 5, instant(0)) == [Grant(0, 2, 2), Grant(2, 3, 3), Grant(4, 5, 3)]


@pytest.mark.long
def test_a_backlog_settled_in_the_wrong_order_ends_as_one_low_mark():
    group = queue()
    group.take(1, 20_000, 20_000, instant(0))
    for position in [*range(1, 20_000, 2), *range(0, 20_000, 2)]:
        assert group.ack(position, position + 1) == [(position, position + 1)]
        group.commit(position, position + 1)
    assert group.cursor.to_bytes() == Cursor(20_000).to_bytes()


@pytest.mark.parametrize("crashed", [False, True])
def test_many_leases_are_taken_back_in_steps_and_keep_their_order(crashed):
    group = queue()
    count = 3 * RELEASE_STEP
    for position in range(2 * count):
        group.take(1 + position % 2, 1, 9999, instant(0))
    assert group.crash(1, 0, 0.0) == [] if crashed else group.release(1, 0)
    assert group.ack(2 * count - 2, 2 * count - 1)
    for left in (2 * RELEASE_STEP - 1, RELEASE_STEP - 1):
        assert group.in_flight(1) == left
        assert group.next_event_ms(instant(0)) == 0
        assert not group.has_work(9999, instant(0))
        assert group.take(3, 1, 9999, instant(0)) == []
        assert group.expire(instant(0), 0.0) == []
    assert group.in_flight(1) == 0
    assert group.in_flight(2) == count
    assert group.next_event_ms(instant(0)) == 0
    again = [Grant(position, position + 1, 2) for position in range(0, 2 * count - 2, 2)]
    assert group.take(3, count, 9999, instant(0)) == [*again, Grant(2 * count, 2 * count + 1, 1)]
    assert bool(group.suspects) == crashed


def test_a_crash_reports_its_failure_at_once_behind_many_leases():
    group = queue()
    last = 2 * RELEASE_STEP
    group.suspects.escalate(last, last + 1)
    group.suspects.escalate(last, last + 1)
    for _ in range(last + 1):
        group.take(1, 1, 9999, instant(0))
    assert [failure.position for failure in group.crash(1, 0, 0.0)] == [last]


def test_many_leases_expire_in_steps():
    group = queue()
    count = 3 * EXPIRE_STEP
    while group.take(1, 256, count, instant(0)):
        pass
    steps = []
    while group.next_event_ms(instant(0)) == 10:
        steps.append([failure.position for failure in group.expire(instant(10), 0.0)])
    assert max(map(len, steps)) <= EXPIRE_STEP
    assert [position for step in steps for position in step] == list(range(count))


def test_many_retries_become_due_in_steps_and_in_order():
    group = queue()
    count = 100_000
    group.take(1, count, count, instant(0))
    group.release(1, 5)
    assert group.take(2, 10, count, instant(5)) == [Grant(0, 10, 2)]
    assert group.next_event_ms(instant(0)) == 5
    assert group.has_work(count, instant(5))
    assert group.next_event_ms(instant(0)) == 15


def test_an_event_stays_given_up_until_its_dead_letter_is_committed() -> None:
    group = queue()
    group.take(1, 2, 2, instant(0))
    group.fail(0, 1, 1, 1, now_ms=0, unit=0.0, final=True)
    group.ack(0, 2)
    assert group.is_parked(0) is False
    assert group.is_given_up(0) is True
    assert group.is_given_up(1) is False
    group.commit(0, 2)
    assert not group.is_given_up(0)


@pytest.mark.parametrize("wall_ms", [-(10**9), 10**9])
def test_a_lease_ends_by_the_monotonic_clock_alone(wall_ms):
    group = GroupQueue(RetryPolicy(ack_timeout_ms=10), Cursor(0))
    group.take(1, 1, 1, instant(0))
    assert group.expire(Instant(wall_ms, monotonic(9)), 0.0) == []
    assert group.next_event_ms(Instant(wall_ms, monotonic(9))) == wall_ms + 1
    assert len(group.expire(Instant(wall_ms, monotonic(10)), 0.0)) == 1
