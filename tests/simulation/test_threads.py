"""Worker threads that take turns with the event loop."""

import threading

import pytest
import trio

from chronosdb.testing.memory_disk import MemoryDisk, PowerCut
from tests.simulation.threads import SteppedThreads
from tests.simulation.virtual_time import in_virtual_time


def slow_threads(disk: MemoryDisk) -> SteppedThreads:
    """Return worker threads for which each disk call takes one second."""
    threads = SteppedThreads(lambda _: 1.0)
    disk.overheard = lambda call, _: threads.on_disk_call(call)
    return threads


def write_and_sync(disk: MemoryDisk) -> str:
    file = disk.open("/f", create=True)
    file.pwrite([b"data"], 0)
    file.fdatasync()
    return "done"


@in_virtual_time
async def test_the_event_loop_runs_between_disk_calls() -> None:
    """A worker pauses before each disk call, so its partial work is visible."""
    disk = MemoryDisk()
    threads = slow_threads(disk)
    results: list[str] = []

    async def work() -> None:
        results.append(await threads.run(write_and_sync, disk))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        await trio.sleep(1.5)
        assert disk.exists("/f")
        assert disk.size("/f") == 0
        await trio.sleep(1)
        assert disk.size("/f") == 4
        assert results == []
    assert results == ["done"]
    assert trio.current_time() == 3.0
    threads.close()


@in_virtual_time
async def test_a_cancelled_caller_waits_for_the_worker() -> None:
    disk = MemoryDisk()
    threads = slow_threads(disk)
    with trio.move_on_after(1.5):
        await threads.run(write_and_sync, disk)
    assert trio.current_time() == 3.0
    assert disk.size("/f") == 4
    threads.close()


@in_virtual_time
async def test_a_kill_stops_the_worker_immediately() -> None:
    """The current write may be partly applied, and no later call runs."""
    disk = MemoryDisk()
    threads = slow_threads(disk)
    with trio.CancelScope() as life:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(threads.run, write_and_sync, disk)
            await trio.sleep(1.5)
            threads.kill()
            life.cancel()
    assert disk.calls == ["open"]
    assert disk.size("/f") < 4
    assert trio.current_time() == 1.5
    with pytest.raises(PowerCut):
        await threads.run(write_and_sync, disk)


@in_virtual_time
async def test_an_exception_reaches_the_caller_and_the_worker_is_reusable() -> None:
    disk = MemoryDisk()
    threads = slow_threads(disk)
    disk.fail_at(2)
    with pytest.raises(OSError, match="Input/output"):
        await threads.run(write_and_sync, disk)
    assert await threads.run(write_and_sync, disk) == "done"
    threads.close()


@in_virtual_time
async def test_work_runs_inline_when_the_disk_has_no_latency() -> None:
    threads = SteppedThreads(None)
    began_s = trio.current_time()
    assert await threads.run(threading.get_ident) == threading.get_ident()
    assert trio.current_time() == began_s
    threads.kill()
    with pytest.raises(PowerCut):
        await threads.run(threading.get_ident)
