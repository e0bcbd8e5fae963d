"""The result cache and its limits."""

from chronosdb.raft import Result, Status
from chronosdb.raft.limits import RESULTS_PER_SESSION_MAX, SESSIONS_MAX
from chronosdb.raft.machine.sessions import Sessions


def _result(n: int) -> Result:
    return Result(Status.OK, id=n)


def test_results_may_be_cached_out_of_order():
    sessions = Sessions()
    for seq in (1, 3, 2):
        assert sessions.cached_result("c", seq) is None
        sessions.remember("c", seq, _result(seq))
    assert [sessions.cached_result("c", seq) for seq in (1, 2, 3, 4)] == [
        *map(_result, (1, 2, 3)),
        None,
    ]
    assert sessions.cached_result("d", 1) is None


def test_an_evicted_result_is_stale():
    sessions = Sessions()
    for seq in range(1, RESULTS_PER_SESSION_MAX + 2):
        sessions.remember("c", seq, _result(seq))
    evicted = sessions.cached_result("c", 1)
    assert evicted is not None
    assert evicted.status is Status.STALE
    assert sessions.cached_result("c", 2) == _result(2)


def test_the_least_recently_active_client_is_evicted_first():
    sessions = Sessions()
    for n in range(SESSIONS_MAX):
        sessions.remember(f"c{n}", 1, _result(n))
    sessions.remember("c0", 2, _result(0))
    sessions.remember("new", 1, _result(1))
    assert sessions.cached_result("c1", 1) is None
    assert sessions.cached_result("c0", 1) == _result(0)


def test_the_order_of_use_survives_a_snapshot():
    sessions = Sessions()
    for name in ("b", "a", "c", "b"):
        sessions.remember(name, 1 + (sessions.cached_result(name, 1) is not None), _result(1))
    copy = Sessions.from_plain(sessions.to_plain())
    assert copy.to_plain() == sessions.to_plain()
    assert [row[0] for row in copy.to_plain()] == ["a", "c", "b"]
