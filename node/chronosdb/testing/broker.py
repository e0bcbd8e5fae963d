"""`Broker`: a real in-process node whose clock the test controls.

`advance` jumps to the node's next deadline (a due event, retry, lease expiry or schedule
occurrence), runs all tasks until they block, and repeats. Each event therefore fires on its exact
millisecond, and time stops at least once an hour, for a retention check.
"""

import datetime as dt
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from types import TracebackType
from typing import Any, Final, Self, final

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.client import Client, Seams, connect
from chronosdb.testing.clock import LeapingClock, WallClock, span_ms, time_ahead
from chronosdb.testing.deliveries import Delivered, DeliveryRecorder
from chronosdb.testing.machine import Machine
from chronosdb.testing.thread_pacing import ThreadPacing
from chronosdb.wire import epoch_ms
from chronosdb.wire.event import Duration, Time

#: The default initial time of a broker's wall clock.
START: Final = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)

#: A longer jump may time out the clients' connections.
_IDLE_TIMEOUT_MS: Final = 9_000
#: Such a jump pauses at these times before its end, so that clients can reconnect.
_STOPS_BEFORE_MS: Final = (1_000, 900, 500)


@final
class Broker:
    """A real node in this process, under trio's MockClock. A single-use context manager.

    `async with Broker() as broker:` starts the node and shuts it down cleanly at the end. `start`
    is the initial wall-clock time: an aware datetime or epoch ms. `settings` are fields of the
    node's `Config`, such as `ack_timeout_ms=5_000`. `seed` makes node and client jitter
    reproducible. The errors below are raised on entry.

    Raises:
        RuntimeError: the test does not run under trio's MockClock.
        TypeError: a setting does not exist.
        ConfigError: the settings contradict each other.
    """

    def __init__(self, start: Time = START, *, seed: int = 0, **settings: Any) -> None:
        self._start_ms = epoch_ms(start, "start")
        self._seed = seed
        self._settings = settings
        self._stack = AsyncExitStack()
        #: The highest wall-clock time before a backward step.
        self._latest_ms = self._start_ms
        self._clients: list[Client] = []
        #: All deliveries sent to any client so far, in order.
        self.deliveries: list[Delivered] = []

    async def __aenter__(self) -> Self:
        self._trio_clock = _mock_clock()
        self._nursery = await self._stack.enter_async_context(trio.open_nursery())
        self._threads = ThreadPacing(self._trio_clock, self._nursery, self._is_handling)
        trio.lowlevel.add_instrument(self._threads)
        self._stack.callback(trio.lowlevel.remove_instrument, self._threads)
        self._machine = Machine(
            self._nursery,
            self._settings,
            # Trio's clock need not be at 0: the test may have slept or used another broker.
            start_ms=self._start_ms - math.floor(trio.current_time() * 1000),
            seed=self._seed,
            make_clock=self._make_clock,
        )
        self._machine.network.make_recorder = self._make_recorder
        try:
            await self._machine.start()
        except BaseException:
            await self._close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                await self._machine.stop()
        finally:
            await self._close()

    @property
    def now_ms(self) -> int:
        """The wall-clock time of the node and its clients, in epoch ms. Works in any thread."""
        return self._machine.wall.at(self._trio_clock.current_time()) // 1_000_000

    @asynccontextmanager
    async def connect(
        self,
        *,
        timeout: Duration = 10.0,  # noqa: ASYNC109 - applies to each request, not to this call
        client_name: str | None = None,
    ) -> AsyncIterator[Client]:
        """Connect a real client. The client and its consumers reconnect after a node crash.

        Arguments and errors are those of `chronosdb.client.connect`.
        """
        random = self._machine.random
        seams = Seams(
            lambda: self.now_ms,
            random.randbytes,
            random.random,
            self._threads.wait,
            lambda: ("testing", 0),
            gather_s=0,
        )
        async with connect(
            "broker:9000",
            timeout=timeout,
            client_name=client_name,
            stream_factory=self._machine.network.dial,
            seams=seams,
        ) as db:
            self._clients.append(db)
            yield db

    async def advance(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        ms: float = 0,
    ) -> None:
        """Advance virtual time by a duration, firing each event on time. See `advance_to`."""
        await self.advance_to(self.now_ms + span_ms(days, hours, minutes, seconds, ms))

    async def advance_to(self, when: Time) -> None:
        """Advance virtual time to `when`, and return once all tasks are blocked and acks committed.

        Time stops at each of the node's deadlines. Your own sleeping tasks wake at the next such
        stop or at `when`. To wake them exactly on time, use `trio.sleep` instead.

        Raises:
            ValueError: `when` is in the past.
            TypeError: `when` is a naive datetime.
        """
        when_ms = time_ahead(when, self.now_ms, "; use step_clock() to set the wall clock back")
        async with self._threads.advancing((when_ms - self.now_ms) / 1000):
            while (next_ms := self._next_stop_ms()) is not None and next_ms < when_ms:
                await self._leap_to(next_ms)
            await self._leap_to(when_ms)
            await self._machine.settle()

    def step_clock(self, seconds: float) -> None:
        """Step the wall clock forward, or back if negative, as an operator or NTP would.

        No monotonic time passes. The node notices at once.
        """
        self._latest_ms = max(self._latest_ms, self.now_ms)
        self._machine.wall.offset_ms += round(seconds * 1000)
        for stepped in self._clock.on_step:
            stepped()
        self._clock.wake()

    async def crash(self) -> None:
        """Simulate a power cut: connections break and unsynced data is lost.

        The node stays down until `restart`.
        """
        await self._machine.crash()

    async def restart(self) -> None:
        """Restart the node, first shutting it down cleanly if it is running."""
        await self._machine.restart()

    def assert_never_early(self) -> None:
        """Assert that no delivery so far left the node before its event was due."""
        early = [delivered for delivered in self.deliveries if delivered.lateness_ms < 0]
        assert not early, (
            f"{len(early)} of {len(self.deliveries)} deliveries were early, the first of them"
            f" by {-early[0].lateness_ms} ms: {early[0]}"
        )

    def _make_clock(self, wall: WallClock) -> LeapingClock:
        self._clock = LeapingClock(wall)
        return self._clock

    def _make_recorder(self) -> DeliveryRecorder:
        return DeliveryRecorder(lambda: max(self.now_ms, self._latest_ms), self.deliveries.append)

    def _is_handling(self) -> bool:
        return any(inbox.credits.held for db in self._clients for inbox in db._inboxes)  # noqa: SLF001

    def _next_stop_ms(self) -> int | None:
        """Return the node's next deadline, or the next lease renewal for a handler if sooner."""
        renewals_ms = [
            self.now_ms + math.ceil(interval_s * 1000)
            for db in self._clients
            for inbox in db._inboxes  # noqa: SLF001
            if inbox.credits.held and (interval_s := inbox.leases.check_interval_s)
        ]
        return min(filter(None, (self._clock.next_ms(), *renewals_ms)), default=None)

    async def _leap_to(self, when_ms: int) -> None:
        if when_ms - self.now_ms > _IDLE_TIMEOUT_MS:
            for before_ms in _STOPS_BEFORE_MS:
                await self._jump_to(when_ms - before_ms)
        await self._jump_to(when_ms)

    async def _jump_to(self, when_ms: int) -> None:
        # One jump may fall short: a century of seconds in a float loses microseconds.
        while (left_ns := when_ms * 1_000_000 - self._machine.wall()) > 0:
            self._trio_clock.jump(left_ns / 1e9)
        self._clock.wake()
        await wait_all_tasks_blocked()

    async def _close(self) -> None:
        # The nursery runs only the node, whose errors are caught. Closing it without the test's
        # exception keeps that from being wrapped in an exception group.
        self._nursery.cancel_scope.cancel()
        await self._stack.aclose()


def _mock_clock() -> MockClock:
    clock = trio.lowlevel.current_clock()
    if not isinstance(clock, MockClock):
        raise RuntimeError(  # noqa: TRY004 - the clock is not an argument
            "Broker needs virtual time: take the fixture chronos_broker or autojump_clock in the"
            " test, or trio.run(..., clock=trio.testing.MockClock(autojump_threshold=0))"
        )
    return clock
