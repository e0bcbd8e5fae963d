"""Timeouts of one length for many waits, which cost far less than a cancel scope for each."""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal

#: How many waits end before other tasks run.
_BATCH: Final = 16


@final
class Timeouts:
    """Calls back the waits that last too long. Their deadlines come in order, so a queue will do."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._deadlines = OrderedDict[Callable[[], None], float]()
        #: Reads trio's clock; None unless `_run` is running.
        self._now_s: Callable[[], float] | None = None
        self._sleeping = trio.CancelScope()

    def start(self, on_timeout: Callable[[], None]) -> None:
        """Call `on_timeout` after the timeout, unless `stop` comes first."""
        if self._now_s is None:
            self._now_s = trio.lowlevel.current_clock().current_time
            trio.lowlevel.spawn_system_task(self._run)
        self._deadlines[on_timeout] = self._now_s() + self.timeout_s

    def restart(self, on_timeout: Callable[[], None]) -> None:
        """Give a wait its whole time again."""
        self.start(on_timeout)
        self._deadlines.move_to_end(on_timeout)

    def stop(self, on_timeout: Callable[[], None]) -> None:
        """Forget a wait that has ended."""
        self._deadlines.pop(on_timeout, None)

    def shorten(self, timeout_s: float) -> None:
        """Lower the timeout, also for the waits that have begun."""
        if (less_s := self.timeout_s - timeout_s) > 0:
            self.timeout_s = timeout_s
            for on_timeout in list(self._deadlines):
                self._deadlines[on_timeout] -= less_s
            self._sleeping.cancel()

    @contextmanager
    def move_on_after(self, count: int) -> Iterator[trio.CancelScope]:
        """Cancel the block after `count` timeouts, each of which begins when the last was noticed."""
        countdown = _Countdown(self, count)
        self.start(countdown.step)
        try:
            with countdown.scope:
                yield countdown.scope
        finally:
            self.stop(countdown.step)

    async def wait[T](self, submit: Callable[[Callable[[T], None]], None]) -> list[T]:
        """Call `submit` with a callback. Return that callback's argument, or nothing on a timeout."""
        outcome: list[T] = []
        ended = Signal()

        def done(value: T) -> None:
            outcome.append(value)
            ended.set()

        submit(done)
        self.start(ended.set)
        try:
            await ended.wait()
        finally:
            self.stop(ended.set)
        return outcome

    async def _run(self) -> None:
        deadlines = self._deadlines
        while deadlines:
            with trio.CancelScope(deadline=next(iter(deadlines.values()))) as self._sleeping:
                await trio.sleep_forever()
            now_s = trio.current_time()
            for _ in range(_BATCH):
                if deadlines and next(iter(deadlines.values())) <= now_s:
                    deadlines.popitem(last=False)[0]()
        self._now_s = None


@final
class _Countdown:
    def __init__(self, timeouts: Timeouts, count: int) -> None:
        self._timeouts = timeouts
        self._left = count
        self.scope = trio.CancelScope()

    def step(self) -> None:
        self._left -= 1
        if self._left:
            self._timeouts.start(self.step)
        else:
            self.scope.cancel()
