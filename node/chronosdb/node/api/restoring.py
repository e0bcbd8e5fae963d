"""Makes a partition's cancelled events pending again, one page of cancellations per request.

An event can be restored while the dedup window covers its cancellation. Until then, the dedup index
tells whether its id was used again, which is also what makes a repeated restore store nothing.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from chronosdb.node.api.locator import Locator
from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.key_search import FOUND_MAX
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.page import fitting
from chronosdb.node.partition.writing import cancel_results
from chronosdb.node.partition.writing.phases import copy_error
from chronosdb.node.partition.writing.restore import RestoreProposal
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.replay.cancel_scan import Cancels, CancelScan
from chronosdb.node.replay.opening import first_place
from chronosdb.node.replay.scans import Span
from chronosdb.node.replay.states import latest_dues
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.schedules.schedule import is_outdated
from chronosdb.wire import BatchBuilder, EventBatch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError

#: The events of one page, unless a single event is larger.
_PAGE_BYTES: Final = 1024 * 1024
#: The events of a page that are restored by one record, in steps of heavy work.
_STEP_EVENTS: Final = 128
#: The steps whose records share a commit, which is applied in one step.
_COMMIT_STEPS: Final = 2
#: A dry run, which precedes most restores, writes nothing and can take more in the same time.
_DRY_STEP_EVENTS: Final = 384


class _Step(NamedTuple):
    """The outcomes of some events, and the proposal that stores those counted as restored."""

    counts: Counter[str]
    proposal: Callable[[Callable[[int | ChronosError], None]], RestoreProposal] | None


class Restorer:
    """Answers for the partitions that this node leads."""

    def __init__(self, broker: Broker, metadata: Metadata, locator: Locator) -> None:
        self._broker = broker
        self._metadata = metadata
        self._locator = locator

    async def restore(self, leader: Partition, request: m.RestoreEvents) -> m.Restored:
        """Make a page of the events that were cancelled in a period pending again."""
        history = leader.history()
        times = leader.times
        span = Span(times.to_log(request.since_ms), times.to_log(request.until_ms))
        topic = self._broker.topic(request.topic)
        after = request.after
        if after is not None and topic.past_splits:
            after = after.in_any_topic()  # The caller goes on to the new partitions.
        replay = m.Replay.without_stream(
            request.topic,
            request.partition,
            "cancelled",
            start=request.since_ms,
            end=request.until_ms,
            place=after,
        )
        start = await leader.events.in_thread(partial(first_place, history, replay, topic))
        result_id = None
        if request.cancel_id is not None:
            result_id = cancel_results.bulk_result_id(request.cancel_id)
            if (began_ms := await leader.read(leader.stored_result, result_id)) is None:
                return m.Restored(NO_REQUEST, m.RestoreCounts(), None, None)
            span = Span(max(span.start_ms, began_ms), span.end_ms)
        scan = CancelScan(history, start, start.until, span, follows=False, result_id=result_id)
        found = await scan.step()
        counts = Counter[str]()
        at_ms = scan.at_ms
        mark = scan.mark
        has_ended = scan.has_ended
        if request.selector.key is not None:
            found = await _of_key(leader, found, request.selector.key)
        if len(found.offsets):
            batch = await _read(leader, found.offsets)
            if batch.count < len(found.offsets):
                last = batch.count - 1
                has_ended = False
                at_ms = found.times_ms.item(last)
                mark = found.marks.item(last)
            size = _DRY_STEP_EVENTS if request.dry_run else _STEP_EVENTS
            spans = [slice(at, min(batch.count, at + size)) for at in range(0, batch.count, size)]
            for at in range(0, len(spans), _COMMIT_STEPS):
                some = spans[at : at + _COMMIT_STEPS]
                steps = [await self._prepare(leader, request, found, batch, rows) for rows in some]
                counts += await _store(leader, steps)
        if not request.has_filter:
            counts["forgotten"] += sum(one <= mark for one in found.deleted)
        oldest = await leader.events.in_thread(history.oldest)
        return m.Restored(
            NO_REQUEST,
            m.RestoreCounts(**counts),
            times.to_clock(oldest.ts_ms) if oldest.lsn and oldest.ts_ms >= span.start_ms else None,
            None if has_ended else m.ReplayPlace(start.until, at_ms, mark, start.topic),
        )

    async def _prepare(
        self,
        leader: Partition,
        request: m.RestoreEvents,
        page: Cancels,
        events: EventBatch,
        span: slice,
    ) -> _Step:
        """Work out what can be restored of some events of a page."""
        await leader.give_way()
        found = page.part(span)
        builder = BatchBuilder()
        builder.add(events, span.start, span.stop)
        published = EventBatch(builder.build())
        batch = published.with_due(
            await leader.read(latest_dues, leader.history(), found.offsets, published)
        )
        offsets = found.offsets.tolist()
        # Only an undo leaves alone the events that were cancelled again.
        undone = [
            cancel_results.Cancelled(offset, batch.key(row), found.marks.item(row))
            for row, offset in enumerate(() if request.cancel_id is None else offsets)
        ]
        find_barred = partial(cancel_results.repeated, undone)
        barred = await leader.read(find_barred, leader.stored_results) if undone else set()
        outcomes = await self._outcomes(leader, request, found, batch, barred)
        counts = Counter(filter(None, outcomes))
        # A repeated request finds the ids of its first attempt in use, and gets that count again.
        rows = {row: offsets[row] for row, one in enumerate(outcomes) if one == "restored"}
        if request.dry_run or not (rows or counts["id_in_use"]):
            return _Step(counts, None)
        token = request.token + (b" %d" % span.start if span.start else b"")
        return _Step(
            counts,
            partial(RestoreProposal, published, rows, token, latest=batch, barred=find_barred),
        )

    async def _outcomes(
        self,
        leader: Partition,
        request: m.RestoreEvents,
        found: Cancels,
        batch: EventBatch,
        barred: set[int],
    ) -> list[str | None]:
        """Name what a restore does with each event. None means that the request does not select it."""
        offsets = found.offsets.tolist()
        ids = batch.ids()
        holders = await leader.offsets_of(ids)
        elsewhere = await self._used_at_home(leader, batch)
        schedules = self._metadata.view.schedules
        now_ms = leader.now_ms
        window_start_ms = leader.times.before(now_ms - leader.dedup_window_ms)

        def outcome(row: int) -> str | None:
            if not leader.may_show(offsets[row]):
                has_moved = offsets[row] in leader.history().state.hidden.offsets
                return None if request.has_filter or has_moved else "erased"
            due_ms = batch.due[row]
            expires_ms = batch.expires(row)
            if request.selector.key is not None and request.selector.key != batch.key(row):
                return None
            if not request.selector.start_ms <= due_ms < request.selector.end_ms:
                return None
            is_superseded = holders[row] != offsets[row]
            reasons = {
                "replaced": (is_superseded and ids[row] in found.replacing)
                or is_outdated(ids[row], request.topic, schedules),
                "forgotten": holders[row] is None or found.times_ms.item(row) <= window_start_ms,
                "id_in_use": is_superseded or row in elsewhere,
                "cancelled_again": row in barred,
                "expired": expires_ms is not None and expires_ms <= now_ms,
                "overdue": due_ms <= now_ms and not request.overdue,
            }
            if not any(reasons.values()):
                return "restored"
            return next(name for name, applies in reasons.items() if applies)

        return [outcome(row) for row in range(batch.count)]

    async def _used_at_home(self, leader: Partition, batch: EventBatch) -> set[int]:
        """Return the rows that a Kafka producer placed here, and whose home partition has the id."""
        topic = self._broker.topic(leader.id.topic)
        if not self._locator.may_be_displaced(topic):
            return set()
        rows = [
            row
            for row, message_id in enumerate(batch.ids())
            if partition_for(batch.key(row), message_id, topic.partitions) != leader.id.partition
        ]
        return await self._locator.known_at_home(topic, batch, rows)


async def _store(leader: Partition, steps: list[_Step]) -> Counter[str]:
    """Commit the proposals of some steps together, and return the sum of their final outcomes."""
    if any(step.proposal for step in steps):
        await leader.give_way()
    replies = []
    for counts, proposal in steps:
        if proposal is not None:
            reply = Future[int | ChronosError]()
            leader.submit(proposal(reply.set))
            replies.append((counts, reply))
    for counts, reply in replies:
        if isinstance(stored := await reply.get(), ChronosError):
            raise copy_error(stored)
        counts["id_in_use"] = max(0, counts["id_in_use"] + counts["restored"] - stored)
        counts["restored"] = stored
    return sum((step.counts for step in steps), Counter())


async def _of_key(leader: Partition, found: Cancels, key: bytes) -> Cancels:
    """Leave out the events that the index knows to have another key, so that they are not read."""
    if not len(found.offsets):
        return found
    own = await leader.events.with_key(key, int(found.offsets.min()))
    if own is None or own.size == FOUND_MAX:
        return found
    return found.part(np.isin(found.offsets, own.offsets))


async def _read(leader: Partition, offsets: Int64s) -> EventBatch:
    """Read as many of the events as fit into one record."""
    nbytes = min(_PAGE_BYTES, leader.transaction_bytes // 2)
    builder = BatchBuilder()
    is_full = False
    while builder.count < len(offsets) and not is_full:
        for page in await leader.events.bulk.pages(offsets[builder.count :], nbytes):
            stop = fitting(page.batch, 0, page.batch.count, nbytes - builder.nbytes)
            builder.add(page.batch, 0, stop)
            if is_full := stop < page.batch.count or builder.nbytes >= nbytes:
                break
    return EventBatch(builder.build())
