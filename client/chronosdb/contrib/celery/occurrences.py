"""The times of a Celery schedule, computed so that all beat processes agree on them."""

from __future__ import annotations

import datetime as dt
import math
from collections.abc import Callable
from typing import Any, Final

from celery import schedules

_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MILLISECOND: Final = dt.timedelta(milliseconds=1)
_MINUTE_MS: Final = 60_000
_DAY_MS: Final = 86_400_000
_REPEATED_MS: Final = 180 * _MINUTE_MS
_OVERRIDABLE: Final = frozenset({"now", "is_due", "remaining_estimate", "remaining_delta"})
#: Occurrences up to this late are all sent. Of older ones, only the last is, as in Celery's own beat.
LATE_MS: Final = 60_000


def has_own_rule(schedule: Any) -> bool:
    """Tell whether a schedule must be asked with `is_due`, because we cannot compute its times ahead.

    We can for Celery's own two classes on the application's clock, and must for a class without `is_due`.
    """
    is_due = getattr(schedule, "is_due", None)
    if is_due is None or getattr(is_due, "__func__", None) is schedules.BaseSchedule.is_due:
        return False
    if type(schedule) not in {schedules.schedule, schedules.crontab}:
        return True
    return schedule.nowfun is not None or not _OVERRIDABLE.isdisjoint(vars(schedule))


def last_run(schedule: Any, last_ms: int, recorded: str | None, now: dt.datetime) -> dt.datetime:
    """Return the time of an entry's last run on its schedule's clock, which Celery passes to `is_due`.

    Args:
        schedule: The schedule, whose clock may have another zone or another time.
        last_ms: The last run on the application's clock, which shows `now`.
        recorded: What the schedule's clock showed then, if that is known.
        now: The application's time, read just before this call.
    """
    own_now = schedule.now() if hasattr(schedule, "now") else now
    last = None if recorded is None else dt.datetime.fromisoformat(recorded)
    if last is None or (last.tzinfo is None) != (own_now.tzinfo is None):
        elapsed = now.astimezone(dt.UTC) - (_EPOCH + last_ms * _MILLISECOND)
        last = (own_now.astimezone(dt.UTC) if own_now.tzinfo else own_now) - elapsed
    return last.astimezone(own_now.tzinfo) if own_now.tzinfo else last


def ask(
    schedule: Any, last: dt.datetime, is_due: Callable[[dt.datetime], tuple[object, object]]
) -> tuple[bool, int | None]:
    """Return whether a schedule is due now, and the ms until it wants to be asked again, if it says."""
    zone = last.tzinfo
    # After a run in the second pass of a repeated hour, Celery's crontab can stay due without end.
    while last.fold and isinstance(schedule, schedules.crontab):
        last = (last.astimezone(dt.UTC) - dt.timedelta(minutes=1)).astimezone(zone)
    answer, wait_s = is_due(last)
    if isinstance(wait_s, int | float) and math.isfinite(wait_s):
        return bool(answer), max(1, math.ceil(wait_s * 1000))
    return bool(answer), None


def following(schedule: Any, after_ms: int) -> int:
    """Return a schedule's first occurrence after a time, both in epoch ms.

    Intervals count from the epoch, and `relative` ones of whole days end at local midnight. Other
    schedules are rounded up to a minute.

    Raises:
        ValueError: the schedule does not move forward.
        NotImplementedError: it has no `remaining_estimate`.
    """
    kind = type(schedule)
    if kind is schedules.schedule:
        if (every_ms := round(schedule.run_every / _MILLISECOND)) <= 0:
            raise ValueError("the interval must be at least a millisecond")
        if schedule.relative and every_ms % _DAY_MS == 0:
            return _midnight(schedule.tz, every_ms // _DAY_MS, after_ms)
        return int((after_ms // every_ms + 1) * every_ms)
    start_ms = after_ms // _MINUTE_MS * _MINUTE_MS
    # In an hour that the clocks repeat, a crontab names the times of the first pass.
    for from_ms in range(start_ms, start_ms + _REPEATED_MS, _MINUTE_MS):
        if (found_ms := _estimate(schedule, from_ms)) > after_ms:
            return found_ms
    raise ValueError(f"{schedule!r} has no further occurrence")


def _midnight(zone: dt.tzinfo, days: int, after_ms: int) -> int:
    today = (_EPOCH + after_ms * _MILLISECOND).astimezone(zone).toordinal()
    day = dt.datetime.fromordinal((today // days + 1) * days).replace(tzinfo=zone)
    return (day - _EPOCH) // _MILLISECOND


def _estimate(schedule: Any, from_ms: int) -> int:
    found_ms = from_ms + _remaining_ms(schedule, from_ms, from_ms)
    if isinstance(schedule, schedules.crontab):
        # Before Celery 5.5.2, an estimate across a change of the clocks is off by that change.
        found_ms += _remaining_ms(schedule, from_ms, found_ms)
    return int(-(-found_ms // _MINUTE_MS) * _MINUTE_MS)


def _remaining_ms(schedule: Any, last_ms: int, now_ms: int) -> int:
    remaining = _frozen(schedule, now_ms).remaining_estimate(_local(schedule, last_ms))
    return int(remaining // _MILLISECOND)


def _frozen(schedule: Any, now_ms: int) -> Any:
    """Return a copy whose clock stands at a time. `copy` would lose a subclass's attributes."""
    frozen = object.__new__(type(schedule))
    vars(frozen).update(vars(schedule), nowfun=lambda: _local(schedule, now_ms))
    return frozen


def _local(schedule: Any, time_ms: int) -> dt.datetime:
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(schedule.tz)


def upcoming(schedule: Any, last_ms: int, now_ms: int) -> int:
    """Return the occurrence to send after the one at `last_ms`. It may be overdue."""
    if (found_ms := following(schedule, last_ms)) >= now_ms - LATE_MS:
        return found_ms
    back_ms = LATE_MS
    while (latest_ms := following(schedule, max(last_ms, now_ms - back_ms))) > now_ms:
        back_ms *= 2
    while (next_ms := following(schedule, latest_ms)) <= now_ms:
        latest_ms = next_ms
    return latest_ms
