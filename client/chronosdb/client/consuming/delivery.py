"""Deliveries and delivery batches, as the application receives them."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from types import TracebackType
from typing import Final, Protocol, Self, overload

import anyio

from chronosdb.client.consuming.chunk import SETTLED, Chunk, Slice
from chronosdb.client.consuming.event_view import EventView
from chronosdb.client.consuming.outcomes import Ending, Verdict, ending, verdict
from chronosdb.client.transaction import TransactionBlock
from chronosdb.common.arguments import span_ms
from chronosdb.common.json_payload import progress_json
from chronosdb.wire.choices import ReleaseReason, ReportedEnding
from chronosdb.wire.errors import ChronosError, InvalidArgument, LeaseLost
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_DELAY_MS, MAX_EXTEND_MS
from chronosdb.wire.messages import ErrorTrace, ReleaseCause

_RELEASE_REASONS: Final[tuple[str, ...]] = ("interrupted", "nacked", "timed_out", "worker_lost")


class Settler(Protocol):
    """The interface through which a delivered event is acked, nacked or given more time."""

    #: Whether the subscription belongs to a worker, which itself settles the events that fail.
    supervised: bool

    async def claim(self, event: Slice) -> bool:
        """Tell the node that a reserved event is about to start, and return whether it may."""

    async def ack_if_leased(self, event: Slice, *, will_report: bool) -> bool:
        """Ack a delivery if its lease still holds, and return whether its work may start."""

    async def ack(self, slices: Sequence[Slice]) -> None:
        """Acknowledge deliveries and wait until the ack is durable."""

    def ack_soon(self, event: Slice) -> None:
        """Acknowledge a delivery in the background."""

    async def finish(self, event: Slice) -> None:
        """Acknowledge a delivery, continuing in the background during an outage."""

    async def nack(self, slices: Sequence[Slice], verdict: Verdict) -> list[LeaseLost]:
        """Ask for events to be redelivered or dead-lettered.

        Return LeaseLost errors for events that this consumer no longer holds.
        """

    def release(
        self,
        event: Slice,
        cause: ReleaseCause = "interrupted",
        reported_as: str | None = None,
    ) -> None:
        """Return a delivery to the group."""

    def report(self, event: Slice, ending: Ending) -> None:
        """Report how a delivery has ended, and acknowledge it, both in the background."""

    def set_progress(self, event: Slice, text: str) -> None:
        """Have a running job's progress sent in the background."""

    def nack_soon(self, slices: Sequence[Slice], reason: str) -> None:
        """Nack deliveries without waiting for the response."""

    def interrupt(self, slices: Sequence[Slice], error: BaseException) -> None:
        """Nack deliveries whose block was cancelled, or release them if that was a shutdown."""

    async def extend(self, event: Slice, extend_ms: int) -> None:
        """Extend an event's ack deadline; raise LeaseLost if this consumer no longer holds it."""

    async def await_stops(self) -> None:
        """Wait until a stop is next requested for any of the subscription's events."""

    def transact(self, slices: Sequence[Slice]) -> TransactionBlock:
        """Start a transaction that acknowledges deliveries."""


