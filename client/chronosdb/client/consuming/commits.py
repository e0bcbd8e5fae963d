"""Sends a subscription's commits, merging concurrent ones of a partition into one request.

A merged request is one larger transaction. If the node refuses it, each transaction is sent again
by itself, so that one lost lease or stuck target does not fail the others.
"""

from array import array
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import Attachment, Source, SubscriptionOptions
from chronosdb.client.consuming.chunk import SETTLED, Slice
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import Connection
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.runtime.errors import client_closed, to_error, to_failed
from chronosdb.client.runtime.log import log
from chronosdb.client.transaction import EffectList, warn_of_dropped
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    AuthError,
    ChronosError,
    Conflict,
    InvalidArgument,
    LeaseLost,
    NotFound,
    Overloaded,
    Timeout,
)
from chronosdb.wire.limits import MAX_TRANSACTION_TOPICS

#: The limits of a merged request. They keep it valid even if each effect has its own topic.
_MERGED_EFFECTS: Final = MAX_TRANSACTION_TOPICS
_MERGED_BYTES: Final = 1024 * 1024
#: Errors which prove that an attempt committed nothing.
_REFUSALS: Final = (AuthError, Conflict, InvalidArgument, NotFound, Overloaded)


class _Lane(NamedTuple):
    """What the transactions of one request share."""

    attachment: Attachment
    source: Source
    #: See `Commit.is_early`.
    is_early: bool | None
    #: Whether the request is repeated beyond the client's timeout, as an ack is.
    insists: bool


class _Refused(Exception):
    """The node refused a merged request, so none of its transactions was committed."""


@dataclass(slots=True)
class _Merged:
    """Transactions that share one request."""

    parts: dict[EffectList, Sequence[Slice]] = field(default_factory=dict)
    count: int = 0
    nbytes: int = 0
    done: anyio.Event = field(default_factory=anyio.Event)
    #: None if each part must be sent alone.
    outcome: m.Committed | m.Failed | None = None

    def fits(self, effects: EffectList) -> bool:
        return (
            self.count + effects.count < _MERGED_EFFECTS
            and self.nbytes + effects.nbytes < _MERGED_BYTES
        )


