"""Transactions that acknowledge deliveries."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from chronosdb.client.consuming.chunk import Slice
from chronosdb.client.consuming.commits import CommitSender
from chronosdb.client.consuming.delivery import Settler
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.outcomes import Reject, RetryLater, verdict
from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.transaction import EffectList, TransactionBlock
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Verb
from chronosdb.wire.errors import ChronosError, InvalidArgument, LeaseLost
from chronosdb.wire.text import text_id

#: It has no NullHandler, so that its warnings reach stderr even if logging is not configured.
_log: Final = logging.getLogger("chronosdb.transaction")


@dataclass(frozen=True, slots=True)
class Transactor:
    """Starts and commits the transactions of one subscription."""

    sender: CommitSender
    seams: Seams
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
                settler.interrupt(slices, error)

        async def commit(effects: EffectList) -> m.Committed:
            try:
                result = await self.sender.commit(slices, effects)
            except BaseException as error:
                if isinstance(error, ChronosError) and (
                    error.retryable or isinstance(error, LeaseLost)
                ):
                    self._release(slices)  # An outage is no failure of the event.
                else:
                    await abort(error)
                raise
            self._settle(slices)
            _warn_of_own_ids(self.sender.options.topic, slices, effects)
            return result

        return TransactionBlock(self.seams, commit, abort)

    def _release(self, slices: Sequence[Slice]) -> None:
        for chunk, start, stop in slices:
            self.inbox.release(chunk, range(start, stop), "interrupted")
        self._settle(slices)

    def _settle(self, slices: Sequence[Slice]) -> None:
        self.inbox.settle(slices)
        self.sender.membership.return_credits()


def _warn_of_own_ids(topic: str, slices: Sequence[Slice], effects: EffectList) -> None:
    """Warn of a publish that is likely a duplicate of the event which its transaction acks."""
    if not (own := effects.by_topic.get(topic)):
        return
    verbs = {(row.message_id, row.key): verb for verb, row in own if verb <= Verb.REPLACE}
    for chunk, start, stop in slices:
        for index in range(start, stop):
            name = chunk.batch.message_id(index)
            if verbs.get((name, chunk.batch.key(index) or b"")) is Verb.PUBLISH:
                _log.warning(
                    "a transaction published %r to %r while acking the event with that id, which"
                    " stores nothing within the dedup window; to arm it again, pass replace=True",
                    text_id(name),
                    topic,
                )


async def _fail(settler: Settler, slices: Sequence[Slice], error: Exception) -> None:
    """Nack deliveries because of an exception, which may ask for a delay or a dead letter."""
    cause, *others = leaf_exceptions(error)
    if isinstance(cause, Reject) and not others:
        how = verdict(cause.reason, final=True)
    elif isinstance(cause, RetryLater) and not others:
        how = verdict(cause.reason, cause.delay, counts=cause.counts)
    else:
        how = verdict(f"{type(cause).__name__}: {cause}", error=cause)
    with suppress(ChronosError):  # Do not mask the block's error. The leases end by themselves.
        await settler.nack(slices, how)
