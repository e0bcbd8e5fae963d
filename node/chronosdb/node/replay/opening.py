"""From what a client asks to where its stream begins, where it is cut, and the course between."""

from __future__ import annotations

from typing import Final

from chronosdb.node.partition.history import History
from chronosdb.node.replay.scans import UNBOUNDED, FireScan, PublishScan, Scan, Span
from chronosdb.node.replay.schedule_scan import ScheduleScan
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, NotFound
from chronosdb.wire.limits import MIN_TIME_MS
from chronosdb.wire.messages.replay import NO_CUT

#: Before any offset.
_NO_OFFSET: Final = -1


def first_place(history: History, wanted: m.Replay, topic_id: int) -> m.ReplayPlace:
    """Where the stream begins and is cut.

    Raises:
        NotFound: not all is stored any more that lies behind the wanted place, or it is of another topic.
        InvalidArgument: it would have to follow in order of due time.
    """
    if wanted.follow and wanted.by == "scheduled":
        raise InvalidArgument(
            "a replay by scheduled cannot follow: an event may be published that is due before the"
            " last one sent; follow by published or fired"
        )
    until, place = _cut(history, wanted), wanted.place
    name = f"partition {wanted.partition} of topic {wanted.topic!r}"
    if place is not None and place.topic not in {0, topic_id}:
        raise is_gone(history, name)
    if wanted.by == "scheduled":
        if until < history.state.rewritten_lsn:
            # Of what was below the cut, some was deleted since, and some is stored behind it now.
            raise is_gone(history, name)
        start_ms = MIN_TIME_MS if wanted.start is None else wanted.start
        after = (start_ms, _NO_OFFSET) if place is None else (place.at, place.offset)
        return m.ReplayPlace(until, *after, topic_id)
    first = _first(history, wanted)
    at = first if place is None else place.at
    # Behind the end it is of what was lost, with the leader's disk say: what comes next would be skipped.
    if not _oldest(history, wanted) <= at <= max(first, _committed(history, wanted)):
        raise is_gone(history, name)
    # What lies between a place and the start may be the whole log: it is not even looked at.
    return m.ReplayPlace(until, max(at, first), 0, topic_id)


def scan_from(history: History, wanted: m.Replay, place: m.ReplayPlace) -> Scan:
    """The events from `place` on."""
    span = Span(
        MIN_TIME_MS if wanted.start is None else wanted.start,
        UNBOUNDED if wanted.end is None else wanted.end,
    )
    if wanted.by == "scheduled":
        return ScheduleScan(history, place.until, span, after=(place.at, place.offset))
    stop = UNBOUNDED if place.until == NO_CUT else place.until
    if wanted.by == "offset":
        stop, span = min(stop, span.end_ms), Span(MIN_TIME_MS, UNBOUNDED)
    course = FireScan if wanted.by == "fired" else PublishScan
    return course(history, place.at, stop, span, follows=wanted.follow)


def is_gone(history: History, name: str) -> NotFound:
    """The error for a place before the oldest."""
    oldest = history.oldest()
    return NotFound(
        f"{name} is stored from offset {oldest.offset} and position {oldest.position} on; what was"
        " before has been deleted: begin there, or without a start",
        details={"offset": oldest.offset, "position": oldest.position, "ts_ms": oldest.ts_ms},
    )


def _cut(history: History, wanted: m.Replay) -> int:
    if wanted.follow:
        return NO_CUT
    committed = _committed(history, wanted)
    if wanted.place is None or wanted.place.until == NO_CUT:
        return committed
    return min(committed, wanted.place.until)


def _committed(history: History, wanted: m.Replay) -> int:
    match wanted.by:
        case "scheduled":
            return history.end_lsn
        case "fired":
            return history.end_position
        case _:
            return history.end_offset


def _oldest(history: History, wanted: m.Replay) -> int:
    oldest = history.oldest()
    return oldest.position if wanted.by == "fired" else oldest.offset


def _first(history: History, wanted: m.Replay) -> int:
    """The first offset or position that is asked for; the committed end where nothing is."""
    if wanted.start is not None and wanted.by == "offset":
        return max(0, wanted.start)
    oldest, committed = _oldest(history, wanted), _committed(history, wanted)
    if wanted.start is None:
        return oldest
    record = history.since(wanted.start)
    if record is None:
        return committed
    # The record may be of a group that is still being written.
    return max(oldest, min(committed, record.position if wanted.by == "fired" else record.offset))
