"""Key order in `KeyedQueue`, checked against the rule itself under random operations."""

import pytest

from chronosdb.sched import Cursor, KeyedQueue, RetryPolicy, keyed
from chronosdb.testing.random_source import Random
from tests.sched.clocks import instant

POLICY = RetryPolicy(ack_timeout_ms=50, max_attempts=3, backoff_ms=5, backoff_max_ms=5)


def take(queue, keys, member=1, now_ms=0, limit=10_000, *, buffered=False) -> dict[int, int]:
    """Supply the wanted keys; return the attempt number of each position that is then leased."""
    while run := queue.keys_wanted(0, len(keys)):
        queue.add_keys(run[0], keys[slice(*run)])
    grants = queue.take(member, limit, len(keys), instant(now_ms), buffered=buffered)
    return {position: g.attempt for g in grants for position in range(g.start, g.stop)}


def settle(queue, position, member=1) -> None:
    for run in queue.ack(position, position + 1, member=member):
        queue.commit(*run)


def test_a_key_is_blocked_until_the_ack_is_durable():
    queue = KeyedQueue(POLICY, Cursor())
    keys = [b"a", b"a", None, None, b"b"]
    assert list(take(queue, keys)) == [0, 2, 3, 4]
    queue.ack(0, 1)
    assert take(queue, keys) == {}
    queue.commit(0, 1)
    assert take(queue, keys) == {1: 1}


@pytest.mark.parametrize(
    "finish",
    [
        lambda queue: settle(queue, 0, member=2),
        lambda queue: queue.fail(0, 1, 2, 2, now_ms=60, unit=0),
        lambda queue: queue.release(2, 60),
        lambda queue: queue.crash(2, 60, 0),
        lambda queue: queue.expire(instant(110), 0),
    ],
)
def test_a_late_ack_leaves_the_key_blocked_until_the_redelivery_ends(finish):
    queue = KeyedQueue(POLICY, Cursor())
    keys = [b"a", b"a"]
    take(queue, keys)
    queue.expire(instant(50), 0)
    assert take(queue, keys, 2, 60) == {0: 2}
    settle(queue, 0, member=1)
    assert take(queue, keys, 1, 60) == {}
    finish(queue)
    assert take(queue, keys, 1, 200) == {1: 1}


@pytest.mark.parametrize(("limit", "keys"), [("KEYS_MAX", b"abc"), ("BLOCKED_MAX", b"aaab")])
def test_reading_keys_pauses_at_a_memory_limit(monkeypatch, limit, keys):
    monkeypatch.setattr(keyed, limit, 2)
    queue = KeyedQueue(POLICY, Cursor())
    keys = [bytes([key]) for key in keys]
    assert len(keys) - 1 not in take(queue, keys)
    assert queue.is_paused
    settle(queue, 0)
    assert len(keys) - 1 in take(queue, keys)


@pytest.mark.parametrize("seed", range(20))
def test_random_failures_and_restarts_keep_key_order_and_finish(seed):
    r = Random(seed)
    cursor = Cursor()
    keys = [r.choice((None, b"a", b"b", b"c", b"d" * 40, b"d" * 41)) for _ in range(60)]
    queue = KeyedQueue(POLICY, cursor)
    held = []
    acked = []
    for now_ms in range(0, 10_000, 5):
        member = r.randint(1, 3)
        choice = r.random()
        queue.expire(instant(now_ms), 0)
        for position, attempt in take(queue, keys, member, now_ms, 3, buffered=member > 1).items():
            earlier = [p for p in range(position) if keys[p] and keys[p] == keys[position]]
            assert all(map(cursor.is_settled, earlier))
            assert not cursor.is_settled(position)
            held.append((position, position + 1, member, attempt))
        if choice < 0.02:
            queue = KeyedQueue(POLICY, cursor, queue.retries)
            acked = []
        elif choice < 0.05:
            queue.crash(member, now_ms, 0)
        elif choice < 0.3:
            acked += [run for parked in queue.parked() for run in queue.ack(*parked)]
            while acked:
                queue.commit(*acked.pop())
        elif held:
            lease = held.pop(r.randrange(len(held)))
            if choice < 0.45:
                queue.fail(*lease, now_ms=now_ms, unit=0)
            elif choice < 0.55:
                queue.requeue(*lease, now_ms=now_ms, counts_attempt=None)
            else:
                acked += queue.ack(*lease[:2], len(keys), lease[2])
    assert cursor.low == len(keys)


def test_a_transaction_that_overlaps_a_late_ack_blocks_no_key():
    queue = KeyedQueue(POLICY, Cursor())
    keys = [b"a", b"b", b"a", b"b"]
    take(queue, keys)
    queue.expire(instant(50), 0)
    take(queue, keys, 2, 60)
    [late] = queue.ack(0, 2, member=1)
    queue.ack(0, 1)  # Member 2's transaction was already being written.
    queue.commit(0, 1)
    queue.commit(*late)
    assert take(queue, keys, 1, 60) == {2: 1}
    settle(queue, 1, member=2)
    assert take(queue, keys, 1, 60) == {3: 1}
