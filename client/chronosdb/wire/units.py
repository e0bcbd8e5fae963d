"""Parsing and formatting of durations and sizes such as `30s`, `7d` and `64KiB`."""

import re
from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Final

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import quoted

#: Milliseconds of each unit, smallest first.
DURATION_UNITS: Final[Mapping[str, int]] = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
}
#: Bytes of each unit, smallest first.
SIZE_UNITS: Final[Mapping[str, int]] = {
    "B": 1,
    "KB": 10**3,
    "KiB": 2**10,
    "MB": 10**6,
    "MiB": 2**20,
    "GB": 10**9,
    "GiB": 2**30,
    "TB": 10**12,
    "TiB": 2**40,
}

#: Values are stored as i64, and larger ones might not survive formatting and parsing.
_MAX_VALUE: Final = 2**63 - 1
#: Longer text is rejected unread, so that it cannot make matching or arithmetic slow.
_MAX_CHARS: Final = 128

#: Milliseconds of each accepted spelling of a unit, in lower case.
_DURATION_SPELLINGS: Final = {
    spelling: ms
    for spellings, ms in (
        ("ms msec msecs millis millisecond milliseconds", 1),
        ("s sec secs second seconds", DURATION_UNITS["s"]),
        ("m min mins minute minutes", DURATION_UNITS["m"]),
        ("h hr hrs hour hours", DURATION_UNITS["h"]),
        ("d day days", DURATION_UNITS["d"]),
        ("w wk wks week weeks", 7 * DURATION_UNITS["d"]),
    )
    for spelling in spellings.split()
}
_SIZE_SPELLINGS: Final = {
    **{unit.lower(): size for unit, size in SIZE_UNITS.items()},
    **{unit[:2].lower(): size for unit, size in SIZE_UNITS.items() if "i" in unit},
    "byte": 1,
    "bytes": 1,
}

_NUMBER: Final = r"(?:[0-9]{1,19}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})"
_QUANTITY: Final = re.compile(rf"({_NUMBER}) ?([A-Za-z]*)")
_QUANTITIES: Final = re.compile(rf"(?:{_NUMBER} ?[A-Za-z]+,?(?: and)? ?)*{_NUMBER} ?[A-Za-z]*")
_ISO_DURATION: Final = re.compile(rf"p((?:{_NUMBER}[ymwd])*)(?:t((?:{_NUMBER}[hms])+))?")
#: The end of "1 day, 2:30:00", as Python and PostgreSQL print durations.
_CLOCK: Final = re.compile(r"(?<![^ ])([0-9]+):([0-5][0-9]):([0-5][0-9](?:\.[0-9]+)?)$")
_CALENDAR_UNIT: Final = re.compile(r"(?:mo|mon|month|y|yr|year)s?", re.IGNORECASE)


def parse_duration_ms(text: str) -> int:
    """Parse a duration such as "1.5h", "1h30m", "2 days", "PT5M" or "01:30:00" into ms.

    Only "0" needs no unit. A day is always 24 hours.

    Raises:
        InvalidArgument: the text is malformed, ambiguous, or not a whole number of ms below 2^63.
    """
    plain = _CLOCK.sub(r"\1h\2m\3s", _normalized(text))
    if iso := _ISO_DURATION.fullmatch(plain.lower()):
        plain = iso[1].replace("m", "mo") + (iso[2] or "")
    if clock := re.fullmatch(r"([0-9]{1,4}):([0-9]{2})", plain):
        raise _ambiguous(text, "duration", clock.expand(r'"\1h\2m" or "\1m\2s"'))
    if not _QUANTITIES.fullmatch(plain):
        raise _malformed(text, "duration", '"30s" or "1h30m"')
    total: Fraction | int = 0
    previous_ms = _MAX_VALUE
    for digits, unit in _QUANTITY.findall(plain):
        if number := _number(digits):
            if unit == "M" and "H" not in plain:
                raise _ambiguous(text, "duration", f'"{digits}m" for minutes, and months in days')
            unit_ms = _duration_unit_ms(text, unit)
            if unit_ms >= previous_ms:
                raise _ambiguous(text, "duration", 'each unit once, largest first, as in "1h30m"')
            total = total + number * unit_ms
            previous_ms = unit_ms
    return _whole(text, total, "ms")


