"""Parsing of times written as text: on the command line, in files and in headers.

A misread time fires an event too early or never, so text that has two readings is rejected.
"""

import datetime as dt
import re
from typing import Final

from chronosdb.wire.epoch import (
    CALENDAR_END_MS,
    NEAR_EPOCH_MS,
    check_delay,
    check_time,
    datetime_ms,
    describe_time,
    format_time,
    is_compact_date,
    is_round,
)
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import quoted
from chronosdb.wire.units import parse_duration_ms
from chronosdb.wire.zones import parse_offset, parse_zone

__all__ = ["MissingZone", "format_time", "is_now", "parse_delay_ms", "parse_time_ms"]

_MAX_CHARS: Final = 128
_EXAMPLE: Final = "2030-01-31T08:00:00Z"
_NUMBER: Final = re.compile(r"(-?\d+)(?:\.(\d+))?", re.ASCII)
_MONTHS: Final = "jan feb mar apr may jun jul aug sep oct nov dec".split()  # noqa: SIM905
# `datetime.fromisoformat` is too lenient: it reads 09.30 as 09:00:00.3, and the offset of
# 2027-01-05+02:00 as a time of day.
_TIME: Final = re.compile(
    rf"""
    (?: (?P<iso> \d{{4}}-\d\d-\d\d | \d{{8}} | \d{{4}}-?W\d\d(?:-?\d)? )
      | (?P<year_first> \d{{4}} [-/.] \d\d? [-/.] \d\d? )
      | (?:[a-z]{{3}},\ )? (?P<named> \d\d?\ (?:{"|".join(_MONTHS)})\ \d{{4}} ) )
    (?: (?: [T_\ ] | [-:/@] (?=[\d:.]+[z+-]) ) (?P<hour> \d\d | \d(?!\d) )
        (?: :? (?P<minute>\d\d) (?: :? (?P<second>\d\d) (?: [.,] (?P<fraction>\d+) )? )? )?
        (?: \ ? (?P<half>[ap]m)\b )? )?
    \ ? (?P<offset> (?:utc|gmt)? [+-] [\d:]+ | (?:z|utc|gmt)\b )?
    \ ? \[? (?P<name> [a-z]{{2}}[\w/+-]* )? \]?
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
#: The form that programs write. It has one reading, so large imports can take a faster path.
_RFC_3339: Final = re.compile(
    r"[1-9]\d{3}-\d\d-\d\d[T ](?!24)\d\d:\d\d:\d\d(?:\.\d{1,6})?(?:Z|[+-](?:0\d|1[0-3]):[0-5]\d)",
    re.ASCII,
)
#: Common mistakes, and the explanation of each.
_MISTAKES: Final = {
    r"\d\d?[-/.]\d\d?[-/.]\d\d.*": "the order of day and month is ambiguous",
    r".*[Tt ]\d\d?(:\d\d)?[.,]\d.*": "hours, minutes and seconds must be separated by colons",
    r"[\d.,]+[Ee]\+?\d+": "a number in scientific notation may have lost digits",
    r"\d\d?:\d\d.*": "it has no date",
    r"(in |\+|now ?\+ ?)?[\d.]+ ?[smhdw][a-z]*": "it is a duration",
}


class MissingZone(InvalidArgument):
    """A time has no zone, and no default zone was given."""


def is_now(text: object) -> bool:
    """Return whether a value is the word "now"."""
    return isinstance(text, str) and text.strip().lower() == "now"


def parse_time_ms(
    value: str | int,
    *,
    zone: dt.tzinfo | None = None,
    now_ms: int | None = None,
    bound: bool = False,
) -> int:
    """Parse a date and time, or epoch milliseconds, into epoch milliseconds, rounding up.

    Args:
        value: Text such as "2030-01-31T08:00Z" or "2030-01-31 09:00 Europe/Berlin", or a number.
        zone: The zone of a time that has none. Without it, such a time is rejected.
        now_ms: The meaning of "now". Without it, that word is rejected.
        bound: The time limits a range, so it may be any huge number.

    Raises:
        InvalidArgument: the time is malformed, ambiguous or implausible.
    """
    if not isinstance(value, str):
        return _plausible(value, bound=bound)
    if _RFC_3339.fullmatch(value):
        try:
            return datetime_ms(dt.datetime.fromisoformat(value))
        except ValueError:
            pass  # The general path below explains the error.
    if len(value) > _MAX_CHARS:
        raise _invalid(value, "it is too long")
    text = " ".join(value.split())
    if number := _NUMBER.fullmatch(text):
        whole = int(number[1])
        has_fraction = bool(int(number[2] or 0))
        if has_fraction and whole in {0, 1}:  # A spreadsheet stores 09:00 as 0.375.
            raise _invalid(text, "as epoch milliseconds, it would mean 1970-01-01")
        return _plausible(whole, bound=bound) + has_fraction
    if match := _TIME.fullmatch(text):
        return _calendar_ms(match, zone)
    if now_ms is not None and is_now(text):
        return now_ms
    raise _invalid(
        text, next((why for how, why in _MISTAKES.items() if re.fullmatch(how, text)), "")
    )


def parse_delay_ms(text: str) -> int:
    """Parse a duration that counts from now, and reject one that is really a timestamp."""
    return check_delay(parse_duration_ms(text), quoted(text), "give it as a time instead")


def _plausible(number: int, *, bound: bool) -> int:
    """Return a number as epoch ms, unless it looks like a date, a delay or another unit."""
    check_time(number)
    too_late = number >= CALENDAR_END_MS and not (bound or is_round(number))
    if is_compact_date(number):
        digits = str(number).ljust(14, "0")
        example = re.sub(r"(....)(..)(..)(..)(..)(..).*", r"\1-\2-\3T\4:\5:\6Z", digits)
    elif too_late or (abs(number) < NEAR_EPOCH_MS and number not in {0, 1}):
        example = _EXAMPLE
    else:
        return number
    raise InvalidArgument(
        f"a number is read as epoch milliseconds, so {number} would mean {describe_time(number)};"
        f" write a date and time with a zone, such as {example}"
    )


def _calendar_ms(match: re.Match[str], default_zone: dt.tzinfo | None) -> int:
    """Convert a match of `_TIME` to epoch ms. `default_zone` applies if the text names no zone."""
    text = match.string
    try:
        local = dt.datetime.combine(_date(match), _time_of_day(match))
    except ValueError as error:
        raise _invalid(text, str(error)) from None
    # Forms and converters pad the year 30 to 0030. The year 1 is deliberate: `datetime.min`.
    if 1 < local.year < 100:
        raise _invalid(text, f"it would mean the year {local.year}")
    zone = _written_zone(match, local) or default_zone
    if zone is None:
        raise MissingZone(
            f"{quoted(text)} has no time zone; write {local.isoformat()}Z for UTC, or an offset as"
            f" in {local.isoformat()}+02:00"
        )
    time = local.replace(tzinfo=zone)
    # A date alone means the start of that day, even if the clocks change at midnight.
    if match["hour"] and not isinstance(zone, dt.timezone):
        _check_occurs_once(text, time)
    fraction = match["fraction"] or "0"
    fraction_ms: int = -(-int(fraction) * 1000 // 10 ** len(fraction))
    return datetime_ms(time) + fraction_ms


def _date(match: re.Match[str]) -> dt.date:
    if match["iso"]:
        return dt.date.fromisoformat(match["iso"].upper())
    if match["year_first"]:
        return dt.date(*map(int, re.split(r"\D", match["year_first"])))
    day, month, year = match["named"].split()
    return dt.date(int(year), _MONTHS.index(month.lower()) + 1, int(day))


def _time_of_day(match: re.Match[str]) -> dt.time:
    hour = int(match["hour"] or 0)
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("hour must be in 1..12 with AM or PM")
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
    return dt.time(hour, int(match["minute"] or 0), int(match["second"] or 0))


def _written_zone(match: re.Match[str], local: dt.datetime) -> dt.tzinfo | None:
    """Return the zone that a time states, as an offset, a name or both."""
    offset = match["offset"]
    name = match["name"]
    if offset is None:
        if name is None:
            return None
        if "/" not in name and parse_offset(name) is None:
            raise _invalid(
                match.string,
                f"{name} is not an offset or a zone like Europe/Paris (abbreviations are ambiguous)",
            )
        return parse_zone(name)
    zone = parse_offset(offset)
    if zone is None:
        raise _invalid(match.string, f"{offset} is not an offset from UTC")
    if not match["hour"] and offset.startswith("-"):
        raise _invalid(match.string, f"{offset} could be an offset or a time on {local.date()}")
    if name and not _agrees(name, local, zone):
        raise _invalid(match.string, f"{name} does not match the offset {offset}")
    return zone


def _agrees(name: str, local: dt.datetime, offset: dt.timezone) -> bool:
    """Check a name after an offset, as in Java's "+01:00[Europe/Paris]" and Go's "+0100 CET"."""
    if "/" not in name:
        return re.fullmatch(r"[A-Z]{3,5}", name) is not None
    zone = parse_zone(name)
    return any(
        zone.utcoffset(local.replace(fold=fold)) == offset.utcoffset(None) for fold in (0, 1)
    )


def _check_occurs_once(text: str, time: dt.datetime) -> None:
    """Reject a local time that a change to or from summer time skips or repeats."""
    other = time.replace(fold=1)
    if time.utcoffset() != other.utcoffset():
        problem = "occurs twice" if datetime_ms(time) < datetime_ms(other) else "does not exist"
        raise InvalidArgument(
            f"{quoted(text)} {problem} in {time.tzinfo}, because the clocks change; write"
            f" {time.isoformat()} or {other.isoformat()}"
        )


def _invalid(text: str, reason: str) -> InvalidArgument:
    return InvalidArgument(
        f"{quoted(text)} is not a valid time{reason and ': '}{reason}; use ISO-8601 with a zone,"
        f" such as {_EXAMPLE}, or epoch milliseconds"
    )
