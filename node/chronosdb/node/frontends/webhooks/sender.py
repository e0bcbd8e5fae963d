"""The sender of one webhook: pulls its group's events, posts each, and settles it by the result."""

from __future__ import annotations

import logging
import math
from collections import Counter
from typing import Final, NamedTuple

import trio

from chronosdb.node.api.operations.stateless import MAX_PULL_EVENTS, Pull
from chronosdb.node.api.service import Session
from chronosdb.node.api.webhooks.targets import GONE_REASON, Target
from chronosdb.node.frontends.webhooks import pace
from chronosdb.node.frontends.webhooks.capacity import CallMemory
from chronosdb.node.frontends.webhooks.connections import Connections, Dialer, NoResponse, NotSent
from chronosdb.node.frontends.webhooks.leases import Leases, Settlement
from chronosdb.node.frontends.webhooks.request import Delivery, deliveries, request_headers
from chronosdb.node.runtime.backoff import Backoff
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.limits import MAX_REASON_CHARS

logger = logging.getLogger(__name__)

_WAIT_MS: Final = 30_000
#: No event is pulled while this many await an ack.
_UNSETTLED_MAX: Final = 2 * MAX_PULL_EVENTS
#: A stopping sender waits this long for a pull, for its calls, and for their acks.
_PULL_GRACE_S: Final = 0.25
_CALL_GRACE_S: Final = 2.0
_ACK_GRACE_S: Final = 1.0
#: The time after which a 410 is tried again if the group could not be paused.
_GONE_RETRY_S: Final = 5.0
_ACK: Final = Settlement("ack")
_INTERRUPTED: Final = Settlement("nack", 0, "the webhook's sender stopped", counts=False)


class _Call(NamedTuple):
    pace: pace.Pace
    start: pace.Start
    attempt: int


