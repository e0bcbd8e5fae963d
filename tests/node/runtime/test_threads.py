"""The thread pool: results, errors, cancellation and cleanup."""

import gc
import threading
import weakref
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.disk.threads import _THREADS, WorkerThreads

#: Timeout that turns a hang into a failure.
WAIT_S = 10


def in_trio(scenario: Callable[[WorkerThreads], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(WAIT_S):
            await scenario(WorkerThreads())

    trio.run(bounded)


def test_a_call_runs_in_another_thread_and_returns_its_result() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        assert await threads.run(divmod, 17, 5) == (3, 2)
        assert await threads.run(threading.get_ident) != threading.get_ident()

    in_trio(scenario)


def test_any_exception_is_raised_in_the_caller() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        error = SystemExit(3)

        def fail() -> None:
            raise error

        with pytest.raises(SystemExit) as caught:
            await threads.run(fail)
        assert caught.value is error
        assert await threads.run(int) == 0

    in_trio(scenario)


def test_sequential_calls_share_a_thread() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        assert len({await threads.run(threading.get_ident) for _ in range(10)}) == 1

    in_trio(scenario)


def test_a_cancelled_caller_waits_for_the_running_call() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        began = trio.Event()
        may_end = threading.Event()
        token = trio.lowlevel.current_trio_token()
        ended: list[bool] = []

        def work() -> bool:
            token.run_sync_soon(began.set)
            return may_end.wait(WAIT_S)

        async def wait(scope: trio.CancelScope) -> None:
            with scope:
                ended.append(await threads.run(work))

        async with trio.open_nursery() as nursery:
            scope = trio.CancelScope()
            nursery.start_soon(wait, scope)
            await began.wait()
            scope.cancel()
            await wait_all_tasks_blocked()
            assert not ended
            may_end.set()
        assert ended == [True]

    in_trio(scenario)


def test_an_already_cancelled_caller_starts_no_call() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        begun: list[int] = []
        with trio.CancelScope() as scope:
            scope.cancel()
            await threads.run(begun.append, 1)
        assert scope.cancelled_caught
        assert not begun

    in_trio(scenario)


def test_calls_beyond_the_limit_wait_for_a_thread() -> None:

    async def scenario(threads: WorkerThreads) -> None:
        full = threading.Barrier(_THREADS)
        idents: set[int] = set()

        def work() -> None:
            idents.add(threading.get_ident())
            full.wait(WAIT_S)

        async with trio.open_nursery() as nursery:
            for _ in range(2 * _THREADS):
                nursery.start_soon(threads.run, work)
        assert len(idents) == _THREADS

    in_trio(scenario)


@pytest.mark.soak
def test_threads_exit_when_the_pool_is_collected() -> None:
    found: list[threading.Thread] = []

    async def scenario(threads: WorkerThreads) -> None:
        found.append(await threads.run(threading.current_thread))

    in_trio(scenario)
    gc.collect()
    found[0].join(WAIT_S)
    assert not found[0].is_alive()


def test_an_idle_thread_keeps_nothing_alive() -> None:

    class Thing:
        pass

    async def scenario(threads: WorkerThreads) -> None:
        thing = Thing()
        last = weakref.ref(thing)
        await threads.run(id, thing)
        del thing
        await threads.run(int)  # By now the thread has dropped the first call.
        assert last() is None

    in_trio(scenario)


async def test_a_commit_that_hangs_is_reported_when_it_ends():
    released = threading.Event()
    ended = Future()
    WorkerThreads().start_commit(lambda: released.wait(WAIT_S), ended.set, block=True)
    assert not ended.is_set
    released.set()
    assert await ended.get() is None


@pytest.mark.parametrize("block", [False, True])
async def test_a_commit_reports_its_error(monkeypatch, block):
    monkeypatch.setattr("chronosdb.node.runtime.disk.threads.COMMIT_BLOCK_MS", 1000 * WAIT_S)
    errors = []
    ended = trio.Event()
    WorkerThreads().start_commit(
        lambda: 1 / 0, lambda error: (errors.append(error), ended.set()), block=block
    )
    assert ended.is_set() == block
    await ended.wait()
    assert [type(error) for error in errors] == [ZeroDivisionError]
