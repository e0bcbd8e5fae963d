"""The rules that tell a slow disk, and a node that keeps failing, from the others."""

import pytest

from chronosdb.node.controller.failure_history import FailureHistory
from chronosdb.node.controller.slow_disks import SlowDisks


def report(disks, start_s, stop_s, **delays_ms):
    for quarter in range(4 * start_s, 4 * stop_s):
        for node, ms in delays_ms.items():
            disks.record(node, ms, quarter / 4)
    return disks.slow(stop_s)


@pytest.mark.parametrize(
    ("a", "b", "c", "slow"),
    [
        (3000, 1, 1, {"a"}),
        (200, 1, 1, set()),
        (3000, 400, 400, set()),
        (3000, 3000, 1, set()),
        (3000, None, None, set()),
    ],
)
def test_a_disk_is_slow_only_compared_with_measured_peers(a, b, c, slow):
    assert report(SlowDisks(1.5), 0, 4, a=a, b=b, c=c) == slow


def test_brief_stalls_do_not_add_up():
    disks = SlowDisks(1.5)
    for start_s in range(0, 30, 3):
        assert not report(disks, start_s, start_s + 2, a=1000, b=1, c=1)
        report(disks, start_s + 2, start_s + 3, a=1, b=1, c=1)


def test_a_disk_recovers_only_by_measurements_well_below_the_limit():
    disks = SlowDisks(1.5)
    report(disks, 0, 4, a=300, b=1, c=1)
    assert report(disks, 4, 20, a=200, b=1, c=1)
    assert report(disks, 20, 40, a=None, b=1, c=1)
    assert report(disks, 40, 44, a=1, b=1, c=1)
    assert disks.wants_probes(44)
    assert not report(disks, 44, 50, a=1, b=1, c=1)
    assert not disks.wants_probes(50)


def test_the_delay_grows_to_a_limit_and_failures_are_forgotten():
    history = FailureHistory(5)
    delays_s = []
    for _ in range(7):
        history.add("a", 0)
        delays_s.append(history.delays_s("abc", 0).get("a"))
    assert delays_s == [None, 15, 45, 135, 405, 600, 600]
    assert not history.delays_s("abc", 3600)


def test_failures_of_all_nodes_delay_none():
    history = FailureHistory(5)
    for node in "abc" * 5:
        history.add(node, 0)
    assert not history.delays_s("abc", 0)


def test_the_nodes_of_a_machine_have_one_disk():
    machine_of = {"a1": "a", "a2": "a", "a3": "a"}
    slow_a = report(SlowDisks(1.5, lambda: machine_of), 0, 4, a1=3000, a2=3000, a3=3000, b=1, c=1)
    assert slow_a == set(machine_of)
    assert not report(SlowDisks(1.5, lambda: machine_of), 0, 4, a1=1, a2=1, a3=1, b=3000, c=3000)
