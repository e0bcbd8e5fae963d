"""The iterator of deliveries that `Client.consume` yields."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Self

import anyio

from chronosdb.client.arguments import check_count
from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.chunk import Slice
from chronosdb.client.consuming.delivery import Delivery, DeliveryBatch
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.runs import Run
from chronosdb.client.network.future import ResponseFuture
from chronosdb.wire import messages as m
from chronosdb.wire.errors import LeaseLost, NotLeader
from chronosdb.wire.limits import MAX_CREDITS

#: Each nack is a request. This limit leaves capacity for other requests on the connection.
_NACKS_IN_FLIGHT: Final = 4096


class Subscription:
    """An async iterator of `Delivery` objects, created by `Client.consume`.

    Several tasks may share it; each event goes to one of them.
    """

    def __init__(self, membership: Membership, inbox: Inbox) -> None:
        self._membership = membership
        self._inbox = inbox

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        """Return the next delivery.

        Buffered deliveries are returned without yielding to the event loop. At the limit of unacked
        events (`credits`), this waits until the application acks or nacks some.
        """
        if not await self._inbox.arrival():
            raise StopAsyncIteration
        [(chunk, index, _)] = self.take(1)
        return Delivery(chunk, index, self)

    def batches(self, max_events: int = 500) -> AsyncIterator[DeliveryBatch]:
        """Iterate over batches of up to `max_events` deliveries, without waiting to fill one.

        Raises:
            InvalidArgument: `max_events` is not a positive int.
        """
        return _Batches(self, self._inbox, check_count("max_events", max_events, 1, MAX_CREDITS))

    def take(self, limit: int) -> list[Slice]:
        """Remove and return up to `limit` buffered deliveries."""
        taken = self._inbox.take(limit)
        # If the buffer is now empty, send deferred grants. Otherwise an application that settles
        # nothing further would wait forever.
        self._membership.return_credits()
        return taken

    async def ack(self, slices: Sequence[Slice]) -> None:
        """Acknowledge events and wait until the ack is durable; see `Delivery.ack`."""
        runs: defaultdict[Source, list[Run]] = defaultdict(list)
        for part in slices:
            runs[Source(part.chunk.partition, part.chunk.since_ms)] += part.runs()
        self._settle(slices)
        await self._membership.retry(lambda: self._ack_once(runs))

    async def nack(
        self, slices: Sequence[Slice], delay_ms: int | None, reason: str
    ) -> list[LeaseLost]:
        """Ask for events to be redelivered.

        Return LeaseLost errors for events that this consumer no longer holds.
        """
        self._settle(slices)
        lost: list[LeaseLost] = []
        for group in _nack_groups(slices):
            nack = partial(self._nack_once, group, delay_ms, reason)
            lost += await self._membership.retry(nack)
        return lost

    def nack_soon(self, slices: Sequence[Slice], reason: str) -> None:
        """Nack deliveries without waiting for the response."""
        self._settle(slices)
        for part in slices:
            with suppress(LeaseLost):
                self._send_nacks(part, None, reason)

    async def extend(self, event: Slice, extend_ms: int) -> None:
        """Extend a delivered event's ack deadline; see `Delivery.extend`."""
        await self._membership.retry(lambda: self._extend_once(event, extend_ms))

    def _settle(self, slices: Sequence[Slice]) -> None:
        self._inbox.settle(slices)
        self._membership.return_credits()

    async def _ack_once(self, runs: dict[Source, list[Run]]) -> None:
        # Send to available leaders first, so a leaderless partition does not delay them. This
        # usually needs no await, which lets more acks share a frame.
        in_flight: list[tuple[int, Attachment, ResponseFuture]] = []
        later: list[Source] = []
        for source, source_runs in runs.items():
            number = source.partition
            attachment = self._membership.attached(number)
            if attachment is None:
                later.append(source)
            else:
                in_flight += [
                    (number, attachment, reply) for reply in attachment.ack(source, source_runs)
                ]
        for source in later:
            number = source.partition
            attachment = await self._membership.attachment(number)
            in_flight += [
                (number, attachment, reply) for reply in attachment.ack(source, runs[source])
            ]
        for number, attachment, reply in in_flight:
            await self._membership.settled(number, attachment, reply)

    async def _nack_once(
        self, slices: Sequence[Slice], delay_ms: int | None, reason: str
    ) -> list[LeaseLost]:
        lost: list[LeaseLost] = []
        replies: list[ResponseFuture] = []
        for part in slices:
            try:
                replies += self._send_nacks(part, delay_ms, reason)
            except LeaseLost as error:
                lost.append(error)
        for reply in replies:
            try:
                await _wait_for_lease_response(reply)
            except LeaseLost as error:
                lost.append(error)
        return lost

    def _send_nacks(self, part: Slice, delay_ms: int | None, reason: str) -> list[ResponseFuture]:
        attachment, chunk = self._membership.require_live(part.chunk.attachment), part.chunk
        return [
            attachment.nack(
                chunk.partition, chunk.positions[i], chunk.attempts[i], delay_ms, reason
            )
            for i in range(part.start, part.stop)
        ]

    async def _extend_once(self, event: Slice, extend_ms: int) -> None:
        chunk, index, _ = event
        attachment = self._membership.require_live(chunk.attachment)
        await _wait_for_lease_response(
            attachment.extend(chunk.partition, event.runs(), chunk.attempts[index], extend_ms)
        )
        self._inbox.extend(chunk, anyio.current_time() + extend_ms / 1000)


class _Batches:
    # Not an async generator, which callers that stop early would have to close.
    def __init__(self, subscription: Subscription, inbox: Inbox, max_events: int) -> None:
        self._subscription = subscription
        self._inbox = inbox
        self._max_events = max_events

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeliveryBatch:
        if not await self._inbox.arrival():
            raise StopAsyncIteration
        return DeliveryBatch(self._subscription, self._subscription.take(self._max_events))


def _nack_groups(slices: Sequence[Slice]) -> Iterator[list[Slice]]:
    """Split the events to be nacked into smaller lists, to limit the requests in flight."""
    group: list[Slice] = []
    size = 0
    for chunk, start, stop in slices:
        for at in range(start, stop, _NACKS_IN_FLIGHT):
            part = Slice(chunk, at, min(at + _NACKS_IN_FLIGHT, stop))
            if size + part.stop - part.start > _NACKS_IN_FLIGHT:
                yield group
                group, size = [], 0
            group.append(part)
            size += part.stop - part.start
    yield group


async def _wait_for_lease_response(reply: ResponseFuture) -> None:
    """Wait for the response to a nack or to an extension of an ack deadline.

    Raise LeaseLost if the node no longer leads the partition.
    """
    try:
        await reply.wait(m.Done)
    except NotLeader as error:
        raise LeaseLost(
            f"this consumer no longer holds the event after a leader change ({error.message})"
        ) from None
