"""The warning about a number that is valid as epoch ms, but probably meant as something else."""

import inspect
import warnings
from collections.abc import Callable

from chronosdb.wire.epoch import EPOCH_SECONDS, NEAR_EPOCH_MS, format_time, is_compact_date


class ImplausibleTimeWarning(UserWarning):
    """A time in epoch ms looks like a delay (`at=60`) or a date (`at=20300105`)."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


def is_implausible(time_ms: int, now_ms: Callable[[], int]) -> bool:
    """Tell whether a time looks like a delay or a date instead of epoch ms.

    The values 0 and 1 pass, and so does any value while the clock is near 1970, as a test's may be.
    """
    if 10**12 <= time_ms < 10**13:
        return False
    is_odd = 1 < time_ms < EPOCH_SECONDS.start or is_compact_date(time_ms)
    return is_odd and now_ms() > NEAR_EPOCH_MS


def warn_if_implausible(what: str, time_ms: int, now_ms: Callable[[], int]) -> None:
    """Warn of an implausible time that may have been copied from a stored event."""
    if is_implausible(time_ms, now_ms):
        # The text has only the date, so that Python shows it once for a loop over similar values.
        warnings.warn(
            f"{what} is read as epoch milliseconds, and means {format_time(time_ms).split('T')[0]};"
            " pass an aware datetime, or after= for a delay",
            ImplausibleTimeWarning,
            stacklevel=_caller_level(),
        )


def _caller_level() -> int:
    """Return the `stacklevel` of the nearest caller outside this library."""
    level = 0
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("chronosdb."):
        level = level + 1
        frame = frame.f_back
    return level
