"""`LocalNode`: a real node on loopback, in a thread of the test, whose clock the test moves.

The node is the one that `Broker` runs, but in real time and behind real sockets. Its clock is that
of this process, which `advance` shifts. No message does, so nothing can move the clock of a node
that was started in any other way.
"""

import asyncio
import datetime as dt
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from importlib.metadata import version
from typing import Any, Final, Self, TypeAlias, final, override

import trio

from chronosdb.node.configuration.config import Address
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.clock import LeapingClock, span_ms, time_ahead
from chronosdb.testing.deliveries import Delivered, DeliveryRecorder
from chronosdb.testing.loopback import BridgedNetwork
from chronosdb.testing.machine import Machine
from chronosdb.wire.event import Time

#: A topic's name, several names, or "*" for all topics.
Topics: TypeAlias = str | Collection[str]

_HOST: Final = "127.0.0.1"
_PATIENCE_S: Final = 30.0
_POLL_S: Final = 0.005


def _is_asyncio_running() -> bool:
    """Tell whether any thread, except those of blocking clients, is inside an asyncio event loop."""
    loops = {asyncio.BaseEventLoop.run_forever.__code__, asyncio.Runner.run.__code__}
    ours = {thread.ident for thread in threading.enumerate() if thread.name.startswith("chronosdb")}
    frames = sys._current_frames()  # noqa: SLF001 - documented, despite its name
    stacks = [traceback.walk_stack(frames[ident]) for ident in frames.keys() - ours]
    return any(frame.f_code in loops for stack in stacks for frame, _ in stack)


class _BridgedMachine(Machine):
    def __init__(self, nursery: trio.Nursery, settings: dict[str, Any]) -> None:
        self.clock = LeapingClock(time.time_ns)
        super().__init__(nursery, settings, start_ms=0, make_clock=lambda _: self.clock)
        self.bridge = BridgedNetwork(self.network, nursery)

    @override
    def environment(self) -> Environment:
        return replace(super().environment(), network=self.bridge)