class Delivery(EventView[Chunk], eq=False, gc=False):
    """An event leased to this consumer until it is acked or nacked, or its ack timeout passes.

    `async with delivery:` renews the lease while the block runs, up to the subscription's
    `max_runtime`. It acks if the block succeeds, and nacks if it raises: the exception propagates,
    and its type and text become the nack reason. SystemExit and KeyboardInterrupt release the event
    without a failure. So does cancellation, unless the application goes on consuming, as it does
    after a timeout.
    """

    _settler: Settler

    @property
    def position(self) -> int:
        """The event's index in its partition's delivery order."""
        return self._chunk.positions[self._index]

    @property
    def since_ms(self) -> int:
        """When the group was created or last reset, in epoch ms. A reset repeats positions.

        A restore repeats positions too, so it moves this time back by less than a second.
        """
        return self._chunk.reset_ms

    @property
    def generation(self) -> int:
        """A token that changes whenever positions repeat. Compare it only for equality.

        Together with the topic, group, partition and position, it identifies the event.
        """
        return self._chunk.since_ms

    @property
    def attempt(self) -> int:
        """The number of this delivery attempt within the group, starting at 1.

        It also grows after a release, a consumer crash or a nack that does not count. A number can
        repeat if the event was lost together with its consumer and its node.
        """
        return self._chunk.attempts[self._index]

    @property
    def lateness_ms(self) -> int:
        """Milliseconds from the event's due time until the leader sent this delivery.

        It is measured on the leader's clock, is never negative, and grows with each redelivery.
        """
        return self._chunk.sent_ms - self.schedule_ts

    @property
    def settled(self) -> bool:
        """Whether this delivery was acked, nacked, released or dead-lettered."""
        return self._chunk.marks[self._index] == SETTLED or self._index in self._chunk.acked

    @property
    def stop_requested(self) -> bool:
        """Whether `cancel(running=True)` has asked this attempt to stop. Thread-safe.

        Once this has been true, a handler that returns, or a `with` block that ends, counts as
        stopped, and does not ack the event.
        """
        if not self.is_stopping:
            return False
        self._chunk.aborted |= {self._index}
        return True

    @property
    def is_stopping(self) -> bool:
        """As `stop_requested`, but reading it has no effect: a handler that returns still acks.

        This is for the frameworks that run a handler.
        """
        return self._index in self._chunk.stopping

    @property
    def has_seen_stop(self) -> bool:
        """Whether the handler has learnt of a request to stop, and so will not ack by returning."""
        return self.is_stopping and self._index in self._chunk.aborted

    async def wait_for_stop(self, timeout: Duration | None = None) -> bool:  # noqa: ASYNC109
        """Wait until `stop_requested` is true, or for `timeout` seconds. Return its value."""
        wait_s = None if timeout is None else span_ms("timeout", timeout, MAX_DELAY_MS) / 1000
        with anyio.move_on_after(wait_s):
            while not self.is_stopping:
                await self._settler.await_stops()
        return self.stop_requested

    async def start(self, *, ack: bool = False, will_report: bool = False) -> bool:
        """Begin the work on an event from `poll(reserve=True)`, and return whether to go on.

        It returns False, and gives the event up, if the lease has ended, as it does with a lost
        connection, a pause or a withdrawal, or if the event has expired.

        With `ack`, the event is first acknowledged on condition that its lease still holds, so only
        one consumer ever starts it. If no node answers within the client's timeout, the work may
        start too, and the ack is retried in the background. The job is then "unknown" until a
        `report`. With `will_report`, it is "running" instead, and "lost" if this client is gone first.
        """
        chunk = self._chunk
        if not chunk.is_leased(self._index):
            self._settler.release(self._slice)
            return False
        if self._index in chunk.reserved and chunk.has_expired(self._index, anyio.current_time()):
            self._settler.release(self._slice, "unstarted")
            return False
        if ack:
            return await self._settler.ack_if_leased(self._slice, will_report=will_report)
        return self._start_locally(is_unexpired=True) or await self._settler.claim(self._slice)

    def _start_locally(self, *, is_unexpired: bool = False) -> bool:
        """Start the event if that needs no request to the node, and return whether it started.

        This may be called from any thread. Only the event loop can tell that it `is_unexpired`.
        """
        chunk = self._chunk
        index = self._index
        is_reserved = index in chunk.reserved
        chunk.check_for_suspend()
        needs_claim = is_reserved and any(chunk.needs[index : index + 1])
        may_expire = is_reserved and not is_unexpired and chunk.batch.expires(index) is not None
        if needs_claim or may_expire or not chunk.is_leased(index):
            return False
        if is_reserved and chunk.starts and not chunk.starts.try_start(chunk.number + index):
            return False
        if is_reserved and chunk.starts:
            chunk.started_s[index] = chunk.starts.now_s()
        chunk.reserved.discard(index)
        # The event loop may be giving up the reserved events just now, in `Inbox._give_up`. Only
        # the loop can tell whether this one was among them, so let the caller ask there.
        return not (is_reserved and chunk.is_recalled)

    async def ack(self) -> None:
        """Acknowledge the event so that it is not delivered to this group again.

        Returns once the ack is durable. Acking is idempotent, and works even after a lost lease or
        a reconnect. If the call times out or is cancelled, the ack is retried in the background.
        """
        await self._settler.ack((self._slice,))

    def ack_nowait(self) -> None:
        """Acknowledge the event without waiting until the ack is durable.

        The ack is retried in the background, and leaving the `consume` block waits for it. If the
        process dies first, the event is delivered again.
        """
        self._settler.ack_soon(self._slice)

    def ack_early(self, *, will_report: bool = True) -> None:
        """Do as `ack_nowait`, without saying that the job has succeeded.

        The job is "running" until `report` ends it, and "lost" if this client is gone first. If its
        end may not be reported, pass `will_report=False`, and it is "unknown".
        """
        self._report(Ending("running" if will_report else "unknown"))

    @property
    def can_report(self) -> bool:
        """Always true: every supported node takes `report`."""
        return True

    @property
    def has_history(self) -> bool:
        """Whether the group has the setting `history`."""
        return self._chunk.attachment.keeps_history

    def report(
        self,
        ended_as: ReportedEnding,
        reason: str = "",
        *,
        error: BaseException | ErrorTrace | None = None,
        result: object = None,
    ) -> None:
        """Do as `ack_nowait`, and record in the event's story how its job has ended.

        Use "failed" for a job that is not to run again, and "retried" if another event takes its
        place. "ignored", "cancelled", "terminated" and "expired" are neither success nor failure.
        `reason` and `error` are as for `nack`. After `start(ack=True)`, call this when the job
        ends, even if the `consume` block has ended. Closing the client waits for the report.

        A success can have a `result`: any value that `json=` takes. It is committed with the ack.

        Raises:
            InvalidArgument: the result is not JSON, or takes over 1 MiB. Nothing is reported.
        """
        self._report(ending(ended_as, reason, error, result))

    def progress(self, value: object) -> None:
        """Show a value in the event's story while its job runs. This does not wait for the node.

        The latest value is sent, at most four times a second. It is not stored on disk. Any
        thread may call this.

        Raises:
            InvalidArgument: the value is not JSON, or takes over 4 KiB.
        """
        self._set_progress(progress_json(value))

    def _set_progress(self, text: str) -> None:
        self._settler.set_progress(self._slice, text)

    def _report(self, how: Ending) -> None:
        self._settler.report(self._slice, how)

    def _is_cut_short(self) -> bool:
        """Tell whether the work was stopped or has failed, so that `ack_nowait` would not ack."""
        return self._index in self._chunk.aborted

    def _note_acked(self) -> None:
        """Count the event as acked, because another thread has queued its `ack_nowait`."""
        self._chunk.acked.add(self._index)

    def release(self, reason: ReleaseReason = "interrupted") -> None:
        """Return the event to the group for immediate redelivery, without counting a failure.

        If it has started, the repeat is reported with `reason`: "interrupted", "nacked",
        "timed_out" or "worker_lost".
        """
        if reason not in _RELEASE_REASONS:
            choices = ", ".join(_RELEASE_REASONS)
            raise InvalidArgument(f"reason must be one of {choices}, not {reason!r:.40}")
        reported_as = None if reason == "interrupted" else reason
        self._settler.release(self._slice, "interrupted", reported_as)

    async def dead_letter(
        self, reason: str = "", *, error: BaseException | ErrorTrace | None = None
    ) -> None:
        """Move the event to the dead-letter topic, whatever attempts it has left.

        An event that is already in a dead-letter topic is retried instead.

        Raises:
            LeaseLost: this consumer no longer holds the lease.
        """
        await self._nack(verdict(reason, final=True, error=error))

    async def nack(
        self,
        delay: Duration | None = None,
        reason: str = "",
        *,
        counts: bool = True,
        error: BaseException | None = None,
    ) -> None:
        """Request redelivery after `delay` seconds, or after the group's backoff by default.

        The event's story and its dead letter keep `reason`, and the type, place and traceback of
        `error`. A reason is truncated to 1,024 characters; without an `error`, a longer one is also
        kept as the traceback.

        With `counts=False`, the attempt does not count towards the topic's `max_attempts`.

        Raises:
            LeaseLost: this consumer no longer holds the lease.
        """
        await self._nack(verdict(reason, delay, counts=counts, error=error))

    async def _nack(self, how: Verdict) -> None:
        if lost := await self._settler.nack((self._slice,), how):
            raise lost[0]

    async def extend(self, seconds: Duration) -> None:
        """Extend the ack deadline to `seconds` from now.

        Raises:
            LeaseLost: this consumer no longer holds the lease.
        """
        await self._settler.extend(self._slice, span_ms("seconds", seconds, MAX_EXTEND_MS))

    def transaction(self) -> TransactionBlock:
        """Start a transaction: `async with event.transaction() as tx:`.

        A normal exit commits the event's ack and all effects, exactly once. An exception commits
        nothing and nacks. The lease is renewed meanwhile. The errors below are raised on exit.

        Raises:
            LeaseLost: this consumer no longer holds the lease. Nothing was committed.
            NotFound, InvalidArgument, AuthError: an effect is refused. The event is nacked.
            ChronosError: after a retryable error, the event is redelivered unless it was committed.
        """
        return self._settler.transact((self._slice,))

    def allow_move(self) -> bool:
        """Say that a reserved event waits only for a free slot. Thread-safe.

        It may then go to another member, like a buffered event, after which `start` returns False.
        This call returns False if the lease has ended already.
        """
        self._chunk.movable.add(self._index)
        return self._chunk.is_leased(self._index)

    def pin(self) -> bool:
        """Keep a reserved event here as if it had started, also during a pause. Thread-safe.

        A crash does not count against it until `start`. If this returns False, the event may have
        gone, which only `start` can tell.
        """
        self._chunk.pinned.add(self._index)
        return self._chunk.is_leased(self._index) and not self._chunk.is_recalled

    def keep_alive(self) -> None:
        """Renew the lease until the event is settled, up to `max_runtime`. Thread-safe."""
        self._chunk.running.add(self._index)

    async def __aenter__(self) -> Self:
        self.keep_alive()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self.settled:
            return
        if error is None:
            await self._settler.finish(self._slice)
        elif self._settler.supervised:
            # Leave the event to the worker, which alone can tell a timeout from a shutdown.
            self._chunk.aborted |= {self._index}
        elif isinstance(error, Exception):
            try:
                await self.nack(reason=f"{type(error).__name__}: {error}", error=error)
            except ChronosError:
                # Do not mask the handler's error. The ack timeout will redeliver the event.
                return
        else:
            self._settler.interrupt((self._slice,), error)

    def __repr__(self) -> str:
        return (
            f"<Delivery {self.message_id!r} partition={self.partition} position={self.position}"
            f" attempt={self.attempt}>"
        )

    @property
    def _slice(self) -> Slice:
        return Slice(self._chunk, self._index, self._index + 1)


