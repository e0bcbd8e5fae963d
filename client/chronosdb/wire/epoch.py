"""Epoch milliseconds: conversion, formatting, and detection of numbers in the wrong unit."""

import datetime as dt
import re
from typing import Final

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_TIME_MS, MIN_TIME_MS
from chronosdb.wire.text import quoted

#: Epoch seconds from 2001 to 2286. Read as milliseconds they fall in 1970.
EPOCH_SECONDS: Final = range(10**9, 10**10)
#: A number within ten years of 1970 is more likely a date, a delay or seconds than epoch ms.
NEAR_EPOCH_MS: Final = 315_532_800_000
#: The start of the year 10000, which `datetime` cannot represent.
CALENDAR_END_MS: Final = 253_402_300_800_000
#: Finer units, and how many of each make a millisecond.
_FINER_UNITS: Final = {"microseconds": 1000, "nanoseconds": 1_000_000}
#: A number is taken for a finer unit if it then falls in these years, 2001 to 2103.
_THIS_CENTURY_MS: Final = range(10**12, 42 * 10**11)
#: A delay is taken for a timestamp if it then falls in these years, 2017 to 2065.
_PRESENT_MS: Final = range(15 * 10**11, 3 * 10**12)
_YEAR_LENGTHS_MS: Final = tuple(int(days * 86_400_000) for days in (364, 365, 365.25, 366))
#: YYYYMMDD, optionally followed by hhmm, hhmmss or hhmmssfff.
_COMPACT_DATE: Final = re.compile(
    r"(?:19|20|21)\d\d(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])(?:\d{4}|\d{6}|\d{9})?"
)
_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


def datetime_ms(time: dt.datetime) -> int:
    """Convert an aware datetime to epoch ms, rounding up so that no event is early.

    This reads only its fields, because a subclass may have arithmetic of its own.
    """
    offset = time.utcoffset()
    assert offset is not None, time
    hours = (time.toordinal() - _EPOCH.toordinal()) * 24 + time.hour
    local_us = ((hours * 60 + time.minute) * 60 + time.second) * 10**6 + time.microsecond
    utc_us = local_us - round(offset.total_seconds() * 10**6)
    utc_ns: int = utc_us * 1000 + getattr(time, "nanosecond", 0)  # pandas has this field.
    return -(-utc_ns // 10**6)


def format_time(ms: int) -> str:
    """Format epoch ms as ISO-8601 in UTC, or as a number if the year is out of range."""
    try:
        time = _EPOCH + dt.timedelta(milliseconds=ms)
    except OverflowError:
        return f"{ms}ms"
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def describe_time(ms: int) -> str:
    """Format epoch ms for an error message, giving only the year of a very distant time."""
    if ms < CALENDAR_END_MS:
        return format_time(ms)
    return f"the year {1970 + ms // 31_556_952_000:,}"


def check_time(value: object) -> int:
    """Validate a time in epoch milliseconds.

    Raises:
        InvalidArgument: the value is not an int, is out of range, or looks like another unit.
    """
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidArgument(f"a time must be an int (epoch ms), not {type(value).__name__}")
    if EPOCH_SECONDS.stop <= value < CALENDAR_END_MS:
        return value
    if not MIN_TIME_MS <= value <= MAX_TIME_MS:
        raise InvalidArgument(
            f"time {quoted(value)} is outside the supported range, {MIN_TIME_MS} … {MAX_TIME_MS} ms"
        )
    if int(value) in EPOCH_SECONDS:
        raise _wrong_unit(value, "seconds", "multiply it by 1000", value * 1000)
    for unit, per_ms in _FINER_UNITS.items():
        if value // per_ms in _THIS_CENTURY_MS and not is_round(value):
            raise _wrong_unit(value, unit, f"divide it by {per_ms}", value // per_ms)
    return value


def is_round(value: int) -> bool:
    """Return whether a number is one that programs use for "never", such as 10**18 or 2**53 - 1."""
    return any(n.bit_count() == 1 or len(str(n).rstrip("0")) == 1 for n in (value, value + 1))


def is_compact_date(value: int) -> bool:
    """Return whether a number's digits spell a date, such as 20300105 or 203001050900."""
    return _COMPACT_DATE.fullmatch(str(value)) is not None


def check_delay(delay_ms: int, subject: str, remedy: str) -> int:
    """Reject a delay that is really a timestamp, such as `time.time() + 60` seconds.

    Round numbers and whole years are deliberate, and are accepted. The error message starts with
    `subject` and ends with `remedy`.
    """
    if delay_ms < _PRESENT_MS.start:
        return delay_ms
    if is_round(delay_ms // 1000) or any(delay_ms % year == 0 for year in _YEAR_LENGTHS_MS):
        return delay_ms
    for time_ms in (delay_ms, delay_ms // 1000, delay_ms // 1_000_000):
        if time_ms in _PRESENT_MS:
            raise InvalidArgument(
                f"{subject} looks like a timestamp ({format_time(time_ms)}), but would mean a delay"
                f" of {delay_ms // _YEAR_LENGTHS_MS[2]:,} years; {remedy}"
            )
    return delay_ms


def _wrong_unit(value: int, unit: str, remedy: str, intended_ms: int) -> InvalidArgument:
    return InvalidArgument(
        f"time {value} looks like {unit}; times are epoch milliseconds, so it would mean"
        f" {describe_time(value)}. For {format_time(intended_ms)}, {remedy}"
    )
