"""What a subscription's deliveries ask of the nodes: claims, acks, nacks and extensions."""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.chunk import SETTLED, Slice
from chronosdb.client.consuming.claims import claim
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
from chronosdb.wire.errors import ChronosError, LeaseLost, NotLeader
from chronosdb.wire.messages import ReleaseCause

logger = logging.getLogger(__name__)


#: Each nack is a request. This limit leaves capacity for other requests on the connection.
_NACKS_IN_FLIGHT: Final = 4096
_NACK_PAUSE_S: Final = 0.2
_PAUSE_S: Final = 0.001
#: How long an announcement of starts may outlast the timeout of `receive` or `poll`.
ANNOUNCE_S: Final = 0.25
#: How long a reserved event waits for its claim, before it is returned to the group.
_RESERVED_CLAIM_S: Final = 10.0
_LEFT_BEHIND: Final = "the lease ended with a leader change or a lost connection"
_ABORTED: Final = "the transaction or `with` block of the event was cancelled or failed"


class Settlement:
    """Starts and ends the deliveries of one subscription. This is their `Settler`."""

    def __init__(
        self, membership: Membership, inbox: Inbox, transactor: Transactor, tasks: TaskGroup
    ) -> None:
        self.membership = membership
        self.inbox = inbox
        self.interruptions = Interruptions(self, inbox, tasks)
        self.supervised = False
        self._reporting = transactor.reporting
        self._transactor = transactor
        self._tasks = tasks
        self._now = loop_clock()

    async def claim_all(self, taken: list[Slice], deadline_s: float) -> list[Slice]:
        """Claim those of `taken` that need it, and return the events that may start.

        At the deadline, all of them are released instead.
        """
        try:
            with anyio.CancelScope(deadline=deadline_s):
                return await claim(self.inbox, taken)
            return []
        finally:
            self.membership.return_credits()

    async def claim(self, event: Slice) -> bool:
        """Announce a reserved event, and claim it if it needs that; see `Delivery.start`."""
        chunk = event.chunk
        index = event.start
        deadline_s = anyio.current_time() + _RESERVED_CLAIM_S
        while (starts := chunk.starts) and not starts.try_start(chunk.number + index):
            if not chunk.is_leased(index) or anyio.current_time() >= deadline_s:
                self.inbox.release(chunk, (index,), "unstarted")
                self._settle((event,))
                return False
            starts.prepare(chunk.number + index, 1)
            self.inbox.announcing.fire()
            with anyio.move_on_after(ANNOUNCE_S):
                await self.inbox.changed()
        chunk.started_s[index] = anyio.current_time()
        chunk.reserved.discard(index)
        return bool(await self.claim_all([event], deadline_s))

    async def ack_if_leased(self, event: Slice, *, will_report: bool) -> bool:
        """Acknowledge an event unless its lease has ended; see `Delivery.start`."""
        event.chunk.reserved.discard(event.start)
        try:
            await self._transactor.sender.commit(
                (event,), EffectList(), is_early=will_report or None
            )
        except ChronosError as error:
            if not error.retryable:
                self.release(event, "unstarted")
                if isinstance(error, LeaseLost):
                    return False
                raise
            # The ack may have been committed, and then nobody else would run the event. So let it
            # start.
            logger.warning("an ack was not confirmed, and is retried in the background: %r", error)
            self._finish(event, Ending("running" if will_report else "unknown"))
        else:
            self._settle((event,))
        event.chunk.started_s[event.start] = self._now()
        self._reporting.running.start(self._reporting.origin, event, will_report=will_report)
        return True

    async def ack(self, slices: Sequence[Slice]) -> None:
        """Acknowledge events and wait until the ack is durable; see `Delivery.ack`."""
        if self._reporting.finishing and any(part.chunk.reporting for part in slices):
            await self._reporting.await_finishing(slices)
        runs: defaultdict[Source, list[Run]] = defaultdict(list)
        timed: dict[Source, bytearray] = {}
        for part in slices:
            runs[part.chunk.source] += part.runs()
            if part.chunk.attachment.keeps_history:
                timed.setdefault(part.chunk.source, bytearray()).extend(timings(part, self._now()))
        self._settle(slices)
        acking = self.membership.resumer.acking
        acking[call := object()] = slices
        try:
            await self.membership.retry(lambda: self._ack_once(runs, timed))
        except BaseException as error:
            # The events are marked as settled, so nothing else would ack them and they would run
            # again. Keep trying in the background.
            if not self.inbox.ended and (not isinstance(error, ChronosError) or error.retryable):
                for source, own in runs.items():
                    for run in own:
                        self.membership.acks.add(source, run, bytes(timed.pop(source, b"")))
            raise
        finally:
            del acking[call]

    def ack_soon(self, event: Slice) -> None:
        """Acknowledge one event in the background; see `Delivery.ack_nowait`."""
        if event.start in event.chunk.aborted and event.start not in event.chunk.acked:
            self._abort(event)
            return
        chunk = event.chunk
        if event.start in chunk.reporting:
            return
        position = chunk.positions[event.start]
        timed = timings(event, self._now()) if chunk.attachment.keeps_history else b""
        self.membership.acks.add(chunk.source, (position, position + 1), timed)
        self._settle((event,))

    def report(self, event: Slice, ending: Ending) -> None:
        """Report how a delivery has ended, and acknowledge it; see `Delivery.report`."""
        chunk = event.chunk
        index = event.start
        running = self._reporting.running
        is_early = running.is_early(event)
        running.end(event)
        is_plain = ending.ended_as == "succeeded" and not ending.result_json
        if index in chunk.reporting or (
            chunk.marks[index] == SETTLED and index not in chunk.returned
        ):
            if is_early or chunk.attachment.keeps_history or not is_plain:
                self._reporting.after_ack(event, ending, self._now())
        elif is_plain:
            self.ack_soon(event)
        else:
            self._finish(event, ending)
            if ending.ended_as in {"running", "unknown"}:
                will_report = ending.ended_as == "running"
                running.start(self._reporting.origin, event, will_report=will_report)

    def _finish(self, event: Slice, ending: Ending) -> None:
        self._reporting.finish(event, ending, self._now(), partial(self._settle, (event,)))

    def set_progress(self, event: Slice, text: str) -> None:
        """Have a running job's progress sent in the background; see `Delivery.progress`."""
        self._reporting.running.set_progress(self._reporting.origin, event, text)

    async def finish(self, event: Slice) -> None:
        """Acknowledge one event. If no node confirms it in time, keep trying in the background."""
        if event.start in event.chunk.aborted:
            self._abort(event)
            return
        try:
            await self.ack((event,))
        except ChronosError as error:
            if not error.retryable or self.inbox.ended:
                raise
            logger.warning("an ack was not confirmed, and is retried in the background: %r", error)

    def _abort(self, event: Slice) -> None:
        """End a delivery whose work was cut short. Being stopped is not a failure."""
        if event.start in event.chunk.stopping:
            self.release(event)
        else:
            self.nack_soon((event,), _ABORTED)

    async def await_stops(self) -> None:
        """Wait until a stop is next requested for any event; see `Delivery.wait_for_stop`."""
        await self.inbox.stop_requested.wait()

    def release(
        self,
        event: Slice,
        cause: ReleaseCause = "interrupted",
        reported_as: str | None = None,
    ) -> None:
        """Return one event to the group without a failure; see `Delivery.release`."""
        chunk = event.chunk
        if event.start in chunk.reporting:
            return
        if cause != "unstarted" and chunk.is_leased(event.start):
            self._reporting.note((event,), "interrupted", self._now())
        self.inbox.release(chunk, event.indices, cause, reported_as)
        self._settle_returned((event,))

    async def nack(self, slices: Sequence[Slice], verdict: Verdict) -> list[LeaseLost]:
        """Ask for events to be redelivered or dead-lettered.

        Return LeaseLost errors for events that this consumer no longer holds.
        """
        ended = {one for part in slices for one in self._left_behind(part)}
        self._reporting.note(slices, "nacked", self._now())
        self._settle_returned(slices)
        lost = [LeaseLost(_LEFT_BEHIND) for _ in ended]
        if ended:
            slices = [one for part in slices for one in part.events() if one not in ended]
        with self.membership.resumer.nacking(slices):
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
        leases.enter_context(self.membership.resumer.nacking(slices))

        async def retry() -> None:
            with leases:
                while True:
                    try:
                        await self.membership.retry(partial(self._nack_once, slices, verdict))
                    except ChronosError as error:
                        if not error.retryable:
                            logger.warning("a nack failed after an outage: %r", error.message)
                            return
                    else:
                        return
                    await anyio.sleep(_NACK_PAUSE_S)

        if not self.inbox.ended:
            self._tasks.start_soon(retry)

    def nack_soon(self, slices: Sequence[Slice], reason: str) -> None:
        """Nack deliveries without waiting for the response."""
        self._reporting.note(slices, "nacked", self._now())
        self._settle_returned(slices)
        for part in slices:
            with suppress(LeaseLost):
                attachment = self.membership.require_live(part.chunk.attachment)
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
        self.inbox.settle(slices)
        self.membership.return_credits()

    def _settle_returned(self, slices: Sequence[Slice]) -> None:
        for part in slices:
            part.chunk.returned.update(part.indices)
        self._settle(slices)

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
            if (attachment := self.membership.attached(source.partition)) is None:
                later.append(source)
            else:
                send(source, attachment)
        for source in later:
            send(source, await self.membership.attachment(source.partition))
        for number, attachment, reply in in_flight:
            await self.membership.settled(number, attachment, reply)

    async def _nack_once(self, slices: Sequence[Slice], verdict: Verdict) -> list[LeaseLost]:
        """Make one attempt to nack events, and return an error for each lease found to be lost."""
        lost: list[LeaseLost] = []
        replies: list[tuple[int, Attachment, ResponseFuture]] = []
        for part in slices:
            try:
                holder = await self.membership.lease_holder(part.chunk)
                partition = part.chunk.partition
                replies += [(partition, holder, one) for one in _send_nacks(holder, part, verdict)]
            except LeaseLost as error:
                lost.append(error)
        for sent in replies:
            try:
                await self.membership.settled(*sent)
            except LeaseLost as error:
                lost.append(error)
        return lost

    def _left_behind(self, part: Slice) -> list[Slice]:
        """Return the events of `part` whose leases ended with a change of leader or connection."""
        holder = self.membership.attached(part.chunk.partition)
        if not part.was_left_behind(holder):
            return []
        return [one for one in part.events() if one.was_left_behind(holder)]

    async def _with_leases[T](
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
            return await self.membership.retry(attempt)
        except ChronosError as error:
            if error.retryable:
                on_timeout()
            is_gone = not all(part.chunk.attachment.is_live for part in slices)
            if error.retryable and (is_gone or isinstance(error, NotLeader)):
                raise _leader_changed(error) from None
            raise

    async def _extend_once(self, event: Slice, extend_ms: int) -> None:
        chunk = event.chunk
        holder = await self.membership.lease_holder(chunk)
        if event.was_left_behind(holder):
            raise LeaseLost(_LEFT_BEHIND)
        attempt = chunk.attempts[event.start]
        reply = holder.extend(chunk.source, event.runs(), attempt, extend_ms, started=True)
        await self.membership.settled(chunk.partition, holder, reply)
        self.inbox.extend(chunk, anyio.current_time() + extend_ms / 1000)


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
