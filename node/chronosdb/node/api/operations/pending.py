"""Operations that list, count and change one partition's pending events, and their handlers."""

from __future__ import annotations

from typing import Final

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_topic
from chronosdb.node.broker.router import SCAN, Router
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.pending import Page
from chronosdb.node.partition.stored.page import fitting
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.stateless_messages import RescheduledWhere, RescheduleWhere
from chronosdb.node.runtime.future import Future
from chronosdb.wire import BatchBuilder, EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument

#: A page of pending events ends once it reaches this size, or the smaller size requested.
_PAGE_BYTES: Final = 4 * 1024 * 1024


class PendingOperations(BaseSession):
    """The `Session` methods that select pending events by time range and key."""

    @operation(Action.READ, on_topic, m.ListPending)
    async def list_pending(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: tuple[int, int] | None = None,
        limit: int,
        page_bytes: int = 0,
    ) -> m.PendingPage:
        """Return a page of the pending events due in [start_ms, end_ms).

        To continue, pass the page's `next` field as the `after` argument.
        """
        request = m.ListPending(
            NO_REQUEST, topic, partition, start_ms, end_ms, key, after, limit, page_bytes
        )
        return await self._on_leader(request)

    @operation(Action.READ, on_topic, m.CountPending)
    async def count_pending(
        self, topic: str, partition: int, *, start_ms: int, end_ms: int, key: bytes | None = None
    ) -> int:
        """Count the pending events due in [start_ms, end_ms)."""
        request = m.CountPending(NO_REQUEST, topic, partition, start_ms, end_ms, key)
        return (await self._on_leader(request)).count

    @operation(Action.CHANGE, on_topic, m.CancelWhere, audited=True)
    async def cancel_where(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: tuple[int, int] | None = None,
        limit: int,
        dry_run: bool = False,
        cancel_id: str | None = None,
    ) -> m.CancelledWhere:
        """Cancel up to `limit` pending events due in [start_ms, end_ms)."""
        request = m.CancelWhere(
            NO_REQUEST, topic, partition, start_ms, end_ms, key, after, limit, dry_run, cancel_id
        )
        return await self._on_leader(request)

    @operation(Action.CHANGE, on_topic, m.RestoreCancelled, audited=True)
    async def restore_cancelled(
        self,
        topic: str,
        partition: int,
        *,
        since_ms: int,
        until_ms: int,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        overdue: bool = False,
        dry_run: bool = False,
        after: m.ReplayPlace | None = None,
        token: bytes,
    ) -> m.Restored:
        """Make a page of the events cancelled in [since_ms, until_ms) pending again."""
        self._require(m.RestoreCancelled)
        _check_period(since_ms, until_ms)
        selection = since_ms, until_ms, start_ms, end_ms, key
        request = m.RestoreCancelled(
            NO_REQUEST, topic, partition, *selection, overdue, dry_run, after, token
        )
        return await self._on_leader(request)

    @operation(Action.CHANGE, on_topic, m.UndoCancel, audited=True)
    async def undo_cancel(
        self,
        topic: str,
        partition: int,
        *,
        cancel_id: str,
        since_ms: int,
        until_ms: int,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        overdue: bool = False,
        dry_run: bool = False,
        after: m.ReplayPlace | None = None,
        token: bytes,
    ) -> m.Restored:
        """Do what `restore_cancelled` does, for the events of one bulk cancel."""
        self._require(m.UndoCancel)
        _check_period(since_ms, until_ms)
        fields = since_ms, until_ms, start_ms, end_ms, key, overdue, dry_run, after, token
        return await self._on_leader(m.UndoCancel(NO_REQUEST, topic, partition, *fields, cancel_id))

    @operation(Action.CHANGE, on_topic, RescheduleWhere, audited=True)
    async def reschedule_where(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: tuple[int, int] | None = None,
        limit: int,
        due_ms: int,
    ) -> RescheduledWhere:
        """Move up to `limit` pending events due in [start_ms, end_ms) to `due_ms`."""
        request = RescheduleWhere(topic, partition, start_ms, end_ms, key, after, limit, due_ms)
        return await self._router.call(request)


def serve(router: Router) -> None:
    """Register the handlers that run these operations on a partition's leader."""
    router.serve(m.ListPending, _list, SCAN)
    router.serve(m.CountPending, _count, SCAN)
    router.serve(m.CancelWhere, _cancel, SCAN)
    router.serve(RescheduleWhere, _reschedule, SCAN)


def _check_period(since_ms: int, until_ms: int) -> None:
    if until_ms < since_ms:
        raise InvalidArgument("the period ends before it begins: until must not be before since")


async def _list(leader: Partition, request: m.ListPending) -> m.PendingPage:
    return await _read_page(leader, await _select(leader, request), request.page_bytes)


async def _count(leader: Partition, request: m.CountPending) -> m.Counted:
    wanted = pending.Range(request.start_ms, request.end_ms, request.key)
    return m.Counted(NO_REQUEST, await pending.count(leader, wanted))


async def _cancel(leader: Partition, request: m.CancelWhere) -> m.CancelledWhere:
    wanted = pending.Range(request.start_ms, request.end_ms, request.key)
    done = await pending.cancel(
        leader,
        wanted,
        request.after,
        request.limit,
        dry_run=request.dry_run,
        cancel_id=request.cancel_id,
    )
    return m.CancelledWhere(NO_REQUEST, done.events, done.next, leader.now_ms, done.has_id)


async def _reschedule(leader: Partition, request: RescheduleWhere) -> RescheduledWhere:
    """Move a page's events, skipping those whose expiry or topic does not allow the new time."""
    page = await _read_page(leader, await _select(leader, request), 0)
    replies = []
    for message_id in EventBatch(page.batch).ids() if page.batch else ():
        replies.append(reply := Future[Change | ChronosError]())
        leader.change(message_id, request.due_ms, reply.set)
    outcomes = [await reply.get() for reply in replies]
    errors = [outcome for outcome in outcomes if isinstance(outcome, ChronosError)]
    for error in errors:
        if not isinstance(error, InvalidArgument):
            raise error
    return RescheduledWhere(outcomes.count("rescheduled"), len(errors), page.next)


async def _select(leader: Partition, request: m.ListPending | RescheduleWhere) -> Page:
    wanted = pending.Range(request.start_ms, request.end_ms, request.key)
    return await pending.page(leader, wanted, request.after, request.limit)


async def _read_page(partition: Partition, page: Page, page_bytes: int) -> m.PendingPage:
    """Build one page of a pending-event listing. Events beyond `page_bytes` go on the next page."""
    nbytes = min(page_bytes or _PAGE_BYTES, _PAGE_BYTES)
    builder = BatchBuilder()
    published: list[bytes] = []
    is_full = False
    while builder.count < page.rows.size and not is_full:
        for events in await partition.events.pages(page.rows.offsets[builder.count :], nbytes):
            stop = fitting(events.batch, 0, events.batch.count, nbytes - builder.nbytes)
            builder.add(events.batch, 0, stop)
            published.append(events.published_column(0, stop))
            if is_full := stop < events.batch.count or builder.nbytes >= nbytes:
                break
    count = builder.count
    due_ms, offsets = page.rows.due_ms[:count], page.rows.offsets[:count]
    cut = count < page.rows.size
    return m.PendingPage(
        NO_REQUEST,
        memoryview(offsets.tobytes()),
        partition.state.times.column_to_clock(b"".join(published)),
        memoryview(builder.build(due_ms.tobytes()) if count else b""),
        (int(due_ms[-1]), int(offsets[-1])) if cut else page.next,
    )
