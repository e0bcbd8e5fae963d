"""Shares one run of an expensive operation among concurrent callers."""

from collections.abc import Awaitable, Callable

import trio

from chronosdb.wire.errors import ChronosError


class _Round:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.passed = False
        self.error: ChronosError | None = None


class Barriers:
    """Lets concurrent callers share one execution of an async operation.

    A caller that arrives during an execution waits for the next one, so it sees no stale result.
    """

    def __init__(self, step: Callable[[], Awaitable[object]]) -> None:
        self._step = step
        #: The round that has not begun yet.
        self._next: _Round | None = None
        self._running = trio.Lock()

    async def wait(self) -> None:
        """Run the operation, or share a concurrent caller's execution, and wait for it to end.

        An execution that began before this call does not count.

        Raises:
            ChronosError: the operation failed.
        """
        while True:
            mine = self._next
            if mine is None:
                self._next = mine = _Round()
                await self._run(mine)
            else:
                await mine.done.wait()
            if mine.passed:
                return
            if mine.error is not None:
                raise type(mine.error)(mine.error.message)
            # The task that ran the round was cancelled; start another.

    async def _run(self, mine: _Round) -> None:
        try:
            async with self._running:
                self._next = None
                await self._step()
                mine.passed = True
        except ChronosError as error:
            mine.error = error
        finally:
            if self._next is mine:
                self._next = None
            mine.done.set()
