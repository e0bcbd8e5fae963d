"""Transactions that acknowledge deliveries."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import anyio

from chronosdb.client.consuming.chunk import Slice
from chronosdb.client.consuming.commits import CommitSender
from chronosdb.client.consuming.delivery import Settler
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.outcomes import Reject, RetryLater, verdict
from chronosdb.client.consuming.reporting import Reporting
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.transaction import EffectList, TransactionBlock
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, LeaseLost


@dataclass(frozen=True, slots=True)
class Transactor:
    """Starts and commits the transactions of one subscription."""

    sender: CommitSender
    seams: Seams
    inbox: Inbox
    reporting: Reporting

    def begin(self, settler: Settler, slices: Sequence[Slice]) -> TransactionBlock:
        """Start a transaction on deliveries, and keep their leases alive. Thread-safe."""
        if (partitions := len({part.chunk.partition for part in slices})) != 1:
            raise InvalidArgument(
                f"a transaction acknowledges events of one partition, but this batch spans"
                f" {partitions}: use one transaction for each part of batch.by_partition()"
            )
        is_nested = all(part.chunk.running.issuperset(part.indices) for part in slices)
        for part in slices:
            part.chunk.running.update(part.indices)

        async def abort(error: BaseException) -> None:
            if isinstance(error, Exception):
                await _fail(settler, slices, error)
            elif is_nested:
                # The enclosing block decides whether this was a timeout or a shutdown. Only keep it
                # from acking.
                for part in slices:
                    part.chunk.aborted |= frozenset(part.indices)
            else:
                settler.interrupt(slices, error)

        async def commit(effects: EffectList) -> m.Committed:
            try:
                result = await self._commit(slices, effects, insists=settler.supervised)
            except BaseException as error:
                if isinstance(error, ChronosError) and (
                    error.retryable or isinstance(error, LeaseLost)
                ):
                    # An outage or a lost lease does not count as a failure of the event.
                    self._release(slices)
                else:
                    await abort(error)
                raise
            self.reporting.note(slices, "succeeded", anyio.current_time())
            self._settle(slices)
            return result

        is_one_job = len(slices) == 1 and len(slices[0].indices) == 1
        return TransactionBlock(self.seams, commit, abort, takes_result=is_one_job)

    async def _commit(
        self, slices: Sequence[Slice], effects: EffectList, *, insists: bool
    ) -> m.Committed:
        """Commit. A worker `insists`, so that an outage does not repeat its job (I31)."""
        chunk = slices[0].chunk
        own = frozenset(slices[0].indices)
        chunk.committing |= own
        try:
            return await self.sender.commit(slices, effects, insists=insists)
        finally:
            chunk.committing -= own

    def _release(self, slices: Sequence[Slice]) -> None:
        for part in slices:
            self.inbox.release(part.chunk, part.indices, "interrupted")
        self._settle(slices)

    def _settle(self, slices: Sequence[Slice]) -> None:
        self.inbox.settle(slices)
        self.sender.membership.return_credits()


async def _fail(settler: Settler, slices: Sequence[Slice], error: Exception) -> None:
    """Nack deliveries because of an exception, which may ask for a delay or a dead letter."""
    cause, *others = leaf_exceptions(error)
    if isinstance(cause, Reject) and not others:
        how = verdict(cause.reason, final=True, error=cause)
    elif isinstance(cause, RetryLater) and not others:
        how = verdict(cause.reason, cause.delay, counts=cause.counts)
    else:
        how = verdict(f"{type(cause).__name__}: {cause}", error=cause)
    with suppress(ChronosError):  # Do not mask the block's error. The leases end by themselves.
        await settler.nack(slices, how)
