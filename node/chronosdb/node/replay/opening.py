"""Works out where a requested replay starts and ends, and which scan produces its order."""

from typing import Final

from msgspec.structs import replace

from chronosdb.node.partition.history import History
from chronosdb.node.replay.cancel_scan import CancelScan
from chronosdb.node.replay.compacted_scan import CompactedScan
from chronosdb.node.replay.key_scan import KeyScan
from chronosdb.node.replay.scans import UNBOUNDED, FireScan, PublishScan, RangeScan, Scan, Span
from chronosdb.node.replay.schedule_scan import ScheduleScan
from chronosdb.raft import TopicInfo
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound
from chronosdb.wire.limits import MIN_TIME_MS
from chronosdb.wire.messages.replay import NO_CUT

#: A place names its topic by the id, plus this for each split that the topic has been through.
_SPLIT_UNIT: Final = 2**40
#: Sorts before every offset.
_NO_OFFSET: Final = -1


def split_error(topic: TopicInfo, partitions: int) -> Conflict:
    """Build the error for a replay that began when the topic had fewer `partitions`.

    It would miss the events that have moved. A client may continue in all partitions instead, each
    from the place of the one that it was split from.
    """
    return Conflict(
        f"topic {topic.name!r} was split after this replay began: begin a new one of all partitions,"
        " with `start` at the last event that you have",
        details={"split_from": partitions, "split_into": topic.partitions},
    )


def first_place(history: History, request: m.Replay, topic: TopicInfo) -> m.ReplayPlace:
    """Return the points in the partition at which a new or resumed replay starts and ends.

    Raises:
        NotFound: events after the resume point were deleted, or it belongs to another topic.
        Conflict: the topic was split since the resume point.
        InvalidArgument: `follow` was combined with due-time order.
    """
    if request.follow and request.by == "scheduled":
        raise InvalidArgument(
            "a replay by 'scheduled' cannot follow new events, as one may be due before the"
            " last one sent; follow by 'published' or 'fired'"
        )
    request = _in_log_time(history, request)
    until = _cut(history, request)
    place = request.place
    name = f"partition {request.partition} of topic {request.topic!r}"
    topic_id = topic.id + len(topic.past_splits) * _SPLIT_UNIT
    if place is not None and place.topic not in {0, topic_id}:
        splits, former_id = divmod(place.topic, _SPLIT_UNIT)
        if former_id == topic.id and 0 <= splits < len(topic.past_splits):
            raise split_error(topic, topic.past_splits[splits].partitions)
        raise deleted_error(history, name)
    if request.by == "scheduled":
        if until < history.state.rewritten_lsn:
            # Retention has since deleted events below the cut, or rewritten them beyond it.
            raise deleted_error(history, name)
        start_ms = MIN_TIME_MS if request.start is None else request.start
        after = (start_ms, _NO_OFFSET) if place is None else (place.at, place.offset)
        return m.ReplayPlace(until, *after, topic_id)
    if request.by == "cancelled":
        at_ms, mark = _first_mark(history, request) if place is None else (place.at, place.offset)
        if mark < history.log.start_lsn:
            raise deleted_error(history, name)
        return m.ReplayPlace(until, at_ms, mark, topic_id)
    first = _first(history, request)
    at = first if place is None else place.at
    # A place beyond the end refers to lost data. Resuming there would skip new events.
    if not _oldest(history, request) <= at <= max(first, _committed(history, request)):
        raise deleted_error(history, name)
    # Jump to the start of the range; scanning up to it could read the whole log.
    return m.ReplayPlace(until, max(at, first), 0, topic_id)


def scan_from(history: History, request: m.Replay, place: m.ReplayPlace) -> Scan:
    """Create the scan that lists events in the requested order, from the given starting point."""
    request = _in_log_time(history, request)
    span = Span(
        MIN_TIME_MS if request.start is None else request.start,
        UNBOUNDED if request.end is None else request.end,
    )
    stop = UNBOUNDED if place.until == NO_CUT else place.until
    if request.by == "cancelled":
        return CancelScan(history, place, stop, span, follows=request.follow)
    if request.by == "offset":
        stop = min(stop, span.end_ms)
        span = Span(MIN_TIME_MS, UNBOUNDED)

    def of_log(start: m.ReplayPlace) -> Scan:
        if request.by == "scheduled":
            return ScheduleScan(history, start.until, span, after=(start.at, start.offset))
        scan = FireScan if request.by == "fired" else PublishScan

        def dense(at: int) -> RangeScan:
            return scan(history, at, stop, span, follows=request.follow)

        by_position = request.by == "fired"
        return CompactedScan(
            history, start.at, stop, span, by_position=by_position, scan_from=dense
        )

    if request.key is None or history.state.kept:
        return of_log(place)
    return KeyScan(history, request, place, (stop, span), of_log)


def deleted_error(history: History, name: str) -> NotFound:
    """Build the NotFound error for a replay whose next events are no longer stored."""
    oldest = history.oldest()
    return NotFound(
        f"{name} is stored from offset {oldest.offset} and position {oldest.position} on; older data"
        " has been deleted: begin there, or without a start",
        details={
            "offset": oldest.offset,
            "position": oldest.position,
            "ts_ms": history.state.times.to_clock(oldest.ts_ms),
        },
    )


def _in_log_time(history: History, request: m.Replay) -> m.Replay:
    """Convert the bounds of a replay by the time of its records."""
    if request.by in {"offset", "scheduled"}:
        return request
    to_log = history.state.times.to_log
    start = None if request.start is None else to_log(request.start)
    end = None if request.end is None else to_log(request.end)
    return replace(request, start=start, end=end)


def _cut(history: History, request: m.Replay) -> int:
    if request.follow:
        return NO_CUT
    committed = _committed(history, request)
    if request.place is None or request.place.until == NO_CUT:
        return committed
    return min(committed, request.place.until)


def _committed(history: History, request: m.Replay) -> int:
    match request.by:
        case "scheduled" | "cancelled":
            return history.end_lsn
        case "fired":
            return history.end_position
        case _:
            return history.end_offset


def _oldest(history: History, request: m.Replay) -> int:
    if history.state.kept:
        return 0
    oldest = history.oldest()
    return oldest.position if request.by == "fired" else oldest.offset


def _first_mark(history: History, request: m.Replay) -> tuple[int, int]:
    """Return the time and the mark from which a new replay looks for cancellations."""
    start_ms = MIN_TIME_MS if request.start is None else request.start
    record = history.since(start_ms)
    return start_ms, history.end_lsn if record is None else min(record.lsn, history.end_lsn)


def _first(history: History, request: m.Replay) -> int:
    """Return the index of a replay's first event, or the committed end if no event matches.

    The index counts in delivery order for a replay by fire time. Otherwise it is an offset.
    """
    if request.start is not None and request.by == "offset":
        return max(0, request.start)
    oldest = _oldest(history, request)
    committed = _committed(history, request)
    if request.start is None or (history.state.kept and request.start <= history.oldest().ts_ms):
        return oldest
    record = history.since(request.start)
    if record is None:
        return committed
    # The record may belong to an uncommitted write group.
    return max(oldest, min(committed, record.position if request.by == "fired" else record.offset))
