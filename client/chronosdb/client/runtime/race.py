"""Concurrent attempts to open a connection, of which the first to succeed counts."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import anyio

from chronosdb.client.runtime.extra_tries import ExtraTries

#: The head start of each IP address of a name over the next, as in Happy Eyeballs.
_STAGGER_S: Final = 0.25

type Attempt[T] = Callable[[], Awaitable[T]]
#: Begins an attempt, and returns an event that is set if it fails.
type _Start[T] = Callable[[Attempt[T]], anyio.Event]


class Race[T, E: Exception]:
    """One race between attempts that fail with `kind`.

    `discard` closes a connection that came second. If all attempts fail, `explain` gets their errors
    in the order of their starts, and returns the one to raise.
    """

    def __init__(
        self,
        kind: type[E],
        discard: Callable[[T], Awaitable[None]],
        explain: Callable[[list[E]], E],
    ) -> None:
        self._kind = kind
        self._discard = discard
        self._explain = explain
        self._failures: dict[anyio.Event, E | None] = {}
        self._scope = anyio.CancelScope()
        self._final: E | None = None

    def give_up(self, error: E) -> None:
        """End the race with an attempt's error, without waiting for the other attempts."""
        self._final = error
        self._scope.cancel()

    async def staggered(self, attempts: Sequence[Attempt[T]]) -> T:
        """Begin each attempt when the one before has failed or is slow."""

        async def plan(start: _Start[T]) -> None:
            for attempt in attempts:
                with anyio.move_on_after(_STAGGER_S):
                    await start(attempt).wait()
            for failed in self._failures:
                await failed.wait()

        return await (attempts[0]() if len(attempts) == 1 else self._run(plan))

    async def repeated(self, attempt: Attempt[T], tries: ExtraTries) -> T:
        """Begin an attempt again when it has failed or is slow, as far as `tries` allows."""

        async def plan(start: _Start[T]) -> None:
            began_s = anyio.current_time()
            await tries.wait(start(attempt), 0)
            while tries.take():
                await tries.wait(start(attempt), anyio.current_time() - began_s)
            for failed in self._failures:
                await failed.wait()

        return await self._run(plan)

    async def with_fallback(
        self, first: Attempt[T], fallback: Attempt[T], head_start_s: float, tries: ExtraTries | None
    ) -> T:
        """Begin `fallback` when `first` has failed or has used its head start.

        With `tries`, repeat it for as long as one of these two attempts hangs. That is an extra try
        unless the one before has failed.
        """

        async def plan(start: _Start[T]) -> None:
            first_failed = start(first)
            with anyio.move_on_after(head_start_s):
                await first_failed.wait()
            latest = start(fallback)
            heard_s = anyio.current_time()
            for failed in (first_failed, latest):
                while tries is not None and not failed.is_set():
                    await tries.wait(failed, anyio.current_time() - heard_s)
                    if latest.is_set():
                        heard_s = anyio.current_time()
                    if not failed.is_set() and (latest.is_set() or tries.take()):
                        latest = start(fallback)
                await failed.wait()

        return await self._run(plan)

    async def _run(self, plan: Callable[[_Start[T]], Awaitable[None]]) -> T:
        """Run the attempts that `plan` begins, until one succeeds or `plan` returns."""
        opened: list[T] = []

        async def run(attempt: Attempt[T], failed: anyio.Event) -> None:
            try:
                opened.append(await attempt())
            except self._kind as error:
                self._failures[failed] = error
                failed.set()
            else:
                tasks.cancel_scope.cancel()

        def start(attempt: Attempt[T]) -> anyio.Event:
            failed = anyio.Event()
            self._failures[failed] = None
            tasks.start_soon(run, attempt, failed)
            return failed

        try:
            async with anyio.create_task_group() as tasks:
                self._scope = tasks.cancel_scope
                await plan(start)
                tasks.cancel_scope.cancel()
            if opened:
                return opened.pop(0)
            raise self._final or self._explain(
                [error for error in self._failures.values() if error is not None]
            )
        finally:
            self._final = None
            self._failures.clear()  # Their tracebacks refer to this object.
            with anyio.CancelScope(shield=True):
                for surplus in opened:
                    await self._discard(surplus)
