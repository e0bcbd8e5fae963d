"""The loop that calls one handler for each event and then acks, retries or dead-letters it."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from contextvars import Context, copy_context
from typing import Final

import anyio
from anyio.lowlevel import checkpoint_if_cancelled

from chronosdb.client.client import Client
from chronosdb.client.consuming.delivery import Delivery
from chronosdb.client.consuming.outcomes import Reject, RetryLater
from chronosdb.client.consuming.subscription import Subscription, settlement_of
from chronosdb.client.runtime.contexts import run_in
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.client.worker.endings import ACTIONS, CUT_SHORT, RAISED, RETURNED, UNFINISHED
from chronosdb.client.worker.handler import CallReport, Handler, Outcome, outcome_of
from chronosdb.client.worker.handler_thread import HandlerThread
from chronosdb.client.worker.slot import UNWIND_S, Slot
from chronosdb.wire.errors import ChronosError

#: How long a shutdown waits for the nack of a call that had timed out.
_LAST_NACK_S: Final = 0.5


class WorkerStuck(RuntimeError):
    """A worker has stopped because too many of its threads hang. Restart the process."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


class Consumer:
    """Calls one handler for each of its events, and settles each event by the call's outcome.

    `serve` runs in as many tasks as the handler's concurrency, and the two `enforce` methods in one each.
    """

    def __init__(
        self,
        handler: Handler,
        db: Client,
        on_start: Callable[[], None] | None,
        on_call: Callable[[CallReport], None] | None,
        *,
        margin_s: float,
    ) -> None:
        #: A call that still runs this long after its timeout has ignored its cancellation.
        self._margin_s = margin_s
        self._handler = handler
        self._db = db
        self._on_start = on_start
        self._on_call = on_call
        self._now = loop_clock()
        #: The deadline of each running call.
        self._running: dict[Slot, float] = {}
        #: The threads that were given up after a timeout, and were still busy when last checked.
        self._lost: list[HandlerThread] = []

    @property
    def busy(self) -> bool:
        """Whether a call is running."""
        return bool(self._running)

    @property
    def stuck(self) -> bool:
        """Whether a call has outlived its timeout and cannot be interrupted or replaced."""
        return any(at_s + self._margin_s < self._now() for at_s in self._running.values())

    @property
    def lost_threads(self) -> int:
        """The number of threads that were given up, and are still in their calls."""
        self._lost = [thread for thread in self._lost if thread.busy]
        return len(self._lost)

    async def serve(self, events: AsyncIterator[Delivery], new_slot: Callable[[], Slot]) -> None:
        """Handle one event at a time, until the events end.

        A timeout ends the current slot, and a new one is made. A thread cannot be interrupted, so
        it gets more time, and is abandoned only after that.

        Raises:
            WorkerStuck: more than `max_lost_threads` threads hang.
        """
        with suppress(StopAsyncIteration):
            while True:
                with closing(new_slot()) as slot:
                    await self._serve_in_slot(events, slot)
                if slot.thread is not None:
                    self._lost.append(slot.thread)
                    if self.lost_threads > self._handler.max_lost_threads:
                        raise WorkerStuck(
                            f"{len(self._lost)} threads of {self._handler.name} hang in calls that"
                            f" timed out, and max_lost_threads is {self._handler.max_lost_threads}:"
                            " restart the process, and give the handler's requests timeouts"
                        )

    async def _serve_in_slot(self, events: AsyncIterator[Delivery], slot: Slot) -> None:
        """Handle events in one slot, until a call is stopped or times out.

        Raises StopAsyncIteration when the events end. If the task is cancelled, its unsettled event
        is released, which does not count as a failure.
        """
        event = None
        try:
            with slot.calling():
                while True:
                    event = await anext(events)
                    # Give each call its own context, so that the context variables that it sets,
                    # such as a tenant, do not reach the next event.
                    context = copy_context()
                    started_s = self._now()
                    if rest := slot.start(context, self._call(slot, event, started_s)):
                        await rest
                    if slot.cause or slot.cancellation:
                        break
                    if rest := self._settle(slot, event, context, started_s):
                        await rest
            # A shutdown during the cleanup after a timeout does not undo that failure.
            is_leaving = bool(slot.cancellation) or anyio.current_effective_deadline() == -math.inf
            with anyio.move_on_after(_LAST_NACK_S if is_leaving else None, shield=is_leaving):
                if rest := self._settle(slot, event, context, started_s):
                    await rest
            if slot.cancellation:
                raise slot.cancellation
            await checkpoint_if_cancelled()
        finally:
            if event is not None and not event.settled:
                event.release()

    def _settle(
        self, slot: Slot, event: Delivery, context: Context, started_s: float
    ) -> Awaitable[None] | None:
        """Report a call, and do what `ACTIONS` says. Return the rest of that for a failed call."""
        action = ACTIONS[slot.cause][slot.ending]
        if action == "ack" and not event.settled:
            event.ack_nowait()
        elif action == "release" and not event.settled:
            event.release()
        if self._on_call is not None and (outcome := _outcome(slot, event)):
            context.run(self._report, event, started_s, outcome)
        if slot.ending is CUT_SHORT:
            log.warning(
                "%s: event %r was cancelled, and its cleanup was cut short after %g s",
                self._handler.name,
                event.message_id,
                UNWIND_S,
            )
        if action == "nack" or slot.failure is not None:
            return run_in(context, self._fail(slot, event))
        return None

    async def enforce_timeouts(self) -> None:
        """Interrupt each call that passes its deadline. Runs until cancelled.

        One timer for all calls is much cheaper than one for each. All calls have the same timeout,
        so a call that starts during the sleep cannot be due before the sleep ends.
        """
        while True:
            now_s = self._now()
            for slot, deadline_s in self._running.items():
                if deadline_s <= now_s and not slot.cause:
                    self._time_out(slot, now_s)
            later = (deadline_s for deadline_s in self._running.values() if deadline_s > now_s)
            await anyio.sleep_until(min([now_s + self._handler.timeout_s, *later]))

    def _time_out(self, slot: Slot, now_s: float) -> None:
        """Interrupt a call that has passed its deadline, or give it a later one.

        Failing a thread's call would let the node start its retry, or its key's next event, beside it.
        """
        assert slot.event is not None
        thread = slot.thread
        if _is_committing(slot.event):  # It waits for the nodes, which is not its fault.
            self._running[slot] = now_s + self._handler.timeout_s
        elif thread is None or not thread.busy or thread.is_interruptible or slot.is_overdue:
            slot.expire(now_s)
        else:
            slot.is_overdue = True
            self._running[slot] = now_s + self._handler.overdue_s
            log.warning(
                "%s: event %r has timed out; its thread cannot be interrupted, and gets %g s more",
                self._handler.name,
                slot.event.message_id,
                self._handler.overdue_s,
                exc_info=slot.error().with_traceback(thread.traceback()),
            )

    async def enforce_stops(self, events: Subscription) -> None:
        """Cancel the calls of an `async def` handler whose events are to stop. Runs until cancelled."""
        while True:
            await settlement_of(events).await_stops()
            for slot in self._running:
                slot.stop_if_requested()

    async def _call(self, slot: Slot, event: Delivery, now_s: float) -> None:
        """Call the handler, and record in the slot how that ends."""
        if event._chunk.stopping and event.stop_requested:  # noqa: SLF001 - cheaper than the property
            event.release()  # The request came while the event waited for its claim or its rate.
            return
        event.keep_alive()
        slot.event = event
        self._running[slot] = now_s + self._handler.timeout_s
        if self._on_start is not None:
            self._on_start()
        try:
            await slot.invoke(event)
        # The event loop may be gone, so the slot cannot ask it about cancellation.
        except GeneratorExit as error:
            slot.failure = error
            slot.ending = RAISED
        except BaseException as error:  # Even SystemExit only fails the call.
            if not slot.catch(error):
                raise
        finally:
            del self._running[slot]
            slot.event = None
            slot.is_overdue = False

    def _report(self, event: Delivery, started_s: float, outcome: Outcome) -> None:
        """Pass a `CallReport` of a finished call to `on_call`."""
        assert self._on_call is not None
        handler = self._handler
        lateness_s = None
        if event.attempt == 1:
            started_ms = event._chunk.attachment.clock.at(started_s)  # noqa: SLF001 - not public
            lateness_s = max(started_ms - event.schedule_ts, event.lateness_ms) / 1000
        duration_s = self._now() - started_s
        self._on_call(
            CallReport(handler.topic, handler.group, handler.name, outcome, duration_s, lateness_s)
        )

    async def _fail(self, slot: Slot, event: Delivery) -> None:
        """Log a failed call, and retry or dead-letter its event.

        `Reject` dead-letters the event, and `RetryLater` chooses the delay. Any other exception is
        an ordinary nack.
        """
        error = slot.error() if slot.failure is None else slot.failure
        slot.failure = None  # Its traceback keeps the variables of the call alive.
        slot.ending = RETURNED
        cause, *others = leaf_exceptions(error)  # A task group wraps even a single exception.
        subject = f"{self._handler.name}: event {event.message_id!r}, attempt {event.attempt}"
        delay = None
        reject = False
        counts = True
        traced: BaseException | None = None
        if isinstance(cause, Reject) and not others:
            reject = True
            reason = cause.reason
            traced = cause
            log.warning("%s is rejected: %r", subject, reason)
        elif isinstance(cause, RetryLater) and not others:
            delay = cause.delay
            reason = cause.reason
            counts = cause.counts
            log.info("%s asks for a retry: %r", subject, reason)
        else:
            # The nack derives its reason from the exception.
            reason = ""
            traced = cause
            log.error("%s failed", subject, exc_info=error)
        if event.settled:
            return
        # If the request fails, the node redelivers the event when its lease ends.
        with suppress(ChronosError):
            if reject:
                await event.dead_letter(reason, error=traced)
            else:
                await event.nack(delay, reason, counts=counts, error=traced)


def _is_committing(event: Delivery) -> bool:
    return event._index in event._chunk.committing  # noqa: SLF001 - not public


def _outcome(slot: Slot, event: Delivery) -> Outcome | None:
    """Classify a call for a `CallReport`. One that a shutdown has interrupted gets none."""
    if slot.ending in UNFINISHED and slot.cause != "stop":
        return "timeout" if slot.cause == "timeout" else None
    if event.has_seen_stop:
        return "stopped"
    return "ok" if slot.failure is None else outcome_of(slot.failure)
