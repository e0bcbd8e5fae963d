"""Converting local times to instants across daylight saving changes.

A local time in the *gap*, when clocks go forward, has no instant. One in the *fold*, when they go
back, has two. A policy resolves each case. Instants are integer milliseconds since the epoch.
"""

import datetime as dt
import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Literal
from zoneinfo import ZoneInfo

#: "skip" drops a time in the gap. "shift" delays it by the gap's length: 02:30 becomes 03:30.
Gap = Literal["skip", "shift"]
#: Which of its two instants a time in the fold means.
Fold = Literal["first", "last", "both"]
#: Returns the local times that a rule matches, from the given one on.
Matches = Callable[[dt.datetime], Iterator[dt.datetime]]

_EPOCH: Final = dt.datetime(1970, 1, 1)  # noqa: DTZ001 - local times have no zone here
_MILLISECOND: Final = dt.timedelta(milliseconds=1)
_SECOND: Final = dt.timedelta(seconds=1)
_DAY: Final = dt.timedelta(days=1)
#: As long as cronsim searches for a match.
_SEARCH_YEARS: Final = 50


def instants(
    matches: Matches, after_ms: int, zone: ZoneInfo, gap: Gap, fold: Fold
) -> Iterator[int | None]:
    """Yield the distinct instants of the matching local times after `after_ms`, in order.

    None is yielded for each local time that is examined, so that a caller can pause the search.
    """
    local_times = matches(_earliest_local(after_ms, zone))
    if gap == "skip":
        local_times = _outside_gaps(matches, local_times, zone)
    for instant in _ordered(local_times, zone, gap, fold):
        if instant is None or instant > after_ms:
            after_ms = instant or after_ms
            yield instant


def _earliest_local(instant_ms: int, zone: ZoneInfo) -> dt.datetime:
    """Return the local time from which to search for the instants after `instant_ms`.

    Near a clock change, an earlier local time can mean a later instant, so the search starts early
    by the length of the change. This assumes that no change exceeds a day, and that no two changes
    fall within two days.
    """
    utc = _EPOCH + dt.timedelta(seconds=instant_ms // 1000)
    change = abs(_offset(utc + _DAY, zone) - _offset(utc - _DAY, zone))
    return utc + min(_offset(utc - change, zone), _offset(utc + change, zone))


def _outside_gaps(
    matches: Matches, local_times: Iterator[dt.datetime], zone: ZoneInfo
) -> Iterator[dt.datetime]:
    """Yield the matching local times that are not in a gap.

    A match in a gap restarts the search at the gap's end. The search ends if only times in gaps
    match for `_SEARCH_YEARS`.
    """
    since_year = None
    while (local := next(local_times, None)) is not None:
        if gap_s := _gap_s(local, zone):
            since_year = since_year or local.year
            if local.year > since_year + _SEARCH_YEARS:
                return
            local_times = matches(_gap_end(local, gap_s, zone))
        else:
            since_year = None
            yield local


def _gap_s(local: dt.datetime, zone: ZoneInfo) -> int:
    """Return the length of the gap that contains a local time, or 0."""
    return max(0, _utc_ms(local, zone, fold=0) - _utc_ms(local, zone, fold=1)) // 1000


def _gap_end(local: dt.datetime, gap_s: int, zone: ZoneInfo) -> dt.datetime:
    """Return the first local time after the gap of `gap_s` seconds that contains `local`."""
    seconds = bisect_left(range(gap_s), True, key=lambda s: not _gap_s(local + s * _SECOND, zone))
    return local + seconds * _SECOND


def _ordered(
    local_times: Iterable[dt.datetime], zone: ZoneInfo, gap: Gap, fold: Fold
) -> Iterator[int | None]:
    """Convert ascending local times to ascending instants. Yield None after each local time."""
    # Around a clock change, local times are not in the order of their instants. So each instant
    # waits in this heap until no later local time can mean an earlier instant.
    waiting: list[int] = []
    for local in local_times:
        # PEP 495: fold=0 reads a local time by the offset before a change, fold=1 by the one after.
        before = _utc_ms(local, zone, fold=0)
        after = _utc_ms(local, zone, fold=1)
        for instant in _chosen(before, after, gap, fold):
            heapq.heappush(waiting, instant)
        while waiting and waiting[0] <= min(before, after):
            yield heapq.heappop(waiting)
        yield None
    yield from sorted(waiting)


def _chosen(before: int, after: int, gap: Gap, fold: Fold) -> tuple[int, ...]:
    """Return the instants that a local time means under the `gap` and `fold` policies.

    `before` and `after` are its instants by the UTC offsets before and after a clock change. They
    are equal for an ordinary time.
    """
    if before == after:
        return (before,)
    if before > after:  # in the gap
        return (before,) if gap == "shift" else ()
    return {"first": (before,), "last": (after,), "both": (before, after)}[fold]


def _utc_ms(local: dt.datetime, zone: ZoneInfo, *, fold: int) -> int:
    offset = local.replace(tzinfo=zone, fold=fold).utcoffset()
    assert offset is not None
    return (local - offset - _EPOCH) // _MILLISECOND


def _offset(utc: dt.datetime, zone: ZoneInfo) -> dt.timedelta:
    offset = utc.replace(tzinfo=dt.UTC).astimezone(zone).utcoffset()
    assert offset is not None
    return offset
