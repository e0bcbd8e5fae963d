"""A freeze ends, and leaves alone what a test has stopped."""

import os
import subprocess
import sys
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest

from tests.freezes.processes import descendants, frozen, is_stopped
from tests.support.waiting import blocking_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux's /proc")


@pytest.fixture
def family(request):
    """The ids of a shell, of its child and of its grandchild."""
    if request.config.getoption("--freeze") is not None:
        pytest.skip("the run's own freezer would stop these processes too")
    script = "sh -c 'sleep 600 & echo $$ $!; wait' & wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, process_group=0) as shell:
        yield shell.pid, *map(int, shell.stdout.readline().split())
        os.killpg(shell.pid, SIGKILL)


def send(pid, signals):
    for number in signals:
        os.kill(pid, number)
        blocking_until(lambda number=number: is_stopped(pid) == (number == SIGSTOP))


@pytest.mark.parametrize(
    ("before", "during", "stays_stopped"),
    [
        ([], [], False),
        ([], [SIGSTOP, SIGCONT], False),
        ([SIGSTOP], [], True),
        ([], [SIGSTOP], True),
        ([], [SIGSTOP, SIGCONT, SIGSTOP], True),
    ],
)
def test_a_freeze_ends_unless_a_test_has_stopped_the_process(family, before, during, stays_stopped):
    root, child, grandchild = family
    parents = descendants(root)
    assert parents == {child: root, grandchild: child}
    send(grandchild, before)
    with frozen(parents, [grandchild]):
        blocking_until(lambda: is_stopped(grandchild))
        assert not is_stopped(child)
        send(grandchild, during)
    assert [is_stopped(pid) for pid in family] == [False, False, stays_stopped]
