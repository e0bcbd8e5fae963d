"""Rewrites the cron dialects of other schedulers in the syntax that `CronPattern` reads.

Schedules are stored in the rewritten form, which every released version can run.
"""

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


_DAY: Final = _Field("day", range(1, 32), "d")
_WEEKDAY: Final = _Field("weekday", range(7), "d", _DAYS)
_FIELDS: Final = (
    _Field("second", range(60), "s"),
    _Field("minute", range(60), "m"),
    _Field("hour", range(24), "h"),
    _DAY,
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


def cron_warning(expression: str | None) -> str | None:
    """Return a warning if a rule in Spring's form runs on more days here than it does in Spring."""
    try:
        *clock, day, month, weekday = standard_cron(expression or "").split()
    except InvalidArgument, ValueError:
        return None
    if len(clock) != 3 or "*" in (day[:1], weekday[:1]):
        return None
    days = _values(day, _DAY)
    weekdays = {number % 7 for number in _values(weekday, _WEEKDAY)}
    weeks = {(number + 6) // 7 for number in days}
    further = ""
    if len(days) == 31:
        if len(weekdays) == 7:
            return None
        day = "*"
    elif len(weekdays) == 7:
        weekday = "*"
    elif days and weekdays and days == {one for one in _DAY.values if (one + 6) // 7 in weeks}:
        names = [_DAYS.split()[number][:3] for number in sorted(weekdays)]
        day = "*"
        weekday = ",".join(f"{name}#{week}" for week in sorted(weeks) for name in names)
    else:
        weekday = "*"
        further = ", and check the weekday in the handler"
    rule = " ".join([*clock, day, month, weekday])
    return (
        f"{expression!a} runs on the days that match either day field, as in cron. For those that"
        f" match both, as in Spring, write {rule!a}{further}"
    )


def _values(part: str, field: _Field) -> set[int]:
    """Return the values of a day field in standard syntax, or none if it has a term like "L"."""
    highest = 7 if field is _WEEKDAY else field.values[-1]
    values: set[int] = set()
    for term in part.split(","):
        span, slash, step_text = term.partition("/")
        first_text, _, last_text = span.partition("-")
        first = field.number(first_text)
        last = highest if slash and not last_text else field.number(last_text or first_text)
        step = field.number(step_text or "1")
        if first is None or last is None or last > highest or not step:
            return set()
        values.update(range(first, last + 1, step))
    return values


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
