"""Epoch histories find the same common prefix as a record-by-record comparison."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.partition.views.epochs import EpochHistory, Extent, common_prefix_end

pytestmark = pytest.mark.long

#: A record: its epoch, and a number that no other record has.
_Log = list[tuple[int, int]]

#: Per epoch: the leader, its followers, records written, and records replicated.
_TERMS = st.lists(
    st.tuples(st.integers(0, 3), st.sets(st.integers(0, 3)), st.integers(1, 4), st.integers(0, 4)),
    max_size=12,
)


def _logs(terms: list[tuple[int, set[int], int, int]]) -> list[_Log]:
    """Build the logs that a sequence of leaders leaves on four replicas."""
    logs: list[_Log] = [[], [], [], []]
    for epoch, (leader, followers, count, reached) in enumerate(terms, 1):
        logs[leader] += [(epoch, n) for n in range(count)]
        for follower in followers - {leader}:
            if _common(logs[leader], logs[follower]) < len(logs[leader]) - count:
                # It catches up on what it lacked, before it gets any of the new ones.
                logs[follower] = logs[leader][: len(logs[leader]) - count]
            end = len(logs[leader]) - count + min(reached, count)
            logs[follower] = logs[leader][:end]
    return logs


def _common(one: _Log, other: _Log) -> int:
    pairs = zip(one, other, strict=False)
    return next((i for i, (a, b) in enumerate(pairs) if a != b), min(len(one), len(other)))


def _extent(log: _Log, start: int = 0) -> Extent:
    history = EpochHistory()
    for lsn in range(start, len(log)):
        history.note(log[lsn][0], lsn)
    return Extent(start, len(log), history.epoch_starts)


@settings(deadline=None)
@given(_TERMS)
def test_epochs_determine_the_common_prefix(terms: list[tuple[int, set[int], int, int]]) -> None:
    logs = _logs(terms)
    for leader in logs:
        for follower in logs:
            assert common_prefix_end(_extent(leader), _extent(follower)) == _common(
                leader, follower
            )


@settings(deadline=None)
@given(_TERMS, st.integers(0, 40), st.integers(0, 40))
def test_trimming_never_extends_the_common_prefix(
    terms: list[tuple[int, set[int], int, int]], start: int, other_start: int
) -> None:
    logs = _logs(terms)
    for leader in logs:
        for follower in logs:
            common = _common(leader, follower)
            mine = _extent(leader, min(start, common))
            other = _extent(follower, min(other_start, common))
            found = common_prefix_end(mine, other)
            if found is not None:
                assert found <= common
                assert found >= min(common, other.start_lsn)
            if found is not None and found < common:
                # Then they have no epoch in common that both still hold.
                assert found == other.start_lsn


@settings(deadline=None)
@given(_TERMS, st.integers(0, 40))
def test_a_truncated_history_matches_the_truncated_log(
    terms: list[tuple[int, set[int], int, int]], end: int
) -> None:
    for log in _logs(terms):
        history = EpochHistory(_extent(log).epoch_starts)
        history.truncate(end)
        assert history.epoch_starts == _extent(log[:end]).epoch_starts
        assert history.last == (log[:end][-1][0] if log[:end] else 0)


@settings(deadline=None)
@given(_TERMS, st.integers(0, 40))
def test_a_trimmed_history_matches_the_trimmed_log(
    terms: list[tuple[int, set[int], int, int]], start: int
) -> None:
    for log in _logs(terms):
        start = min(start, len(log))
        history = EpochHistory(_extent(log).epoch_starts)
        history.begin_at(start, keep=0)
        kept = [(epoch, max(lsn, start)) for epoch, lsn in history.epoch_starts]
        assert kept == [tuple(entry) for entry in _extent(log, start).epoch_starts] or start == len(
            log
        )
