"""Requests that read or change one page of a partition, and their forwarding to its leader."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final, TypeVar, cast, get_args

import trio

from chronosdb.node.api.events import read_page
from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.redrive import Redrive
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import decode_runs
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.stateless_messages import PageRequest, RescheduledWhere, RescheduleWhere
from chronosdb.node.replay.page import read_replay_page
from chronosdb.node.runtime.future import Future, await_callback
from chronosdb.raft import FeatureLevel
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument

A = TypeVar("A", bound=m.Message)

#: A redriven dead letter counts as acked, because its event is back in the source topic.
_SETTLE_REASONS: Final = {"redriven": SettleReason.ACKED, "purged": SettleReason.PURGED}
#: A scan can take long, so these requests do not share the limits of forwarded publishes.
_TIMEOUT_MS: Final = 25_000
_CONCURRENT_REQUESTS: Final = 32


class Pages:
    """Runs validated and authorized page requests."""

    def __init__(
        self, broker: Broker, redrive: Redrive, metadata: Metadata, fanout: Fanout
    ) -> None:
        self._broker = broker
        self._redrive = redrive
        self._metadata = metadata
        self._fanout = fanout
        self._limiter = trio.CapacityLimiter(_CONCURRENT_REQUESTS)
        for kind in get_args(PageRequest):
            fanout.serve(kind, lambda _peer, request: self._serve_peer(request))

    async def run(self, request: PageRequest, response: type[A], *, forward: bool) -> A:
        """Run a request. If another node leads the partition, `forward` it or raise NotLeader."""
        topic, index, router = request.topic, request.partition, self._broker.router
        if self._broker.unopened(topic, index):
            with suppress(ChronosError):  # Using the partition reports the error.
                await self._broker.ensure_open(topic, index)
        if not forward or router.here(topic, index) is not None:
            return cast("A", await self._serve(request))
        require_level(self._metadata.view, FeatureLevel.V1, "forwarding a request")
        async with self._limiter:
            leader = router.remote_leader(topic, index)
            return await self._fanout.request(leader, request, response, within_ms=_TIMEOUT_MS)

    async def _serve_peer(self, request: PageRequest) -> m.Message:
        await self._broker.lookup(partial(self._broker.topic, request.topic))
        return await self._serve(request)

    async def _serve(self, request: PageRequest) -> m.Message:
        topic, index = request.topic, request.partition
        match request:
            case m.Replay():
                return await read_replay_page(self._broker, request)
            case m.ListDeadLetters(position=position, limit=limit):
                return await self._redrive.page(NO_REQUEST, topic, index, position, limit)
            case m.SettleDeadLetters(runs=runs, outcome=outcome):
                await self._redrive.settle(
                    topic, index, decode_runs(runs), _SETTLE_REASONS[outcome]
                )
                return m.Done(NO_REQUEST)
        return await _serve_pending(self._broker.partition(topic, index), request)


async def _serve_pending(
    leader: Partition, request: m.CountPending | m.ListPending | m.CancelWhere | RescheduleWhere
) -> m.Message:
    selection = pending.Range(request.start_ms, request.end_ms, request.key)
    if isinstance(request, m.CountPending):
        return m.Counted(NO_REQUEST, await pending.count(leader, selection))
    page = await pending.page(leader, selection, request.after, request.limit)
    if isinstance(request, m.ListPending):
        return await read_page(leader, page, request.page_bytes)
    if isinstance(request, RescheduleWhere):
        return await _reschedule(leader, await read_page(leader, page, 0), request.due_ms)
    count = page.rows.size
    if count and not request.dry_run:
        offsets, due_ms = page.rows.offsets.tolist(), range(request.start_ms, request.end_ms)
        count = await await_callback(partial(leader.cancel_many, offsets, due_ms))
    return m.CancelledWhere(NO_REQUEST, count, page.next)


async def _reschedule(leader: Partition, page: m.PendingPage, due_ms: int) -> RescheduledWhere:
    """Move a page's events, skipping those whose expiry or topic does not allow the new time."""
    replies = []
    for message_id in EventBatch(page.batch).ids() if page.batch else ():
        replies.append(reply := Future[Change | ChronosError]())
        leader.change(message_id, due_ms, reply.set)
    outcomes = [await reply.get() for reply in replies]
    errors = [outcome for outcome in outcomes if isinstance(outcome, ChronosError)]
    for error in errors:
        if not isinstance(error, InvalidArgument):
            raise error
    return RescheduledWhere(outcomes.count("rescheduled"), len(errors), page.next)
