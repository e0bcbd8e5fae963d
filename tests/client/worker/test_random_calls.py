"""Random nests of task groups, shields, tasks and cleanups, cancelled in any round of the loop (I37)."""

import asyncio
from random import Random

import anyio
import pytest

from chronosdb.client.worker.call_scope import CallScope
from chronosdb.client.worker.endings import UNFINISHED

KINDS = ("sequence", "group", "group", "asyncio_group", "shield", "task", "cleanup", "process")


def draw(rng, depth=4):
    """Return a number of rounds to wait for, or a kind of construct and its two parts."""
    if not depth or rng.random() < 0.2:
        return rng.randrange(12)
    return rng.choice(KINDS), draw(rng, depth - 1), draw(rng, depth - 1)


class Call:
    """Runs a program. None of its parts catches a cancellation."""

    def __init__(self):
        self.is_interrupted = False

    async def run(self, program):
        if isinstance(program, tuple):
            kind, *parts = program
            await getattr(self, kind)(*parts)
            return
        try:
            for _ in range(program):
                await _round()
        except asyncio.CancelledError:
            self.is_interrupted = True
            raise

    async def sequence(self, first, second):
        await self.run(first)
        await self.run(second)

    async def group(self, subtask, body):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.run, subtask)
            await self.run(body)

    async def asyncio_group(self, subtask, body):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.run(subtask))
            await self.run(body)

    async def shield(self, inside, after):
        with anyio.CancelScope(shield=True):
            await self.run(inside)
        await self.run(after)

    async def task(self, inside, after):
        await asyncio.create_task(self.run(inside))
        await self.run(after)

    async def cleanup(self, work, cleanup):
        try:
            await self.run(work)
        finally:
            await self.run(cleanup)

    async def process(self, work, _unused):
        """Do as `anyio.run_process`, which reads its pipes in a task group and then reaps."""
        await self.cleanup(("group", work, work), ("shield", 2, 2))


def _round():
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    loop.call_soon(lambda: future.done() or future.set_result(None))
    return future


async def _is_lost(program, rounds):
    """Tell whether a call would be acked although a part of it was interrupted."""
    call = Call()
    scope = CallScope(asyncio.current_task())

    async def cancel():
        for _ in range(rounds):
            await asyncio.sleep(0)
        scope.cancel()

    canceller = asyncio.create_task(cancel())
    with scope.outer, scope.inner:
        try:
            await scope.run(call.run(program))
        except asyncio.CancelledError:
            return False
        finally:
            canceller.cancel()
    return call.is_interrupted and scope.ending not in UNFINISHED


@pytest.mark.long
@pytest.mark.parametrize(
    "seeds",
    [range(300), pytest.param(range(300, 10_000), marks=pytest.mark.long)],
    ids=["few", "many"],
)
def test_no_interrupted_call_is_acked(seeds):
    async def main():
        for seed in seeds:
            rng = Random(seed)
            case = draw(rng), rng.randrange(30)
            assert not await asyncio.create_task(_is_lost(*case)), case

    asyncio.run(main())
