"""Validation of a schedule's timing without a node, as in a test or a build."""

import datetime as dt
import warnings
from typing import Final

from chronosdb.client.administration.schedules import ScheduleWarning, catch_up_of
from chronosdb.common.arguments import check_text, schedule_runs, span_ms
from chronosdb.common.cron_spellings import cron_warning, standard_cron
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_CRON_CHARS
from chronosdb.wire.zones import zone_name

#: The node's limits.
_EVERY_MIN_MS: Final = 1_000
_EVERY_MAX_MS: Final = 100 * 366 * 86_400_000
_JITTER_MAX_MS: Final = 3_600_000


def check_timing(
    *,
    cron: str | None = None,
    every: Duration | None = None,
    tz: str | dt.tzinfo = "UTC",
    catch_up: Duration = "all",
    jitter: Duration = 0.0,
    expires_after: Duration | None = None,
    overlap: str = "allow",
) -> None:
    """Check these arguments of `Schedules.put` without a node.

    Raises:
        InvalidArgument, TypeError: `put` would refuse them.
    """
    if (cron is None) == (every is None):
        raise InvalidArgument("a schedule needs a cron expression or an interval, and not both")
    if cron is not None:
        _check_cron(standard_cron(check_text("cron", cron, MAX_CRON_CHARS)))
    if every is not None and span_ms("every", every, _EVERY_MAX_MS) < _EVERY_MIN_MS:
        raise InvalidArgument(f"every is {every!r}: it must be at least a second")
    zone_name(tz)
    catch_up_of(catch_up)
    span_ms("jitter", jitter, _JITTER_MAX_MS)
    schedule_runs(expires_after, overlap)
    if warning := cron_warning(cron):
        warnings.warn(warning, ScheduleWarning, stacklevel=2)


def _check_cron(expression: str) -> None:
    from cronsim import CronSim, CronSimError  # noqa: PLC0415 - few programs need it

    try:
        next(CronSim(expression, dt.datetime(2000, 1, 1, tzinfo=dt.UTC)))
    except StopIteration:
        raise InvalidArgument(f"{expression!r} never occurs: check its dates") from None
    except (CronSimError, ValueError, AssertionError) as error:
        raise InvalidArgument(
            f"{expression!r} is not a cron expression ({error}): use five fields (minute hour day"
            " month weekday), or six with seconds first"
        ) from None