class Sender:
    """Delivers one group's events to its endpoint, as an ordinary pulling member."""

    def __init__(
        self, target: Target, session: Session, dialer: Dialer, memory: CallMemory, env: Environment
    ) -> None:
        #: The finished calls by outcome.
        self.calls = Counter(delivered=0, rejected=0, unavailable=0)
        self.in_flight = 0
        self.target = target
        self._name = f"{target.topic}/{target.group}"
        self._session = session
        self._connections = Connections(dialer)
        self._env = env
        self._pace = pace.Pace(target.concurrency)
        self._memory = memory
        self._bytes = 0
        self._last_success_ms: int | None = None
        self._last_failure_ms: int | None = None
        self._last_error = ""
        #: Set when a call may have become possible.
        self._changed = Signal()
        self._pulling = trio.CancelScope()
        self._stopping = self._is_pausing = False
        self._leases: Leases

    def update(self, target: Target) -> None:
        """Use new settings for further calls. A new URL or a resume ends any slowdown."""
        before, self.target = self.target, target
        is_resumed = before.paused and not target.paused
        if is_resumed or (before.origin, before.path) != (target.origin, target.path):
            self._pace = pace.Pace(target.concurrency)
        self._pace.set_limit(target.concurrency)
        self._changed.set()

    def stop(self) -> None:
        """Start no more calls. `run` returns once those in progress have ended or been returned."""
        self._stopping = True
        self._pulling.deadline = min(self._pulling.deadline, trio.current_time() + _PULL_GRACE_S)
        self._changed.set()

    def status(self) -> m.WebhookStatus:
        """Return the state of the endpoint, and the results of the calls so far."""
        state = "slowed" if self._pace.is_slowed(trio.current_time()) else "active"
        state = "down" if self._pace.is_down else state
        return m.WebhookStatus(
            state,
            detail="" if state == "active" else self._last_error,
            in_flight=self.in_flight,
            delivered=self.calls["delivered"],
            failed=self.calls.total() - self.calls["delivered"],
            last_success_ms=self._last_success_ms,
            last_failure_ms=self._last_failure_ms,
            last_error=self._last_error,
        )

    async def run(self) -> None:
        """Deliver events until stopped."""
        topic, group = self.target.topic, self.target.group
        try:
            async with trio.open_nursery() as settling:
                self._leases = Leases(self._session, topic, group, settling, self._changed)
                async with trio.open_nursery() as calls:
                    with self._pulling:
                        await self._pull(Pull(topic, group, None, "earliest", 1, _WAIT_MS), calls)
                    calls.cancel_scope.relative_deadline = _CALL_GRACE_S
                with trio.move_on_after(_ACK_GRACE_S):
                    while self._leases.unsettled:
                        await self._changed.wait()
                settling.cancel_scope.cancel()
        finally:
            await self._connections.close_idle(0)

    async def _pull(self, request: Pull, calls: trio.Nursery) -> None:
        backoff = Backoff(0.05, 1.0)
        while not self._stopping:
            await self._connections.close_idle()
            if not self._room():
                pause_s = self._pace.resume_at_s - trio.current_time()
                with trio.move_on_after(min(pause_s if pause_s > 0 else math.inf, _WAIT_MS / 1000)):
                    await self._changed.wait()
                continue
            try:
                self._start_calls(await self._session.pull(request, self._room), calls)
            except ChronosError as error:
                self._note_error(f"cannot read the group's events: {error}")
                await trio.sleep(backoff.next_s())
            else:
                backoff.reset()

    def _start_calls(self, frames: list[m.Deliver], calls: trio.Nursery) -> None:
        for frame in frames:
            for event in deliveries(frame):
                self._leases.hold(event.partition, event.lease, frame.lease_ms)
                self.in_flight += 1
                self._bytes += event.nbytes
                self._memory.add(event.nbytes)
                calls.start_soon(self._deliver, event)

    def _room(self) -> int:
        """Return the number of calls that may start now."""
        if self._leases.unsettled >= _UNSETTLED_MAX or self._stopping or self.target.paused:
            return 0
        if not self._memory.has_room(self._bytes, self._changed.set):
            return 0
        return max(self._pace.allowed(trio.current_time()) - self.in_flight, 0)

    async def _deliver(self, event: Delivery) -> None:
        settlement = _INTERRUPTED
        try:
            settlement = await self._call(event)
        finally:
            self.in_flight -= 1
            self._bytes -= event.nbytes
            self._memory.add(-event.nbytes)
            self._leases.settle(event.partition, event.lease, settlement)
            self._changed.set()

    async def _call(self, event: Delivery) -> Settlement:
        target, now_ms = self.target, self._env.clock.now_ms()
        secrets = (one.value for one in target.secrets if one.info.signs_at(now_ms))
        headers = request_headers(target.topic, target.group, event, secrets, now_ms)
        # The result is about this endpoint, even if the URL has changed by then.
        call = _Call(self._pace, self._pace.start(), event.lease.attempt)
        try:
            status, retry_after = await self._connections.post(
                target.origin, target.path, headers, event.payload, target.timeout_ms / 1000
            )
        except NotSent as error:
            self._slow_down(call, str(error), 0, is_repeat=False)
            # The event is the next probe too, so it arrives as soon as possible.
            return Settlement("nack", 0, self._last_error, counts=False)
        except NoResponse as error:
            return self._unavailable(call, str(error), None, 0)
        if 200 <= status < 300:
            self._answered(call, "delivered")
            self._last_success_ms = self._env.clock.now_ms()
            return _ACK
        reason = f"HTTP {status}" + (" (redirects are not followed)" if status // 100 == 3 else "")
        wait_s = pace.retry_after_s(retry_after, self._env.clock.now_ms())
        if status in pace.UNAVAILABLE:
            return self._unavailable(call, reason, status, wait_s)
        if status == 410:
            return await self._gone(call, reason)
        self._answered(call, "rejected")
        self._note_error(reason)
        return Settlement("nack", math.ceil(wait_s * 1000) or None, reason)

    def _answered(self, call: _Call, outcome: str) -> None:
        if call.pace.is_down:
            logger.info("the endpoint of webhook %s is available again", self._name)
        call.pace.answered()
        self.calls[outcome] += 1

    def _slow_down(self, call: _Call, reason: str, wait_s: float, *, is_repeat: bool) -> None:
        was_down = call.pace.is_down
        call.pace.unavailable(call.start, trio.current_time(), wait_s, is_repeat=is_repeat)
        if call.pace.is_down and not was_down:
            logger.warning("the endpoint of webhook %s is down: %s", self._name, reason)
        self.calls["unavailable"] += 1
        self._note_error(reason)

    def _unavailable(
        self, call: _Call, reason: str, status: int | None, wait_s: float
    ) -> Settlement:
        self._slow_down(call, reason, wait_s, is_repeat=call.attempt > 1)
        if pace.blames_event(call.start, call.attempt, status):
            return Settlement("nack", math.ceil(wait_s * 1000) or None, self._last_error)
        delay_s = call.pace.postponement_s(call.attempt, trio.current_time())
        delay_s = max(delay_s * (1 - self._env.random.random() / 5), wait_s)
        return Settlement("nack", math.ceil(delay_s * 1000), self._last_error, counts=False)

    async def _gone(self, call: _Call, reason: str) -> Settlement:
        """Pause the group, and keep the event for when it is resumed."""
        self._slow_down(call, reason, _GONE_RETRY_S, is_repeat=False)
        if call.pace is self._pace and not self.target.paused and not self._is_pausing:
            self._is_pausing = True
            try:
                await self._session.pause_group(self.target.topic, self.target.group, GONE_REASON)
                logger.warning("webhook %s is paused: %s", self._name, GONE_REASON)
            except ChronosError as error:
                logger.warning("cannot pause webhook %s after %s: %s", self._name, reason, error)
            finally:
                self._is_pausing = False
        return Settlement("nack", 0, reason, counts=False)

    def _note_error(self, reason: str) -> None:
        self._last_error = reason[:MAX_REASON_CHARS]
        self._last_failure_ms = self._env.clock.now_ms()
