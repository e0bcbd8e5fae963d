"""The iterator of deliveries that `Client.consume` yields."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, Self, TypeVar

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.chunk import OPEN, SETTLED, Choice, Chunk, Slice
from chronosdb.client.consuming.claims import claim, start_unclaimed
from chronosdb.client.consuming.delivery import Delivery, DeliveryBatch
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.interruptions import Interruptions
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.outcomes import Ending, Verdict
from chronosdb.client.consuming.reporting import timings
from chronosdb.client.consuming.runs import Run
from chronosdb.client.consuming.transacting import Transactor
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.client.transaction import EffectList, TransactionBlock
from chronosdb.common.arguments import check_count, check_credits, span_ms
from chronosdb.wire.errors import ChronosError, Conflict, LeaseLost, NotLeader
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_CREDITS, MAX_DELAY_MS
from chronosdb.wire.messages import ReleaseCause

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: Each nack is a request. This limit leaves capacity for other requests on the connection.
_NACKS_IN_FLIGHT: Final = 4096
_NACK_PAUSE_S: Final = 0.2
#: If the application never awaits, we sleep for `_PAUSE_S` this often, so that its acks are sent.
_PAUSE_EVERY_S: Final = 0.05
_PAUSE_S: Final = 0.001
#: For how long after a `receive` other threads may take events themselves. After a longer job, the
#: event loop must first read what has arrived meanwhile, such as a pause.
_CHOOSE_S: Final = 0.02
#: How long a claim may outlast the timeout of `receive`. Without this, a short timeout would cancel
#: every claim.
_CLAIM_GRACE_S: Final = 1.0
#: How long an announcement of starts may outlast the timeout of `receive` or `poll`.
_ANNOUNCE_S: Final = 0.25
#: How long a reserved event waits for its claim, before it is returned to the group.
_RESERVED_CLAIM_S: Final = 10.0
_LEFT_BEHIND: Final = "the lease ended with a leader change or a lost connection"
_ABORTED: Final = "the transaction or `with` block of the event was cancelled or failed"


class Subscription:
    """An async iterator of `Delivery` objects, created by `Client.consume`.

    Several tasks may share it; each event goes to one of them.
    """

    def __init__(
        self, membership: Membership, inbox: Inbox, transactor: Transactor, tasks: TaskGroup
    ) -> None:
        self._reporting = transactor.reporting
        self.interruptions = Interruptions(self, inbox, tasks)
        self._transactor = transactor
        self._membership = membership
        self._tasks = tasks
        self._inbox = inbox
        self.supervised = False
        #: Like `anyio.current_time`, which looks for the event loop each time.
        self._now = loop_clock()
        #: When the event loop last ran other tasks during a receive.
        self._yielded_s = 0.0
        self._choose_until_s = -math.inf

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        """Return the next delivery.

        Buffered deliveries are returned without yielding to the event loop. At the limit of unacked
        events (`credits`), this waits until the application acks or nacks some.
        """
        if not (taken := await self.next_slices(1)):
            raise StopAsyncIteration
        return Delivery(taken[0].chunk, taken[0].start, self)

    async def receive(self, timeout: Duration | None = None) -> Delivery | None:  # noqa: ASYNC109
        """Return the next delivery, or None after `timeout` seconds or once `closed` is true."""
        taken = await self.next_slices(1, anyio.current_time() + check_wait(timeout))
        self._choose_until_s = self._now() + _CHOOSE_S
        return Delivery(taken[0].chunk, taken[0].start, self) if taken else None

    async def poll(
        self,
        max_events: int = 500,
        *,
        on_ready: Callable[[], object] | None = None,
        reserve: bool = False,
    ) -> DeliveryBatch:
        """Return up to `max_events` deliveries that have already arrived, possibly none.

        This is for applications that run their own event loop, such as Celery's worker. After a
        batch of fewer than `max_events`, `on_ready` is called once, when there may be more or the
        subscription closes. It runs on the client's event loop, so it should only wake the caller.

        With `reserve`, the events are only prefetched: their leases are renewed up to `max_runtime`,
        and a crash uses none of their attempts. Call `Delivery.start` before working on each.
        """
        limit = check_count("max_events", max_events, 1, MAX_CREDITS)
        inbox = self._inbox
        now_s = anyio.current_time()
        if self.interruptions.held:
            self.interruptions.resume()
        if not reserve and inbox.prepare_starts(limit):
            with anyio.move_on_after(_ANNOUNCE_S):
                await inbox.changed()
            now_s = anyio.current_time()
        inbox.check()
        granted = taken = [] if inbox.closed else self._take(limit, now_s, reserves=reserve)
        if reserve:
            for part in taken:
                part.chunk.reserved.update(part.indices)
                part.chunk.running.update(part.indices)
                part.chunk.give_up_permits(part.start, part.stop)
        elif not start_unclaimed(taken, now_s):
            granted = await self._claim(taken, now_s + _CLAIM_GRACE_S)
        batch = DeliveryBatch(self, granted)
        if len(batch) < limit:
            more = bool(taken and (inbox.credits.buffered or inbox.closed))
            if not (reserve or more):
                inbox.prepare_starts(limit)
            inbox.watch(on_ready or (lambda: None), ready=more)
        return batch

    def set_credits(self, credits: int) -> None:  # noqa: A002 - as in `Client.consume`
        """Change the limit of events in flight. Events that have already arrived stay."""
        self._membership.resize(check_credits(credits), self._tasks)

    def close(self) -> None:
        """End the iteration, and return the buffered events to the group.

        Events already received can be settled until the `consume` block ends. This method does not
        block, and may be called from a signal handler or another thread.
        """
        self._inbox.closing.set()

    @property
    def closed(self) -> bool:
        """Whether the subscription yields no more events."""
        return self._inbox.closed

    @property
    def connected(self) -> bool:
        """Whether the subscription is open, and some node can deliver to it now."""
        return not self.closed and self._membership.connected

    def batches(self, max_events: int = 500) -> AsyncIterator[DeliveryBatch]:
        """Iterate over batches of up to `max_events` deliveries, without waiting to fill one.

        Raises:
            InvalidArgument: `max_events` is not a positive int.
        """
        return _Batches(self, check_count("max_events", max_events, 1, MAX_CREDITS))

    async def next_slices(self, limit: int, deadline_s: float = math.inf) -> list[Slice]:
        """Wait for up to `limit` deliveries. Return none at the deadline, or once closed."""
        inbox = self._inbox
        if self.interruptions.held:
            self.interruptions.resume()
        while not inbox.closed:
            now_s = self._now()
            if now_s > self._yielded_s + _PAUSE_EVERY_S and self._membership.acks:
                await anyio.sleep(_PAUSE_S)
            elif taken := self._take(limit, now_s):
                if start_unclaimed(taken, now_s):
                    return taken
                if taken := await self._claim(taken, deadline_s + _CLAIM_GRACE_S):
                    return taken
                if anyio.current_time() >= deadline_s:
                    break
            elif deadline_s == math.inf:
                inbox.prepare_starts(limit)
                await inbox.wait()
            elif not await self._wait_until(deadline_s, limit):
                break
            self._yielded_s = anyio.current_time()
        inbox.check()
        return []

    async def _wait_until(self, deadline_s: float, limit: int) -> bool:
        """Wait until there may be events to take, and return False if the deadline comes first."""
        if self._inbox.prepare_starts(limit):
            deadline_s += _ANNOUNCE_S
        with anyio.CancelScope(deadline=deadline_s) as scope:
            await self._inbox.wait()
        return not scope.cancelled_caught

    def take(self, limit: int) -> list[Slice]:
        """Remove and return up to `limit` buffered deliveries."""
        return self._take(limit, anyio.current_time())

    def _choose(self, previous: Choice | None) -> Choice | None:
        """Return the next event that another thread may start at once; see `Inbox.choose`."""
        now_s = self._now()
        if now_s >= self._choose_until_s or self.interruptions.held:
            return None
        return self._inbox.choose(previous, now_s)

    def _take_chosen(self, choice: Choice) -> None:
        self._inbox.take_chosen(choice)
        self._membership.return_credits()

    def _take(self, limit: int, now_s: float, *, reserves: bool = False) -> list[Slice]:
        taken = self._inbox.take(limit, now_s, reserves=reserves)
        # If the buffer is now empty, send deferred grants. Otherwise an application that settles
        # nothing further would wait forever.
        self._membership.return_credits()
        return taken

    async def _claim(self, taken: list[Slice], deadline_s: float) -> list[Slice]:
        """Claim those of `taken` that need it, and return the events that may start.

        At the deadline, all of them are released instead.
        """
        try:
            with anyio.CancelScope(deadline=deadline_s):
                return await claim(self._inbox, taken)
            return []
        finally:
            self._membership.return_credits()

    async def claim(self, event: Slice) -> bool:
        """Announce a reserved event, and claim it if it needs that; see `Delivery.start`."""
        chunk = event.chunk
        index = event.start
        deadline_s = anyio.current_time() + _RESERVED_CLAIM_S
        while (starts := chunk.starts) and not starts.try_start(chunk.number + index):
            if not chunk.is_leased(index) or anyio.current_time() >= deadline_s:
                self._inbox.release(chunk, (index,), "unstarted")
                self._settle((event,))
                return False
            starts.prepare(chunk.number + index, 1)
            self._inbox.announcing.fire()
            with anyio.move_on_after(_ANNOUNCE_S):
                await self._inbox.changed()
        chunk.started_s[index] = anyio.current_time()
        chunk.reserved.discard(index)
        return bool(await self._claim([event], deadline_s))

    async def ack_if_leased(self, event: Slice) -> bool:
        """Acknowledge an event unless its lease has ended; see `Delivery.start`."""
        event.chunk.reserved.discard(event.start)
        try:
            await self._transactor.sender.commit((event,), EffectList())
        except ChronosError as error:
            if not error.retryable:
                self.release(event, "released", "unstarted")
                if isinstance(error, LeaseLost):
                    return False
                raise
            # The ack may have been committed, and then nobody else would run the event. So let it
            # start.
            logger.warning("an ack was not confirmed, and is retried in the background: %r", error)
            self._settle((event,))  # First, so that the ack has no times.
            self.ack_soon(event)
        event.chunk.started_s[event.start] = self._now()
        self._settle((event,))
        return True

    async def ack(self, slices: Sequence[Slice]) -> None:
        """Acknowledge events and wait until the ack is durable; see `Delivery.ack`."""
        runs: defaultdict[Source, list[Run]] = defaultdict(list)
        timed: dict[Source, bytearray] = {}
        for part in slices:
            runs[part.chunk.source] += part.runs()
            if part.chunk.attachment.keeps_history:
                timed.setdefault(part.chunk.source, bytearray()).extend(timings(part, self._now()))
        self._settle(slices)
        acking = self._membership.resumer.acking
        acking[call := object()] = slices
        try:
            await self._membership.retry(lambda: self._ack_once(runs, timed))
        except BaseException as error:
            # The events are marked as settled, so nothing else would ack them and they would run
            # again. Keep trying in the background.
            if not self._inbox.ended and (not isinstance(error, ChronosError) or error.retryable):
                for source, own in runs.items():
                    for run in own:
                        self._membership.acks.add(source, run, bytes(timed.pop(source, b"")))
            raise
        finally:
            del acking[call]

    def ack_soon(self, event: Slice) -> None:
        """Acknowledge one event in the background; see `Delivery.ack_nowait`."""
        if event.start in event.chunk.aborted and event.start not in event.chunk.acked:
            self._abort(event)
            return
        chunk = event.chunk
        position = chunk.positions[event.start]
        timed = timings(event, self._now()) if chunk.attachment.keeps_history else b""
        self._membership.acks.add(chunk.source, (position, position + 1), timed)
        self._settle((event,))

    def report(self, event: Slice, ending: Ending) -> None:
        """Report how a delivery has ended, and acknowledge it; see `Delivery.report`."""
        attachment = event.chunk.attachment
        is_settled = event.chunk.marks[event.start] == SETTLED
        is_wanted = attachment.keeps_history or ending.ended_as != "succeeded"
        if is_wanted and attachment.can_report:
            self._reporting.finish(event, ending, self._now(), acks=not is_settled)
            self._settle((event,))
        elif not is_settled:
            self.ack_soon(event)

    async def finish(self, event: Slice) -> None:
        """Acknowledge one event. If no node confirms it in time, keep trying in the background."""
        if event.start in event.chunk.aborted:
            self._abort(event)
            return
        try:
            await self.ack((event,))
        except ChronosError as error:
            if not error.retryable or self._inbox.ended:
                raise
            logger.warning("an ack was not confirmed, and is retried in the background: %r", error)

    def _abort(self, event: Slice) -> None:
        """End a delivery whose work was cut short. Being stopped is not a failure."""
        if event.start in event.chunk.stopping:
            self.release(event, "stopped")
        else:
            self.nack_soon((event,), _ABORTED)

    async def await_stops(self) -> None:
        """Wait until a stop is next requested for any event; see `Delivery.wait_for_stop`."""
        await self._inbox.stop_requested.wait()

    def release(
        self,
        event: Slice,
        reason: str,
        cause: ReleaseCause = "interrupted",
        reported_as: str | None = None,
    ) -> None:
        """Return one event to the group without a failure; see `Delivery.release`."""
        chunk = event.chunk
        if chunk.attachment.cooperative:
            if cause != "unstarted" and chunk.is_leased(event.start):
                self._reporting.note((event,), "interrupted", self._now())
            self._inbox.release(chunk, event.indices, cause, reported_as)
        elif chunk.marks[event.start] == OPEN:
            self.nack_soon((event,), reason)
        self._settle((event,))

    async def nack(self, slices: Sequence[Slice], verdict: Verdict) -> list[LeaseLost]:
        """Ask for events to be redelivered or dead-lettered.

        Return LeaseLost errors for events that this consumer no longer holds.
        """
        if verdict.final and not all(part.chunk.attachment.cooperative for part in slices):
            raise Conflict("this node is too old to dead-letter on request: upgrade it, or nack")
        if not (verdict.counts or all(part.chunk.attachment.can_postpone for part in slices)):
            raise Conflict(
                "this node is too old for counts=False: upgrade it, or let the nack count"
            )
        ended = {one for part in slices for one in self._left_behind(part)}
        self._reporting.note(slices, "nacked", self._now())
        self._settle(slices)
        lost = [LeaseLost(_LEFT_BEHIND) for _ in ended]
        if ended:
            slices = [one for part in slices for one in part.events() if one not in ended]
        with self._membership.resumer.nacking(slices):
            for group in _nack_groups(slices):
                try:
                    attempt = partial(self._nack_once, group, verdict)
                    continuation = partial(self._continue_nack, group, verdict)
                    lost += await self._with_leases(group, attempt, on_timeout=continuation)
                except LeaseLost as error:
                    lost.append(error)
        return lost

    def _continue_nack(self, slices: Sequence[Slice], verdict: Verdict) -> None:
        """Retry a nack in the background until a node answers or the subscription ends.

        The nack carries the handler's decision, such as a delay or a dead letter, which a mere
        expiry of the lease would lose (guarantee I31).
        """
        leases = ExitStack()
        leases.enter_context(self._membership.resumer.nacking(slices))

        async def retry() -> None:
            with leases:
                while True:
                    try:
                        await self._membership.retry(partial(self._nack_once, slices, verdict))
                    except ChronosError as error:
                        if not error.retryable:
                            logger.warning("a nack failed after an outage: %r", error.message)
                            return
                    else:
                        return
                    await anyio.sleep(_NACK_PAUSE_S)

        if not self._inbox.ended:
            self._tasks.start_soon(retry)

    def nack_soon(self, slices: Sequence[Slice], reason: str) -> None:
        """Nack deliveries without waiting for the response."""
        self._reporting.note(slices, "nacked", self._now())
        self._settle(slices)
        for part in slices:
            with suppress(LeaseLost):
                attachment = self._membership.require_live(part.chunk.attachment)
                chunk = part.chunk
                for index in range(part.start, part.stop):
                    lease = chunk.source, chunk.positions[index], chunk.attempts[index]
                    nack = partial(attachment.nack, *lease, Verdict(None, reason))
                    attachment.insist(chunk.partition, nack)

    def interrupt(self, slices: Sequence[Slice], error: BaseException) -> None:
        """Nack deliveries whose block was cancelled, or release them if that was a shutdown."""
        self.interruptions.add(slices, error)

    async def extend(self, event: Slice, extend_ms: int) -> None:
        """Extend a delivered event's ack deadline; see `Delivery.extend`."""
        await self._with_leases((event,), partial(self._extend_once, event, extend_ms))

    def transact(self, slices: Sequence[Slice]) -> TransactionBlock:
        """Start a transaction that acknowledges deliveries; see `Delivery.transaction`."""
        return self._transactor.begin(self, slices)

    def _settle(self, slices: Sequence[Slice]) -> None:
        self._inbox.settle(slices)
        self._membership.return_credits()

    async def _ack_once(
        self, runs: dict[Source, list[Run]], timed: dict[Source, bytearray]
    ) -> None:
        """Make one attempt to ack `runs` on their partitions' leaders, and wait for all of them."""
        # Send to available leaders first, so a leaderless partition does not delay them. This
        # usually needs no await, which lets more acks share a frame.
        in_flight: list[tuple[int, Attachment, ResponseFuture]] = []
        later: list[Source] = []

        def send(source: Source, attachment: Attachment) -> None:
            replies = attachment.ack(source, runs[source])
            in_flight.extend([(source.partition, attachment, reply) for reply in replies])
            if timed.get(source):
                attachment.add_timings(replies[0], timed[source])

        for source in runs:
            if (attachment := self._membership.attached(source.partition)) is None:
                later.append(source)
            else:
                send(source, attachment)
        for source in later:
            send(source, await self._membership.attachment(source.partition))
        for number, attachment, reply in in_flight:
            await self._membership.settled(number, attachment, reply)

    async def _nack_once(self, slices: Sequence[Slice], verdict: Verdict) -> list[LeaseLost]:
        """Make one attempt to nack events, and return an error for each lease found to be lost."""
        lost: list[LeaseLost] = []
        replies: list[tuple[Chunk, Attachment, ResponseFuture]] = []
        for part in slices:
            try:
                holder = await self._membership.lease_holder(part.chunk)
                replies += [(part.chunk, holder, one) for one in _send_nacks(holder, part, verdict)]
            except LeaseLost as error:
                lost.append(error)
        for sent in replies:
            try:
                await self._lease_response(*sent)
            except LeaseLost as error:
                lost.append(error)
        return lost

    def _left_behind(self, part: Slice) -> list[Slice]:
        """Return the events of `part` whose leases ended with a change of leader or connection."""
        holder = self._membership.attached(part.chunk.partition)
        if not part.was_left_behind(holder):
            return []
        return [one for one in part.events() if one.was_left_behind(holder)]

    async def _with_leases(
        self,
        slices: Sequence[Slice],
        attempt: Callable[[], Awaitable[T]],
        on_timeout: Callable[[], None] = lambda: None,
    ) -> T:
        """Call `attempt`, which sends a nack or an extension, until it succeeds or times out.

        After a timeout, `on_timeout` is called. LeaseLost is raised then if the events' leader is
        gone, because no other node has taken over their leases in time.
        """
        try:
            return await self._membership.retry(attempt)
        except ChronosError as error:
            if error.retryable:
                on_timeout()
            is_gone = not all(part.chunk.attachment.is_live for part in slices)
            if error.retryable and (is_gone or isinstance(error, NotLeader)):
                raise _leader_changed(error) from None
            raise

    async def _lease_response(
        self, chunk: Chunk, holder: Attachment, reply: ResponseFuture
    ) -> None:
        """Wait for the response to a nack or an extension.

        If the leader changes, raise NotLeader, which is retried. With a node that is too old to
        resume leases, raise LeaseLost instead.
        """
        try:
            await self._membership.settled(chunk.partition, holder, reply)
        except NotLeader as error:
            if holder.can_resume:
                raise
            raise _leader_changed(error) from None

    async def _extend_once(self, event: Slice, extend_ms: int) -> None:
        chunk = event.chunk
        holder = await self._membership.lease_holder(chunk)
        if event.was_left_behind(holder):
            raise LeaseLost(_LEFT_BEHIND)
        attempt = chunk.attempts[event.start]
        reply = holder.extend(chunk.source, event.runs(), attempt, extend_ms, started=True)
        await self._lease_response(chunk, holder, reply)
        self._inbox.extend(chunk, anyio.current_time() + extend_ms / 1000)