class DeliveryBatch(Sequence[Delivery]):
    """A sequence of deliveries that can be acked or nacked together without decoding them.

    Slicing returns another batch, so parts can be acked or nacked separately.
    """

    __slots__ = ("_ends", "_settler", "_slices")

    def __init__(self, settler: Settler, slices: Sequence[Slice]) -> None:
        self._settler = settler
        self._slices = slices
        #: Cumulative delivery counts, one per slice.
        self._ends = list(accumulate(len(part.indices) for part in slices))

    async def ack(self) -> None:
        """Acknowledge the whole batch, with one request per partition; see `Delivery.ack`."""
        await self._settler.ack(self._slices)

    async def nack(
        self,
        delay: Duration | None = None,
        reason: str = "",
        *,
        counts: bool = True,
        error: BaseException | None = None,
    ) -> None:
        """Request redelivery of the batch's events that are still leased; see `Delivery.nack`."""
        await self._settler.nack(self._slices, verdict(reason, delay, counts=counts, error=error))

    def transaction(self) -> TransactionBlock:
        """Start a transaction that acknowledges the whole batch; see `Delivery.transaction`.

        Raises:
            InvalidArgument: the batch is empty, or spans partitions. Use `by_partition` first.
        """
        return self._settler.transact(self._slices)

    def by_partition(self) -> list[DeliveryBatch]:
        """Split the batch into one batch per partition, each in its original order."""
        parts: dict[int, list[Slice]] = {}
        for part in self._slices:
            parts.setdefault(part.chunk.partition, []).append(part)
        return [DeliveryBatch(self._settler, slices) for slices in parts.values()]

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    @overload
    def __getitem__(self, index: int) -> Delivery: ...
    @overload
    def __getitem__(self, index: slice) -> DeliveryBatch: ...
    def __getitem__(self, index: int | slice) -> Delivery | DeliveryBatch:
        if isinstance(index, slice):
            places = map(self._place, range(*index.indices(len(self))))
            return DeliveryBatch(self._settler, [Slice(chunk, at, at + 1) for chunk, at in places])
        return Delivery(*self._place(range(len(self))[index]), self._settler)

    def _place(self, number: int) -> tuple[Chunk, int]:
        """Return the chunk of the batch's event number `number`, and the event's index there."""
        which = bisect_right(self._ends, number)
        part = self._slices[which]
        return part.chunk, part.stop - (self._ends[which] - number)

    def __iter__(self) -> Iterator[Delivery]:
        for part in self._slices:
            for index in part.indices:
                yield Delivery(part.chunk, index, self._settler)

    def __repr__(self) -> str:
        return f"<DeliveryBatch of {len(self)}>"
