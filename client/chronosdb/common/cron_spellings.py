"""Rewrites the cron dialects of other schedulers in the syntax that `CronPattern` reads.

Schedules are stored in the rewritten form, which every released version can run.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from chronosdb.wire.errors import InvalidArgument

_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
    "@minutely": "* * * * *",
}
_DAYS: Final = "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"
_MONTHS: Final = (
    "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    values: range
    #: The duration suffix for one step, if steps have a fixed length.
    unit: str = ""
    #: The names of the values, in order and separated by spaces.
    words: str = ""

    def number(self, text: str) -> int | None:
        """Return the value that a number or a name stands for, or None if there is none."""
        if text.isascii() and text.isdigit():
            return int(text)
        for value, word in zip(self.values, self.words.split(), strict=False):
            if len(text) >= 3 and word.startswith(text.upper()):
                return value
        return None


_WEEKDAY: Final = _Field("weekday", range(7), "d", _DAYS)
_FIELDS: Final = (
    _Field("second", range(60), "s"),
    _Field("minute", range(60), "m"),
    _Field("hour", range(24), "h"),
    _Field("day", range(1, 32), "d"),
    _Field("month", range(1, 13), words=_MONTHS),
    _WEEKDAY,
)


@lru_cache(maxsize=4096)
def standard_cron(expression: str) -> str:
    """Translate a crontab, Quartz, Spring or EventBridge expression into standard syntax.

    An expression that needs no translation is returned unchanged, even if it is invalid.

    Raises:
        InvalidArgument: the expression is ambiguous, or would not run when it appears to.
    """
    text = expression.strip().removeprefix("cron(").removesuffix(")")
    if text.startswith("@"):
        return _expand_alias(text)
    if text.upper().startswith(("TZ=", "CRON_TZ=")):
        raise InvalidArgument("pass the time zone as --tz or tz=, not in the cron expression")
    parts = _without_year(text.split())
    if len(parts) not in (5, 6):
        return expression
    if parts[-3] == "?" and re.search(r"(^|[,-])[0-9]", parts[-1]):
        raise InvalidArgument(
            f"the weekday {parts[-1]!r} is ambiguous: 1 is Sunday in Quartz and EventBridge, but"
            " Monday in cron and Spring; use names such as MON-FRI"
        )
    rewritten = [
        ",".join(_standard_term(term, field) for term in part.split(","))
        for part, field in zip(parts, _FIELDS[-len(parts) :], strict=True)
    ]
    return expression if rewritten == expression.split() else " ".join(rewritten)


def _expand_alias(text: str) -> str:
    if text.lower() not in _ALIASES:
        raise InvalidArgument(
            f"{text!r} is not a supported cron alias: use one of {', '.join(_ALIASES)}, or pass an"
            " interval as --every or every="
        )
    return _ALIASES[text.lower()]


def _without_year(parts: list[str]) -> list[str]:
    """Drop the trailing year field of a Quartz (seven fields) or EventBridge (six) expression."""
    if len(parts) != 7 and not (len(parts) == 6 and "?" in (parts[2], parts[4])):
        return parts
    if parts[-1] != "*":
        raise InvalidArgument(
            f"the cron expression ends in {parts[-1]!r}, but years and commands are not supported:"
            " remove it, and give the schedule a start and an end to limit its years"
        )
    return parts[:-1]


def _standard_term(term: str, field: _Field) -> str:
    """Translate one comma-separated term of a field."""
    if term == "?" and field.name in ("day", "weekday"):
        return "*"
    if field is _WEEKDAY and term.endswith("L") and (day := field.number(term[:-1])) is not None:
        return f"{day}L"
    term = re.sub(r"[A-Za-z]{4,}", lambda w: w[0] if field.number(w[0]) is None else w[0][:3], term)
    span, slash, step_text = term.partition("/")
    step = field.number(step_text) if slash else 1
    if not step:
        return term
    if step > len(field.values):
        advice = f"use an interval, --every {step}{field.unit}" if field.unit else "list the months"
        raise InvalidArgument(
            f"{term!r} would not run every {step} {field.name}s, because a cron step starts over"
            f" after {len(field.values)}: {advice}"
        )
    first, last = (field.number(end) for end in span.partition("-")[::2])
    if first is None or last is None or first <= last:
        return term
    if field is _WEEKDAY and first == 7:
        first = 0
    if first not in field.values or last not in field.values:
        return term
    # The range wraps around, as in SAT-SUN or 22-2.
    size = len(field.values)
    lowest = field.values.start
    distances = range(0, (last - first) % size + 1, step)
    return ",".join(str((first - lowest + distance) % size + lowest) for distance in distances)
