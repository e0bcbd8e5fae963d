"""The sender of one webhook: pulls its group's events, posts each, and settles it by the result."""

import logging
import math
from collections import Counter
from collections.abc import Hashable
from contextlib import closing, suppress
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from chronosdb.node.api.operations.stateless import MAX_PULL_EVENTS, Lease, Pull
from chronosdb.node.api.service import Service
from chronosdb.node.api.webhooks.targets import GONE_REASON, Target
from chronosdb.node.frontends.webhooks import pace
from chronosdb.node.frontends.webhooks.attempt_rules import SHORT_TIMEOUTS, Finding
from chronosdb.node.frontends.webhooks.blame import Failure
from chronosdb.node.frontends.webhooks.callers import Callers
from chronosdb.node.frontends.webhooks.capacity import CallMemory
from chronosdb.node.frontends.webhooks.connections import Connections
from chronosdb.node.frontends.webhooks.dialer import Dialer
from chronosdb.node.frontends.webhooks.endpoint import Endpoint
from chronosdb.node.frontends.webhooks.leases import Leases, Settlement
from chronosdb.node.frontends.webhooks.line import Place
from chronosdb.node.frontends.webhooks.link import NoResponse, NotSent, Response
from chronosdb.node.frontends.webhooks.request import Delivery, deliveries, request_headers
from chronosdb.node.frontends.webhooks.statuses import UNAVAILABLE, Result, is_timeout, status_of
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import FAILOVER_WAIT_S
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.limits import MAX_REASON_CHARS

logger = logging.getLogger(__name__)

_WAIT_MS: Final = 30_000
#: No event is pulled while this many await an ack.
_UNSETTLED_MAX: Final = 2 * MAX_PULL_EVENTS
#: When a call ends, the responses that have already arrived get this many passes of the scheduler.
#: Their successors then share one pull, and later one commit of their acks.
_GATHER_PASSES: Final = 2
#: A stopping sender waits this long for a pull, and at least that long for its last acks.
_PULL_GRACE_S: Final = 0.25
_ACK_GRACE_S: Final = 1.0
#: The time after which a 410 is tried again if the group could not be paused.
_GONE_RETRY_S: Final = 5.0
#: The events that are remembered to have paused the group.
_GONE_MAX: Final = 10_000
#: A webhook is failing after this many failed calls in a row, until it has made none for so long.
_FAILING_AFTER: Final = 5
_FAILING_MS: Final = 24 * 3_600_000
#: It is neither failing nor down once no event waits and no call has failed for this long.
_QUIET_S: Final = 5.0
#: The due retries that a probe passes over in search of a fresh event.
_PASSED_OVER_MAX: Final = 64
_PROBES_ONLY: Final = "not sent, because the endpoint is down"
_KEY_WAITS: Final = "not sent, because the calls for its key keep failing"
_ACK: Final = Settlement("ack")
_INTERRUPTED: Final = Settlement(
    "nack", 0, "the webhook's sender stopped", counts=False, reported_as="interrupted"
)
_STOPPED: Final = Settlement("nack", 0, counts=False, release="interrupted")


class _Call(NamedTuple):
    control: pace.CallControl
    endpoint: Endpoint
    event: Delivery
    #: What was known when it began.
    slowdowns: int
    was_up: bool
    finding: Finding
    place: Place
    #: Whether its source had failed, and nothing had been answered since.
    was_in_outage: bool
    started_s: float