def parse_size_bytes(text: str) -> int:
    """Parse a size such as "512MB" (10^6), "64KiB" or "64Ki" (2^10), in any case, into bytes.

    Only "0" needs no unit.

    Raises:
        InvalidArgument: the text is malformed, ambiguous, or not a whole number below 2^63.
    """
    match = _QUANTITY.fullmatch(_normalized(text))
    if match is None:
        raise _malformed(text, "size", '"64MiB"')
    digits, unit = match.groups()
    if _number(digits) == 0:
        return 0
    if unit.upper() in {"K", "M", "G", "T"}:
        stem = digits + unit.upper()
        raise _ambiguous(text, "size", f'"{stem}B" (powers of 1000) or "{stem}iB" (powers of 1024)')
    if unit.lower() not in _SIZE_SPELLINGS:
        raise _unknown_unit(text, unit, "size", SIZE_UNITS)
    return _whole(text, _number(digits) * _SIZE_SPELLINGS[unit.lower()], "B")


def format_duration(ms: int) -> str:
    """Format `ms` in the shortest exact form that `parse_duration_ms` accepts."""
    return _format(ms, DURATION_UNITS, "s")


def format_size(nbytes: int) -> str:
    """Format `nbytes` in the shortest exact form that `parse_size_bytes` accepts."""
    return _format(nbytes, SIZE_UNITS, "B")


def format_bytes(count: int) -> str:
    """Round a size for display: 512 B, 1.5 MiB."""
    size = float(count)
    units = iter(("B", "KiB", "MiB", "GiB", "TiB"))
    unit = next(units)
    while size >= 1024 and unit != "TiB":
        size = size / 1024
        unit = next(units)
    return f"{count} B" if unit == "B" else f"{size:.1f} {unit}"


def _normalized(text: str) -> str:
    """Trim and collapse white space. Overlong text becomes empty, which no parser accepts."""
    return " ".join(text.split()) if len(text) <= _MAX_CHARS else ""


def _number(digits: str) -> Fraction | int:
    return Fraction(digits) if "." in digits else int(digits)


def _duration_unit_ms(text: str, unit: str) -> int:
    if unit.lower() in _DURATION_SPELLINGS:
        return _DURATION_SPELLINGS[unit.lower()]
    if _CALENDAR_UNIT.fullmatch(unit):
        raise _ambiguous(text, "duration", 'months and years in days, such as "30d" or "365d"')
    raise _unknown_unit(text, unit, "duration", [*DURATION_UNITS, "w"])


def _whole(text: str, value: Fraction | int, unit: str) -> int:
    if value > _MAX_VALUE:
        raise InvalidArgument(f"{quoted(text)} is too large: the maximum is {_MAX_VALUE} {unit}")
    if value.denominator != 1:
        raise InvalidArgument(
            f'{quoted(text)} is not a whole number of {unit}; write "{int(value) + 1}{unit}"'
        )
    return int(value)


def _malformed(text: str, noun: str, examples: str) -> InvalidArgument:
    return InvalidArgument(
        f"{quoted(text)} is not a {noun}; write a number and a unit, such as {examples}"
    )


def _ambiguous(text: str, noun: str, advice: str) -> InvalidArgument:
    return InvalidArgument(f"{quoted(text)} is an ambiguous {noun}; write {advice}")


def _unknown_unit(text: str, unit: str, noun: str, units: Iterable[str]) -> InvalidArgument:
    lacking = f"unknown unit {quoted(unit)}" if unit else "no unit"
    return InvalidArgument(
        f"{quoted(text)} has {lacking}; a {noun} ends in one of {', '.join(units)}"
    )


def _format(value: int, units: Mapping[str, int], unit_of_zero: str) -> str:
    assert value >= 0
    if value == 0:
        return f"0{unit_of_zero}"
    exact = [(value // factor, unit) for unit, factor in units.items() if value % factor == 0]
    number, unit = min(exact, key=lambda choice: choice[0])
    return f"{number}{unit}"
