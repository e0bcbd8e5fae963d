"""Requests that list, count and change one partition's pending events."""

from typing import Final

from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.leader_requests import on_leader
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.pending import Page
from chronosdb.node.partition.stored.page import fitting
from chronosdb.node.partition.writing.changes import ChangeFoundProposal, Fields, Hint
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.stateless_messages import RescheduledWhere, RescheduleEvents
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.wire import BatchBuilder, EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_PAGE_ROWS

#: A page of pending events ends once it reaches this size, or the smaller size requested.
_PAGE_BYTES: Final = 4 * 1024 * 1024
#: The events that one step of heavy work moves, with one record.
_STEP_MOVES: Final = 512


def _check_selector(request: m.ListEvents | m.CountEvents | RescheduleEvents) -> None:
    request.selector.check_many()


@on_leader("list_pending", m.ListEvents, Action.READ, check=_check_selector)
async def _list(_: Backend, leader: Partition, request: m.ListEvents) -> m.PendingPage:
    return await _read_page(
        leader, await _select(leader, request, request.page_bytes), request.page_bytes
    )


@on_leader("count_pending", m.CountEvents, Action.READ, check=_check_selector)
async def _count(_: Backend, leader: Partition, request: m.CountEvents) -> m.Counted:
    if request.selector.task is None:
        return m.Counted(NO_REQUEST, await pending.count(leader, request.selector))
    page = await pending.page(leader, request.selector, request.after, MAX_PAGE_ROWS)
    return m.Counted(NO_REQUEST, page.rows.size, page.next)


def _check_restore(request: m.RestoreEvents) -> None:
    request.selector.check_many()
    if request.selector.task is not None:
        raise InvalidArgument("a restore cannot select by task")
    if request.until_ms < request.since_ms:
        raise InvalidArgument("the period ends before it begins: until must not be before since")


@on_leader("restore_cancelled", m.RestoreEvents, Action.CHANGE, audited=True, check=_check_restore)
async def _restore(backend: Backend, leader: Partition, request: m.RestoreEvents) -> m.Restored:
    return await backend.restorer.restore(leader, request)


@on_leader("reschedule_where", RescheduleEvents, Action.CHANGE, audited=True, check=_check_selector)
async def _reschedule(_: Backend, leader: Partition, request: RescheduleEvents) -> RescheduledWhere:
    """Move a page's events, skipping those whose expiry or topic does not allow the new time."""
    page = await _read_page(leader, await _select(leader, request, 0), 0)
    if not page.batch:
        return RescheduledWhere(0, 0, page.next)
    batch = EventBatch(page.batch)
    offsets = page.offsets.cast("q")
    moved = 0
    skipped = 0
    for at in range(0, batch.count, _STEP_MOVES):
        await leader.give_way()
        rows = range(at, min(at + _STEP_MOVES, batch.count))
        events = [Hint(offsets[row], Fields.of(batch, row)) for row in rows]
        changed, disallowed = await _move(leader, events, request.due_ms)
        moved += len(changed)
        skipped += disallowed
    return RescheduledWhere(moved, skipped, page.next)


async def _move(leader: Partition, events: list[Hint], due_ms: int) -> tuple[list[int], int]:
    return await await_callback(
        lambda done: leader.submit(ChangeFoundProposal(events, due_ms, done))
    )


async def _select(
    leader: Partition, request: m.ListEvents | RescheduleEvents, page_bytes: int
) -> Page:
    wanted = request.selector
    limit = request.limit
    if wanted.key or wanted.task:  # Comparing them reads the events, so take only those that fit.
        limit = min(limit, 1 + _page_size(page_bytes) // leader.events.event_bytes)
    return await pending.page(leader, wanted, request.after, limit)


def _page_size(requested: int) -> int:
    return min(requested or _PAGE_BYTES, _PAGE_BYTES)


async def _read_page(partition: Partition, page: Page, page_bytes: int) -> m.PendingPage:
    """Build one page of a pending-event listing. Events beyond `page_bytes` go on the next page."""
    nbytes = _page_size(page_bytes)
    builder = BatchBuilder()
    published: list[bytes] = []
    is_full = False
    while builder.count < page.rows.size and not is_full:
        for events in await partition.events.bulk.pages(page.rows.offsets[builder.count :], nbytes):
            stop = fitting(events.batch, 0, events.batch.count, nbytes - builder.nbytes)
            builder.add(events.batch, 0, stop)
            published.append(events.published_column(0, stop))
            if is_full := stop < events.batch.count or builder.nbytes >= nbytes:
                break
    count = builder.count
    due_ms = page.rows.due_ms[:count]
    offsets = page.rows.offsets[:count]
    cut = count < page.rows.size
    return m.PendingPage(
        NO_REQUEST,
        memoryview(offsets.tobytes()),
        partition.times.column_to_clock(b"".join(published)),
        memoryview(builder.build(due_ms.tobytes()) if count else b""),
        (int(due_ms[-1]), int(offsets[-1])) if cut else page.next,
    )