class WebhookSender:
    """Delivers one group's events to its endpoint, as an ordinary pulling member."""

    def __init__(
        self, target: Target, service: Service, dialer: Dialer, memory: CallMemory, env: Environment
    ) -> None:
        #: The finished calls by outcome.
        self.calls = Counter(delivered=0, rejected=0, unavailable=0)
        self.in_flight = 0
        self.target = target
        self._name = f"{target.topic}/{target.group}"
        self._session = service.webhook_session()
        self._targets = service.webhook_targets
        self._connections = Connections(dialer, self._name)
        self._may_check = dialer.may_check
        self._has_reported_checks = False
        self._env = env
        self._control = pace.CallControl(target.concurrency)
        self._memory = memory
        self._bytes = 0
        self._last_success_ms: int | None = None
        self._last_failure_ms: int | None = None
        self._last_error = ""
        self._failed_in_a_row = 0
        #: Set by each failed call.
        self._failed = Signal()
        #: Whether the group has run out of events since the last failed call.
        self._has_drained = False
        #: The events whose 410 has paused the group, the oldest first.
        self._gone_events: dict[Hashable, None] = {}
        #: Set when a call may have become possible.
        self._changed = Signal()
        self._pulling = trio.CancelScope()
        self._calling = trio.CancelScope()
        self._stopping = self._is_pausing = False
        self._leases: Leases

    def update(self, target: Target) -> None:
        """Use new settings for further calls. A new URL or a resume ends any slowdown."""
        before, self.target = self.target, target
        is_resumed = before.paused and not target.paused
        if is_resumed or (before.origin, before.path) != (target.origin, target.path):
            self._control = pace.CallControl(target.concurrency)
            self._failed_in_a_row = 0
        self._control.set_limit(target.concurrency)
        self._changed.set()

    def stop(self, grace_s: float) -> None:
        """Start no more calls. Those that are still in progress after `grace_s` are returned."""
        self._stopping = True
        self._calling.deadline = min(self._calling.deadline, trio.current_time() + grace_s)
        self._pulling.deadline = min(self._pulling.deadline, trio.current_time() + _PULL_GRACE_S)
        self._changed.set()

    def status(self) -> m.WebhookStatus:
        """Return the state of the endpoint, and the results of the calls so far."""
        state = self._state()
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

    def _state(self) -> str:
        if not self._has_drained:
            if self._control.blame.is_down:
                return "down"
            quiet_ms = self._env.clock.now_ms() - (self._last_failure_ms or 0)
            if self._failed_in_a_row >= _FAILING_AFTER and quiet_ms < _FAILING_MS:
                return "failing"
        return "slowed" if self._control.is_slowed(trio.current_time()) else "active"

    async def run(self) -> None:
        """Deliver events until stopped."""
        topic = self.target.topic
        group = self.target.group
        try:
            async with trio.open_nursery() as settling:
                self._leases = Leases(self._session, topic, group, settling, self._changed)
                settling.start_soon(self._watch_backlog)
                request = Pull(topic, group, None, "earliest", 1, _WAIT_MS)
                with self._calling:
                    async with trio.open_nursery() as calls:
                        with self._pulling, closing(Callers(calls, self._deliver)) as callers:
                            await self._pull(request, callers)
                await self._wait_for_acks()
                settling.cancel_scope.cancel()
        finally:
            await self._connections.close_idle(0)

    async def _wait_for_acks(self) -> None:
        """Wait for the last acks. In a working cluster, their partitions may be changing leaders."""
        until_s = trio.current_time() + FAILOVER_WAIT_S
        while self._leases.unsettled:
            with trio.move_on_after(_ACK_GRACE_S):
                while self._leases.unsettled:
                    await self._changed.wait()
            is_late = trio.current_time() >= min(until_s, self._calling.deadline)
            if is_late or not self._targets.has_cluster():
                return

    async def _watch_backlog(self) -> None:
        """End a problem when no event is left whose success could end it."""
        while True:
            await self._failed.wait()
            while self._state() in {"failing", "down"}:
                calls = self.calls.total()
                await trio.sleep(_QUIET_S)
                with suppress(ChronosError):  # `_pull` reports that the group is out of reach.
                    group = await self._session.describe_group(self.target.topic, self.target.group)
                    is_empty = not group.lag and not group.unknown
                    self._has_drained = is_empty and calls == self.calls.total()

    async def _pull(self, request: Pull, callers: Callers) -> None:
        backoff = Backoff(0.05, 1.0)
        while not self._stopping:
            await self._connections.close_idle()
            if not self._room():
                pause_s = self._control.resume_at_s - trio.current_time()
                with trio.move_on_after(min(pause_s if pause_s > 0 else math.inf, _WAIT_MS / 1000)):
                    await self._changed.wait()
                for _ in range(_GATHER_PASSES if self.in_flight else 0):
                    await trio.lowlevel.checkpoint()
                continue
            try:
                if self._control.blame.needs_fresh_probe:
                    events = await self._pull_probe(request)
                else:
                    events = await self._lease(request)
                for event in events:
                    self.in_flight += 1
                    self._bytes += event.nbytes
                    self._memory.add(event.nbytes)
                    callers.start(event)
                if not self.in_flight:
                    callers.end_idle()
            except ChronosError as error:
                self._note_error(f"cannot read the group's events: {error}")
                await trio.sleep(backoff.next_s())
            else:
                backoff.reset()

    async def _lease(self, request: Pull) -> list[Delivery]:
        events = []
        for frame in await self._session.pull(request, self._room, self._note_missed):
            for event in deliveries(frame):
                if self._leases.is_acking(event.partition, event.lease):
                    continue  # That ack ends this lease too.
                self._leases.keep_extending(event.partition, event.lease, frame.lease_ms)
                events.append(event)
        return events

    async def _pull_probe(self, request: Pull) -> list[Delivery]:
        """Lease a fresh event if there is one. Due retries come first, and are put off."""
        retries: list[tuple[int, Lease]] = []
        chosen: list[Delivery] = []
        try:
            while found := await self._lease(replace(request, wait_ms=0) if chosen else request):
                retries += [(event.partition, event.lease) for event in chosen]
                chosen = found
                is_over = len(retries) >= _PASSED_OVER_MAX or not self._control.blame.is_down
                if is_over or found[0].lease.attempt == 1:
                    break
        except BaseException:
            retries += [(event.partition, event.lease) for event in chosen]
            raise
        finally:
            delay_s = self._control.blame.outage_delay_s(trio.current_time())
            for partition, lease in retries:
                self._leases.settle(partition, lease, _put_off(delay_s, _PROBES_ONLY))
        return chosen

    def _room(self) -> int:
        """Return the number of calls that may start now."""
        if self._leases.unsettled >= _UNSETTLED_MAX or self._stopping or self.target.paused:
            return 0
        if not self._memory.ask_for_room(self._bytes, self._changed.set):
            return 0
        return max(self._control.allowed(trio.current_time()) - self.in_flight, 0)

    async def _deliver(self, event: Delivery, scope: trio.CancelScope) -> None:
        settlement = _INTERRUPTED
        self._leases.cancel_on_stop(event.partition, event.lease, scope)
        try:
            settlement = await self._call(event)
        except trio.Cancelled:
            if scope.cancel_called:
                settlement = _STOPPED
            raise
        finally:
            self.in_flight -= 1
            self._bytes -= event.nbytes
            self._memory.add(-event.nbytes)
            self._leases.settle(event.partition, event.lease, settlement)
            self._changed.set()

    async def _call(self, event: Delivery) -> Settlement:
        # The result is about this endpoint, even if the URL has changed by then.
        blame = self._control.blame
        now_s = trio.current_time()
        if wait_s := blame.skip_s(event.source, now_s):
            return _put_off(wait_s, _KEY_WAITS)
        target = self.target
        its_pace = self._control
        endpoint = Endpoint(self._connections, target, may_check=self._may_check)
        is_retry = event.lease.attempt > 1
        timeout_s = target.timeout_ms / 1000
        blame.begin(event.source)
        try:
            # A failure that is not checked must not count where a check could have excused it.
            finding = Finding.AWAY
            failure = blame.failure_to_check(event.source, now_s, timeout_s)
            if is_retry and failure is not None:
                finding = await self._check(endpoint, failure)
            if finding is Finding.ALIVE:
                its_pace.line.clear()
            started_s = trio.current_time()
            call = _Call(
                its_pace,
                endpoint,
                event,
                slowdowns=its_pace.slowdowns,
                was_up=blame.is_up,
                finding=finding,
                place=its_pace.line.join(event.identity, started_s, SHORT_TIMEOUTS * timeout_s),
                was_in_outage=blame.awaits_answer(event.source),
                started_s=started_s,
            )
            headers = request_headers(target, event, self._env.clock.now_ms())
            result = await endpoint.post(headers, event.payload, is_retry=is_retry)
        finally:
            blame.end(event.source)
        if not is_timeout(result):
            its_pace.line.clear(call.place)
        if isinstance(result, NotSent):
            self._not_sent(call, str(result), 0)
            # The event is the next probe too, so it arrives as soon as possible.
            return Settlement("nack", 0, self._last_error, counts=False, reported_as="unstarted")
        if isinstance(result, NoResponse):
            return self._unavailable(call, str(result), result, 0)
        return await self._judge(call, result)

    async def _check(self, endpoint: Endpoint, failure: Result) -> Finding:
        finding = await endpoint.check(failure)
        if finding is Finding.UNCLEAR and self._may_check and not self._has_reported_checks:
            self._has_reported_checks = True
            logger.warning(
                "webhook %s: a gateway may be answering or dropping OPTIONS requests, so only other"
                " events or the passing of time can tell an outage from a bad event",
                self._name,
            )
        return finding

    async def _judge(self, call: _Call, response: Response) -> Settlement:
        status = response.status
        if 200 <= status < 300:
            self._answered(call, "delivered")
            self._last_success_ms = self._env.clock.now_ms()
            self._failed_in_a_row = 0
            if call.endpoint.has_refused_size:
                self._note_omission(call.event)
            if response.unfinished:
                self._note_error(
                    f"the body of HTTP {status} did not end ({response.unfinished}); its event"
                    " was acked"
                )
            return _ACK
        reason = f"HTTP {status}" + (" (redirects are not followed)" if status // 100 == 3 else "")
        wait_s = pace.retry_after_s(response.retry_after, self._env.clock.now_ms())
        may_be_outage = call.endpoint.may_be_outage(status)
        if status in UNAVAILABLE or (
            may_be_outage and await call.endpoint.check(response) in {Finding.AWAY, Finding.SILENT}
        ):
            return self._unavailable(call, reason, response, wait_s)
        if status == 410 and call.event.identity not in self._gone_events:
            return await self._gone(call, reason)
        self._answered(call, "rejected")
        self._note_failure(reason)
        if may_be_outage and call.was_in_outage:  # It may have ended before the check.
            return Settlement("nack", 0, reason, counts=False)
        return _failed_attempt(reason, wait_s)

    def _answered(self, call: _Call, outcome: str) -> None:
        if call.control.blame.is_down:
            logger.info("the endpoint of webhook %s is available again", self._name)
        call.control.blame.answered(call.event.source)
        call.control.speed_up()
        self.calls[outcome] += 1

    def _not_sent(self, call: _Call, reason: str, wait_s: float) -> None:
        was_down = call.control.blame.is_down
        now_s = trio.current_time()
        call.control.blame.not_sent(now_s)
        call.control.slow_down(call.slowdowns, now_s, wait_s, is_repeat=False)
        self._note_unavailable(call, reason, was_down=was_down)

    def _unavailable(self, call: _Call, reason: str, result: Result, wait_s: float) -> Settlement:
        blame = call.control.blame
        event = call.event
        now_s = trio.current_time()
        was_down = blame.is_down
        attempt = event.lease.attempt
        asks_for_pause = status_of(result) == 429 or wait_s > 0
        failure = Failure(
            event.source,
            event.identity,
            attempt,
            result,
            asks_for_pause,
            call.was_up and not call.was_in_outage,
            call.finding,
            is_timeout(result) and call.control.line.is_blocked(call.place),
            call.started_s,
            self.target.timeout_ms / 1000,
        )
        verdict = blame.failed(failure, now_s)
        if verdict.is_general:
            call.control.slow_down(call.slowdowns, now_s, wait_s, is_repeat=attempt > 1)
        self._note_unavailable(call, reason, was_down=was_down)
        if verdict.counts:
            return _failed_attempt(self._last_error, wait_s)
        delay_s = max(verdict.delay_s * (1 - self._env.random.random() / 5), wait_s)
        return Settlement("nack", math.ceil(delay_s * 1000), self._last_error, counts=False)

    def _note_unavailable(self, call: _Call, reason: str, *, was_down: bool) -> None:
        if call.control.blame.is_down and not was_down:
            logger.warning("the endpoint of webhook %s is down: %s", self._name, reason)
        self.calls["unavailable"] += 1
        self._note_failure(reason)

    async def _gone(self, call: _Call, reason: str) -> Settlement:
        """Pause the group, and keep the event for when it is resumed. Its next 410 is a rejection."""
        self._not_sent(call, reason, _GONE_RETRY_S)
        if call.control is self._control and not self.target.paused and not self._is_pausing:
            self._is_pausing = True
            try:
                await self._session.pause_group(self.target.topic, self.target.group, GONE_REASON)
                logger.warning("webhook %s is paused: %s", self._name, GONE_REASON)
            except ChronosError as error:
                logger.warning("cannot pause webhook %s after %s: %s", self._name, reason, error)
                return Settlement("nack", 0, reason, counts=False)
            finally:
                self._is_pausing = False
        self._gone_events[call.event.identity] = None
        if len(self._gone_events) > _GONE_MAX:
            del self._gone_events[next(iter(self._gone_events))]
        return Settlement("nack", 0, reason, counts=False)

    def _note_omission(self, event: Delivery) -> None:
        problem = (
            f"event {event.message_id.decode(errors='replace')!r} was delivered without its largest"
            " headers, because the endpoint refused their size; raise the server's limit, or move"
            " them into the payload"
        )
        logger.warning("webhook %s: %s", self._name, problem)
        self._note_error(problem)

    def _note_missed(self, partitions: list[int]) -> None:
        self._note_error(f"cannot read the group's events in the partitions {partitions}")

    def _note_failure(self, reason: str) -> None:
        self._failed_in_a_row += 1
        self._has_drained = False
        self._failed.set()
        self._note_error(reason)

    def _note_error(self, reason: str) -> None:
        self._last_error = reason[:MAX_REASON_CHARS]
        self._last_failure_ms = self._env.clock.now_ms()


def _put_off(delay_s: float, reason: str) -> Settlement:
    """Return the nack of an event that was not sent. Whole seconds let such nacks share requests."""
    return Settlement(
        "nack", math.ceil(delay_s) * 1000, reason, counts=False, reported_as="unstarted"
    )


def _failed_attempt(reason: str, retry_after_s: float) -> Settlement:
    """Return the nack that retries after the group's backoff, or later if the endpoint asks."""
    return Settlement("nack", math.ceil(retry_after_s * 1000) or None, reason, at_least=True)