@final
class LocalNode:
    """A real node for any client, with its data in memory. A single-use context manager.

    `with LocalNode() as node:` starts it on `port`, by default a free one. `settings` are fields of
    the node's `Config`, such as `ack_timeout_ms=5_000`. The methods block, and work in any thread.

    Attributes:
        address: The address for `connect`, Celery, Django and the command line.
        url: The address of the HTTP API and the dashboard.
        deliveries: All deliveries sent to the Python client and the integrations so far, in order.
    """

    address: str
    url: str

    def __init__(self, port: int = 0, **settings: Any) -> None:
        self._settings = {"listen": Address(_HOST, port), "http": Address(_HOST, 0), **settings}
        self.deliveries: list[Delivered] = []
        self._stack = ExitStack()
        #: Shifts this process's clock, from the first `advance` on.
        self._traveller: Any = None

    def __enter__(self) -> Self:
        started = Future[None]()
        ended = Future[None]()

        def run() -> None:
            try:
                trio.run(self._serve, started)
                ended.set_result(None)
            except BaseException as error:  # noqa: BLE001 - raised in the test's thread
                (ended if started.done() else started).set_exception(error)

        threading.Thread(target=run, name="chronosdb-local-node", daemon=True).start()
        started.result()
        self._stack.callback(ended.result)
        self._stack.callback(self._token.run_sync_soon, self._stop.set)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()
        if self._traveller is not None:
            self._travel.stop()

    @property
    def now_ms(self) -> int:
        """The time of the node and of this process, in epoch ms."""
        return self._machine.clock.now_ms()

    def advance(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        ms: float = 0,
        wait_for: Topics | None = None,
    ) -> None:
        """Move the clock ahead by a duration, firing each event on time. See `advance_to`."""
        now_ms = self.now_ms
        when_ms = now_ms + span_ms(days, hours, minutes, seconds, ms)
        self._advance(time_ahead(when_ms, now_ms), wait_for)

    def advance_to(self, when: Time, *, wait_for: Topics | None = None) -> None:
        """Move the clock to `when`, and return once the events that came due are sent.

        `wait_for` names a topic or several, or is "*" for all that have groups. The clock then stops
        at each deadline until those are handled, so that their handlers run at their events' times.
        Other handlers keep their leases.

        Raises:
            ValueError: `when` is in the past.
            TypeError: `when` is a naive datetime.
            TimeoutError: see `wait_until_handled`.
        """
        self._advance(time_ahead(when, self.now_ms), wait_for)

    def wait_until_handled(self, topic: Topics = "*", timeout: float = _PATIENCE_S) -> None:
        """Wait until `topic` has a group, and its groups have nothing left to do for now.

        Each due event is then acked, dead, or waiting for a retry that `advance` would bring.
        `topic` may also name several topics, or all, as `wait_for` does.

        Raises:
            TimeoutError: that takes over `timeout` seconds. The message names the groups.
        """
        self._call(lambda: self._until_handled(topic, timeout))

    def _advance(self, when_ms: int, wait_for: Topics | None) -> None:
        if self._traveller is None:
            self._begin_travel()
        if (found := version("time-machine")).startswith(("1.", "2.")) and _is_asyncio_running():
            warnings.warn(
                f"time-machine {found} may also move the monotonic clock, so that `advance` ends"
                " every asyncio timeout: install time-machine 3.0 or later",
                stacklevel=3,
            )
        self._call(lambda: self._advance_to(when_ms, wait_for))

    def _begin_travel(self) -> None:
        try:
            import time_machine  # noqa: PLC0415 - `Broker` works without it
        except ImportError:
            raise ImportError(
                "advance needs time-machine: install ChronosDB's `testing` extra"
            ) from None
        self._travel = time_machine.travel(time.time(), tick=True)
        self._traveller = self._travel.start()

    def _call(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` in the node's thread. Unlike `trio.from_thread`, this serves trio tests too."""
        outcome = Future[None]()

        async def run() -> None:
            try:
                await work()
                outcome.set_result(None)
            except Exception as error:  # noqa: BLE001 - raised in the test's thread
                outcome.set_exception(error)
            finally:
                if not outcome.done():
                    outcome.set_exception(RuntimeError("the node has stopped"))

        self._token.run_sync_soon(self._nursery.start_soon, run)
        outcome.result()

    async def _serve(self, started: Future[None]) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._stop = trio.Event()
        failure: Exception | None = None
        async with trio.open_nursery() as self._nursery:
            self._machine = machine = _BridgedMachine(self._nursery, self._settings)
            machine.network.make_recorder = lambda: DeliveryRecorder(
                machine.clock.now_ms, self.deliveries.append
            )
            try:
                await machine.start()
                self.address = f"{_HOST}:{machine.bridge.ports[0]}"
                self.url = f"http://{machine.http_address}"
                started.set_result(None)
                await self._stop.wait()
                await machine.stop()
            except Exception as error:  # noqa: BLE001 - raised outside an exception group
                failure = error
            self._nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _advance_to(self, when_ms: int, wait_for: Topics | None) -> None:
        clock = self._machine.clock
        while True:
            await self._machine.settle()
            if wait_for is not None:
                await self._until_handled(wait_for, _PATIENCE_S)
            if (now_ms := clock.now_ms()) >= when_ms:
                return
            self._keep_leases(when_ms)
            stop_ms = min(when_ms, clock.next_ms(chores=False) or when_ms)
            self._traveller.shift(dt.timedelta(milliseconds=stop_ms - now_ms))
            clock.skipped_ms += stop_ms - now_ms
            clock.wake()

    async def _until_handled(self, topics: Topics, timeout_s: float) -> None:
        names = [topics] if isinstance(topics, str) else list(topics)
        with trio.move_on_after(timeout_s):
            while True:
                was_handled = not self._unfinished(names)
                # An ack's commit can fire further events, in a transaction or as a dead letter.
                await self._machine.settle()
                if was_handled and not self._unfinished(names):
                    return
                await trio.sleep(_POLL_S)
        if unfinished := self._unfinished(names):
            raise TimeoutError(
                f"after {timeout_s:g} s, {unfinished}. Is its worker running? If that is on the"
                " caller's own event loop, call this through `asyncio.to_thread`"
            )

    def _keep_leases(self, when_ms: int) -> None:
        """Let the present leases last beyond `when_ms`, because handlers work in real time."""
        end_ms = self._machine.clock.instant().to_monotonic(when_ms)
        for partition in self._machine.partitions():
            for name in partition.groups:
                if (queue := partition.deliveries.queue(name)) is not None:
                    until_ms = end_ms + queue.policy.ack_timeout_ms
                    for start, stop, lease in queue.next_leases(0, sys.maxsize):
                        queue.extend(start, stop, lease.member, lease.attempt, until_ms)

    def _unfinished(self, topics: list[str]) -> str:
        """Say why one of `topics` does not count as handled; "" if all do."""
        groups = [(one, name) for one in self._machine.partitions() for name in one.groups]
        for topic in topics:
            if not (own := [(one, name) for one, name in groups if topic in {"*", one.id.topic}]):
                return f"topic {topic!r} has no group, or does not exist"
            for partition, name in own:
                if _has_work(partition, name):
                    return f"topic {partition.id.topic!r} has due events for group {name!r}"
        return ""


def _has_work(partition: Partition, group: str) -> bool:
    if (queue := partition.deliveries.queue(group)) is None:
        return partition.groups[group].cursor.low < partition.end_position
    return bool(queue.leased or queue.dead_letters) or partition.deliveries.has_work(group)