class _Batches:
    # Not an async generator, which callers that stop early would have to close.
    def __init__(self, subscription: Subscription, max_events: int) -> None:
        self._subscription = subscription
        self._max_events = max_events

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeliveryBatch:
        if not (taken := await self._subscription.next_slices(self._max_events)):
            raise StopAsyncIteration
        return DeliveryBatch(self._subscription, taken)


def check_wait(timeout: Duration | None) -> float:
    """Validate the timeout of `receive` and return it in seconds, or raise InvalidArgument."""
    return math.inf if timeout is None else span_ms("timeout", timeout, MAX_DELAY_MS) / 1000


def _nack_groups(slices: Sequence[Slice]) -> Iterator[list[Slice]]:
    """Split the events to be nacked into smaller lists, to limit the requests in flight."""
    group: list[Slice] = []
    size = 0
    for whole in slices:
        for at in whole.indices[::_NACKS_IN_FLIGHT]:
            part = Slice(whole.chunk, at, min(at + _NACKS_IN_FLIGHT, whole.stop))
            if size + part.stop - part.start > _NACKS_IN_FLIGHT:
                yield group
                group = []
                size = 0
            group.append(part)
            size += part.stop - part.start
    yield group


def _send_nacks(attachment: Attachment, part: Slice, verdict: Verdict) -> list[ResponseFuture]:
    chunk = part.chunk
    return [
        attachment.nack(chunk.source, chunk.positions[i], chunk.attempts[i], verdict)
        for i in range(part.start, part.stop)
    ]


def _leader_changed(cause: ChronosError) -> LeaseLost:
    return LeaseLost(
        "no node has taken over the event's lease after a leader change or a lost connection, so"
        f" the event may be redelivered ({cause.message})"
    )
