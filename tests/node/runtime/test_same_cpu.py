"""A blocking call borrows the caller's CPU, and leaves no thread confined to it."""

from __future__ import annotations

import errno
import os
import threading

import pytest
import trio

from chronosdb.node.runtime.loop_reads import ReadStalled
from chronosdb.node.runtime.same_cpu import SameCpu
from chronosdb.node.runtime.threads import WorkerThreads

CPUS = os.sched_getaffinity(0)
pytestmark = pytest.mark.skipif(len(CPUS) < 2, reason="needs two CPUs")


def own_cpus():
    return os.sched_getaffinity(0)


@pytest.fixture
def sleeper():
    """The id of a thread that sleeps during the test."""
    wake = threading.Event()
    thread = threading.Thread(target=wake.wait)
    thread.start()
    yield thread.native_id
    wake.set()
    thread.join()
    os.sched_setaffinity(0, CPUS)


def test_each_thread_is_woken_on_one_cpu(sleeper):
    same_cpu = SameCpu(sleeper)
    assert len(os.sched_getaffinity(sleeper)) == 1
    same_cpu.worker_ends()
    assert len(own_cpus()) == 1


def test_the_call_and_its_caller_may_use_all_their_cpus():
    assert trio.run(WorkerThreads().run_inline, own_cpus) == CPUS
    assert own_cpus() == CPUS


def test_a_call_that_ends_late_does_not_confine_its_caller():
    disk = threading.Event()
    with pytest.raises(ReadStalled) as stalled:
        WorkerThreads().read_briefly(disk.wait)
    disk.set()
    trio.run(stalled.value.wait)
    assert own_cpus() == CPUS


@pytest.mark.usefixtures("sleeper")
def test_the_cpus_that_an_operator_chose_are_kept():
    threads = WorkerThreads()
    trio.run(threads.run_inline, int)
    os.sched_setaffinity(0, {max(CPUS)})
    assert trio.run(threads.run_inline, own_cpus) == own_cpus() == {max(CPUS)}


def test_calls_work_where_the_system_refuses_affinities(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "sched_setaffinity", refuse)
    monkeypatch.setattr(os, "sched_getaffinity", refuse)
    assert trio.run(WorkerThreads().run_inline, divmod, 17, 5) == (3, 2)
