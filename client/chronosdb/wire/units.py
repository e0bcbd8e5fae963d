"""Parsing and formatting of durations and sizes such as `30s`, `7d` and `64KiB`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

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
#: Digits are bounded so that a hostile number cannot make the arithmetic slow.
_QUANTITY: Final = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,9})?)\s*([A-Za-z]*)", re.ASCII)


def parse_duration_ms(text: str) -> int:
    """Parse a duration such as "250ms", "1.5h" or "7d" into ms. Only "0" needs no unit.

    Raises:
        ValueError: the text is malformed, or not a whole number of ms below 2^63.
    """
    return _parse(text, DURATION_UNITS, "duration", "30s")


def parse_size_bytes(text: str) -> int:
    """Parse a size such as "512MB" (10^6) or "64KiB" (2^10) into bytes. Only "0" needs no unit.

    Raises:
        ValueError: the text is malformed, or not a whole number of bytes below 2^63.
    """
    return _parse(text, SIZE_UNITS, "size", "64MiB")


def format_duration(ms: int) -> str:
    """Format `ms` in the shortest exact form that `parse_duration_ms` accepts."""
    return _format(ms, DURATION_UNITS, "s")


def format_size(nbytes: int) -> str:
    """Format `nbytes` in the shortest exact form that `parse_size_bytes` accepts."""
    return _format(nbytes, SIZE_UNITS, "B")


def format_bytes(count: int) -> str:
    """Round a size for display: 512 B, 1.5 MiB."""
    size, units = float(count), iter(("B", "KiB", "MiB", "GiB", "TiB"))
    unit = next(units)
    while size >= 1024 and unit != "TiB":
        size, unit = size / 1024, next(units)
    return f"{count} B" if unit == "B" else f"{size:.1f} {unit}"


def _parse(text: str, units: Mapping[str, int], noun: str, example: str) -> int:
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        raise ValueError(
            f'"{text}" is not a {noun}; write a number and a unit, such as "{example}"'
        )
    number, unit = match.groups()
    if unit not in units and Decimal(number) != 0:
        lacking = f'unknown unit "{unit}"' if unit else "no unit"
        raise ValueError(f'"{text}" has {lacking}; a {noun} ends in one of {", ".join(units)}')
    value = Decimal(number) * units.get(unit, 1)
    if value > _MAX_VALUE:
        raise ValueError(f'"{text}" is too large: the maximum is {_MAX_VALUE} {next(iter(units))}')
    if value != int(value):
        raise ValueError(f'"{text}" is not a whole number of {next(iter(units))}')
    return int(value)


def _format(value: int, units: Mapping[str, int], unit_of_zero: str) -> str:
    assert value >= 0
    if value == 0:
        return f"0{unit_of_zero}"
    exact = [(value // factor, unit) for unit, factor in units.items() if value % factor == 0]
    number, unit = min(exact, key=lambda choice: choice[0])
    return f"{number}{unit}"
