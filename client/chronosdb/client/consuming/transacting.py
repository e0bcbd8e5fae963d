"""Transactions that acknowledge deliveries."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, pairwise

from chronosdb.client.consuming.attachment import SubscriptionOptions
from chronosdb.client.consuming.chunk import SETTLED, Slice
from chronosdb.client.consuming.delivery import Settler, clean_reason
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.outcomes import Reject, RetryLater
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.transaction import TransactionBlock
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, LeaseLost


@dataclass(frozen=True, slots=True)
class Transactor:
    """Starts and commits the transactions of one subscription."""

    cluster: Cluster
    seams: Seams
    options: SubscriptionOptions
    membership: Membership
    inbox: Inbox

    def begin(self, settler: Settler, slices: Sequence[Slice]) -> TransactionBlock:
        """Start a transaction on deliveries, and keep their leases alive. Thread-safe."""
        if (partitions := len({part.chunk.partition for part in slices})) != 1:
            raise InvalidArgument(
                f"a transaction acknowledges events of one partition, but this batch spans"
                f" {partitions}: use one transaction for each part of batch.by_partition()"
            )
        is_nested = all(chunk.running.issuperset(range(*span)) for chunk, *span in slices)
        for chunk, start, stop in slices:
            chunk.running.update(range(start, stop))

        async def abort(error: BaseException) -> None:
            if isinstance(error, Exception):
                await _fail(settler, slices, error)
            elif is_nested:
                # Only the enclosing block knows whether this is a timeout or a shutdown.
                for chunk, start, stop in slices:
                    chunk.aborted |= frozenset(range(start, stop))
            else:
                self._release(slices)

        async def commit(effects: list[m.TopicEffects]) -> m.Committed:
            try:
                result = await self._commit(slices, effects)
            except BaseException as error:
                if isinstance(error, ChronosError) and (
                    error.retryable or isinstance(error, LeaseLost)
                ):
                    self._release(slices)  # An outage is no failure of the event.
                else:
                    await abort(error)
                raise
            self._settle(slices)
            return result

        return TransactionBlock(self.seams, commit, abort)

    async def _commit(self, slices: Sequence[Slice], effects: list[m.TopicEffects]) -> m.Committed:
        leases, token = _leases(slices), IdGenerator(self.seams).token()
        chunk, cluster = slices[0].chunk, self.cluster
        where = Partition(self.options.topic, chunk.partition)

        async def attempt() -> m.Committed:
            connection = chunk.attachment.connection
            subscription: int | None = chunk.attachment.subscription
            if (
                self.membership.attached(where.number) is not chunk.attachment
                or connection.lost.is_set()
            ):
                # The leases are gone, but an earlier attempt may have been committed.
                connection, subscription = await cluster.connection(where), None
            fields = (where.topic, self.options.group, where.number, subscription, chunk.since_ms)
            reply = connection.send_request(lambda n: m.Commit(n, *fields, leases, token, effects))
            return await cluster.response(where, connection, reply, m.Committed)

        return await self.membership.retry(attempt)

    def _release(self, slices: Sequence[Slice]) -> None:
        for chunk, start, stop in slices:
            self.inbox.release(chunk, range(start, stop), "interrupted")
        self._settle(slices)

    def _settle(self, slices: Sequence[Slice]) -> None:
        self.inbox.settle(slices)
        self.membership.return_credits()


def _leases(slices: Sequence[Slice]) -> memoryview:
    """Encode the leases of deliveries. Raise LeaseLost if they cannot all be held."""
    if any(SETTLED in chunk.marks[start:stop] for chunk, start, stop in slices):
        raise LeaseLost(
            "the transaction was not committed, because its event had already been acked, nacked or"
            " released; a transaction acks by itself"
        )
    leases = sorted(
        (*run, attempt)
        for chunk, start, stop in slices
        for attempt, runs in chunk.leases(range(start, stop)).items()
        for run in runs
    )
    origins = {(part.chunk.attachment, part.chunk.since_ms) for part in slices}
    if len(origins) > 1 or any(first[1] > second[0] for first, second in pairwise(leases)):
        raise LeaseLost(
            "the transaction was not committed, because part of its batch was redelivered"
        )
    return memoryview(array("q", chain.from_iterable(leases)).tobytes())


async def _fail(settler: Settler, slices: Sequence[Slice], error: Exception) -> None:
    """Nack deliveries because of an exception, which may ask for a delay or a dead letter."""
    cause, *others = leaf_exceptions(error)
    delay_ms, reason, final = None, f"{type(cause).__name__}: {cause}", False
    if isinstance(cause, Reject) and not others:
        reason, final = cause.reason, True
    elif isinstance(cause, RetryLater) and not others:
        delay_ms, reason = None if cause.delay is None else round(cause.delay * 1000), cause.reason
    with suppress(ChronosError):  # Do not mask the block's error. The leases end by themselves.
        await settler.nack(slices, delay_ms, clean_reason(reason), final=final)
