"""Cron expressions, evaluated in naive local time. This is the only module that uses cronsim.

The five fields are minute, hour, day of month, month and day of week; with six, seconds come first.
Fields accept names (MON, JAN), lists, ranges, steps, `L` (last day), `LW` (last weekday), `5L`
(last Friday) and `MON#1` (first Monday). As in Debian's cron, a day must match both day fields if
one of them begins with `*`, and otherwise either. `local_time.py` handles daylight saving changes.
"""

import datetime as dt
from collections.abc import Iterator
from typing import Final

from cronsim import CronSim, CronSimError

from chronosdb.sched.errors import RecurrenceError

EXPRESSION_CHARS_MAX: Final = 256
_SECOND: Final = dt.timedelta(seconds=1)
#: Any time will do to parse.
_SOME_TIME: Final = dt.datetime(2000, 1, 1)  # noqa: DTZ001 - local times have no zone here


class CronPattern:
    """A validated cron expression."""

    def __init__(self, expression: str) -> None:
        """Parse `expression`. Raises RecurrenceError, which names the invalid field."""
        if len(expression) > EXPRESSION_CHARS_MAX:
            raise RecurrenceError(
                f"the cron expression has {len(expression)} characters; at most"
                f" {EXPRESSION_CHARS_MAX} are allowed"
            )
        try:
            CronSim(expression, _SOME_TIME)
        except (CronSimError, ValueError, AssertionError) as error:
            raise RecurrenceError(
                f"{expression!r} is not a cron expression ({str(error) or 'cannot be read'}): use five"
                " fields (minute hour day month weekday), or six with seconds first"
            ) from None
        self._expression = expression

    def matches(self, start: dt.datetime) -> Iterator[dt.datetime]:
        """Yield the matching local times from `start` on, stopping after 50 years without a match.

        `start` must be naive and have no fractional seconds.
        """
        assert start.tzinfo is None, start
        assert start.microsecond == 0, start
        try:
            # cronsim excludes its start time.
            yield from CronSim(self._expression, start - _SECOND)
        except OverflowError:
            return  # the calendar ends with the year 9999
