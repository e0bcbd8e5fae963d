"""The times of a Celery schedule, computed so that all beat processes agree on them."""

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
#: All missed occurrences are sent if they are at most this late. Otherwise only the last one is, as
#: in Celery's own beat.
LATE_MS: Final = 60_000


def has_own_rule(schedule: Any) -> bool:
    """Tell whether a schedule's times cannot be computed ahead, so `is_due` must be asked.

    We can compute them for Celery's own interval and crontab, if these are unmodified and use the
    application's clock. We have to compute them for a class that has no `is_due`.
    """
    is_due = getattr(schedule, "is_due", None)
    if is_due is None or getattr(is_due, "__func__", None) is schedules.BaseSchedule.is_due:
        return False
    if type(schedule) not in {schedules.schedule, schedules.crontab}:
        return True
    return schedule.nowfun is not None or not _OVERRIDABLE.isdisjoint(vars(schedule))


def last_run(schedule: Any, last_ms: int, recorded: str | None, now: dt.datetime) -> dt.datetime:
    """Return an entry's last run as its schedule's own clock showed it, for `is_due`.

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
    """Call `is_due`. Return whether the schedule is due, and the ms until it should be asked again.

    The second value is None if the schedule does not say.
    """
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
        if (every_ms := round(schedule.run_every.total_seconds() * 1000)) <= 0:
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
    """Return the next local midnight that begins a period of `days` days."""
    today = (_EPOCH + after_ms * _MILLISECOND).astimezone(zone).toordinal()
    day = dt.datetime.fromordinal((today // days + 1) * days).replace(tzinfo=zone)
    return (day - _EPOCH) // _MILLISECOND


def _estimate(schedule: Any, from_ms: int) -> int:
    """Return Celery's next occurrence after a run at `from_ms`, rounded up to a minute."""
    found_ms = from_ms + _remaining_ms(schedule, from_ms, from_ms)
    if isinstance(schedule, schedules.crontab):
        # Before Celery 5.5.2, an estimate across a change of the clocks is off by that change.
        found_ms += _remaining_ms(schedule, from_ms, found_ms)
    return int(-(-found_ms // _MINUTE_MS) * _MINUTE_MS)


def _remaining_ms(schedule: Any, last_ms: int, now_ms: int) -> int:
    remaining = _frozen(schedule, now_ms).remaining_estimate(_local(schedule, last_ms))
    return int(dt.timedelta(seconds=remaining.total_seconds()) // _MILLISECOND)


def _frozen(schedule: Any, now_ms: int) -> Any:
    """Return a copy of a schedule whose clock stands still at `now_ms`.

    `copy.copy` would lose the attributes of a subclass.
    """
    frozen = object.__new__(type(schedule))
    vars(frozen).update(vars(schedule), nowfun=lambda: _local(schedule, now_ms))
    return frozen


def _local(schedule: Any, time_ms: int) -> dt.datetime:
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(schedule.tz)


def upcoming(schedule: Any, last_ms: int, now_ms: int) -> int:
    """Return the occurrence to send after the one at `last_ms`. It may be overdue.

    If several were missed, and the first by more than `LATE_MS`, return only the latest.
    """
    if (found_ms := following(schedule, last_ms)) >= now_ms - LATE_MS:
        return found_ms
    back_ms = LATE_MS
    while (latest_ms := following(schedule, max(last_ms, now_ms - back_ms))) > now_ms:
        back_ms *= 2
    while (next_ms := following(schedule, latest_ms)) <= now_ms:
        latest_ms = next_ms
    return latest_ms