@dataclass(frozen=True, slots=True)
class CommitSender:
    """Commits the transactions of one subscription."""

    cluster: Cluster
    tasks: TaskGroup
    ids: IdGenerator
    options: SubscriptionOptions
    membership: Membership
    inbox: Inbox
    #: The requests that wait to be sent, by connection and partition. Invariant: each queue has a
    #: task that runs `_drain`.
    _queues: dict[_Lane, deque[_Merged]] = field(default_factory=dict)

    async def commit(
        self,
        slices: Sequence[Slice],
        effects: EffectList,
        *,
        is_early: bool | None = False,
        insists: bool = False,
    ) -> m.Committed:
        """Commit the ack of deliveries together with effects; see `Delivery.transaction`."""
        if self.cluster.closed:
            raise client_closed()
        lane = _Lane(slices[0].chunk.attachment, slices[0].chunk.source, is_early, insists)
        if (queue := self._queues.get(lane)) is None:
            queue = self._queues[lane] = deque()
            self.tasks.start_soon(self._drain, lane, queue)
        if not queue or not queue[-1].fits(effects):
            queue.append(_Merged())
        merged = queue[-1]
        merged.parts[effects] = slices
        merged.count += max(1, effects.count)
        merged.nbytes += effects.nbytes
        try:
            await merged.done.wait()
        finally:
            del merged.parts[effects]
        if isinstance(merged.outcome, m.Failed):
            raise to_error(merged.outcome)
        return merged.outcome or await self._send({effects: slices}, lane, None)

    async def _drain(self, lane: _Lane, queue: deque[_Merged]) -> None:
        """Send one queue's requests one at a time. New commits merge while they wait."""
        try:
            while queue:
                merged = queue.popleft()
                await self._send_merged(merged, lane, queue)
                if isinstance(merged.outcome, m.Failed):
                    return
        finally:
            self._disband(lane, queue)

    def _disband(self, lane: _Lane, queue: deque[_Merged]) -> None:
        """Wake a queue's callers to send their own requests, so that a stuck one delays no other."""
        if self._queues.get(lane) is queue:
            del self._queues[lane]
        while queue:
            queue.popleft().done.set()

    async def _send_merged(self, merged: _Merged, lane: _Lane, queue: deque[_Merged]) -> None:
        """Send a merged request, and wake its callers with the outcome."""
        try:
            if merged.parts:
                merged.outcome = await self._send(merged.parts, lane, queue)
        except _Refused, LeaseLost:
            merged.outcome = None
        except ChronosError as error:
            merged.outcome = to_failed(error)
        except BaseException:
            merged.outcome = to_failed(client_closed())
            raise
        finally:
            merged.done.set()

    async def _send(
        self, parts: Mapping[EffectList, Sequence[Slice]], lane: _Lane, queue: deque[_Merged] | None
    ) -> m.Committed:
        """Send one commit with retries. All attempts have the same id, so it is applied once.

        A merged request has the `queue` of those that wait for it.

        If the retries outlast the topic's dedup window, the node may have forgotten the id. A lost
        lease then proves nothing, so it is reported as a Timeout.
        """
        slices = [part for some in parts.values() for part in some]
        leases = _leases(slices)
        token = self.ids.token()
        effects = EffectList.encode(parts)
        results = {
            own[0].chunk.positions[own[0].start]: one.result_json
            for one, own in parts.items()
            if one.result_json
        }
        chunk = slices[0].chunk
        cluster = self.cluster
        where = Partition(self.options.topic, chunk.partition)
        began_s = anyio.current_time()
        attempts = 0

        async def attempt() -> m.Committed:
            nonlocal attempts
            attempts += 1
            connection, subscription = await self._route(slices, where)
            fields = (where.topic, self.options.group, where.number, subscription, chunk.since_ms)
            try:
                reply = connection.send_request(
                    lambda n: m.Commit(n, *fields, leases, token, effects, lane.is_early, results)
                )
                return await cluster.response(where, connection, reply, m.Committed)
            except _REFUSALS:
                # Only a refusal of the first attempt proves that nothing was committed. Before a
                # later one, an earlier attempt may have succeeded.
                if queue is not None and attempts == 1:
                    raise _Refused from None
                raise

        def goes_on() -> bool:
            if queue is not None:
                self._disband(lane, queue)
            return lane.insists and bool(parts)  # A merged request loses the callers that leave.

        try:
            return warn_of_dropped(await self._repeat(attempt, goes_on))
        except LeaseLost as error:
            took_s = anyio.current_time() - began_s
            if attempts > 1 and took_s * 1000 >= error.details.get("dedup_window_ms", inf):
                raise Timeout(
                    f"the transaction's outcome is unknown: it got no answer for {took_s:.0f} s, and"
                    f" topic {where.topic!r} remembers a commit only for its dedup window; the event"
                    " is delivered again unless it was committed"
                ) from None
            raise

    async def _repeat(
        self, attempt: Callable[[], Awaitable[m.Committed]], goes_on: Callable[[], bool]
    ) -> m.Committed:
        """Retry a commit, and ask `goes_on` each time that the client's timeout has passed."""
        has_warned = False
        while True:
            try:
                return await self.membership.retry(attempt)
            except ChronosError as error:
                has_left = self.cluster.closed or self.inbox.ended
                if not error.retryable or has_left or not goes_on():
                    raise
                if not has_warned:
                    log.warning("a commit was not confirmed, and is repeated: %r", error)
                has_warned = True

    async def _route(
        self, slices: Sequence[Slice], where: Partition
    ) -> tuple[Connection, int | None]:
        """Return the connection to the leader, and the number of the subscription with the leases.

        The number is None if the leader has no such subscription.
        """
        with suppress(LeaseLost):
            holder = await self.membership.lease_holder(slices[0].chunk)
            is_leader = holder is self.membership.attached(where.number)
            if is_leader and not any(part.was_left_behind(holder) for part in slices):
                return holder.connection, holder.subscription
        # The leases are gone. Ask anyway, because an earlier attempt may have been committed.
        return await self.cluster.connection(where), None


def _leases(slices: Sequence[Slice]) -> memoryview:
    """Encode the leases of deliveries as (start, stop, attempt) ranges of positions.

    Raise LeaseLost if the consumer cannot hold them all: an event is settled, an event occurs
    twice, or the events came from different connections or generations.
    """
    if any(
        SETTLED in part.chunk.marks[part.start : part.stop]
        or not part.chunk.reporting.isdisjoint(part.indices)
        for part in slices
    ):
        raise LeaseLost(
            "the transaction was not committed, because its event had already been acked, nacked or"
            " released; a transaction acks by itself"
        )
    held = sorted(
        (part.chunk.positions[i], part.chunk.attempts[i]) for part in slices for i in part.indices
    )
    origins = {(part.chunk.attachment, part.chunk.since_ms) for part in slices}
    if len(origins) > 1 or len(dict(held)) < len(held):
        raise LeaseLost(
            "the transaction was not committed, because part of its batch was redelivered"
        )
    triples: list[int] = []
    for position, attempt in held:
        if triples[-2:] == [position, attempt]:
            triples[-2] += 1
        else:
            triples += (position, position + 1, attempt)
    return memoryview(array("q", triples).tobytes())
