"""Validation of a user's arguments, in the client and in the HTTP API.

Each check returns the validated value or raises InvalidArgument. `what` names the argument in the
error message.
"""

import datetime as dt
import math
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeGuard

from chronosdb.common.controls import RATES, SWITCH, check_control, check_controls
from chronosdb.common.retention import cleanup_number
from chronosdb.common.time_warning import is_implausible, warn_if_implausible
from chronosdb.common.webhook_credentials import check_headers, secret_bytes
from chronosdb.wire.epoch import check_delay, format_time
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration, Time, epoch_ms
from chronosdb.wire.limits import (
    DEFAULT_SPLIT_PAUSE_MS,
    MAX_CREDITS,
    MAX_DELAY_MS,
    MAX_NAME_CHARS,
    MAX_PARTITIONS_PER_TOPIC,
    MAX_REPLICATION,
    MAX_SPLIT_PAUSE_MS,
    MAX_TIME_MS,
    MAX_URL_CHARS,
    MAX_WEBHOOK_CONCURRENCY,
    MAX_WEBHOOK_TIMEOUT_MS,
    NAME_PATTERN,
)
from chronosdb.wire.messages import WebhookCredentials, WebhookSettings
from chronosdb.wire.times import is_now
from chronosdb.wire.units import parse_duration_ms, parse_size_bytes

MODES: Final = ("ordered", "shared", "keyed", "fair")
STARTS: Final = ("earliest", "latest")
#: Acknowledgement levels, indexed by their wire value.
ACKS: Final = ("leader", "quorum", "all")
_NAME: Final = re.compile(NAME_PATTERN)
#: The default size of the events that a consumer buffers from one node.
BUFFER_BYTES: Final = 16 * 1024 * 1024


def check_name(what: str, name: object) -> str:
    """Validate the name of a topic, group, schedule or node."""
    if not isinstance(name, str) or not _NAME.match(name):
        raise InvalidArgument(
            f"{what} {_shown(name)} is not a valid name: use 1 to {MAX_NAME_CHARS} letters, digits,"
            " '.', '_' or '-' ('.' and '..' are reserved)"
        )
    return name


def check_count(what: str, value: object, low: int, high: int) -> int:
    """Validate an int between `low` and `high`, inclusive."""
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise InvalidArgument(f"{what} must be an int in {low} … {high}, not {_shown(value)}")
    return value


def check_partitions(value: object) -> int:
    """Validate a partition count."""
    return check_count("partitions", value, 1, MAX_PARTITIONS_PER_TOPIC)


def check_credits(value: object) -> int:
    """Validate `credits`, the maximum number of unacked events that a consumer may hold."""
    return check_count("credits", value, 1, MAX_CREDITS)


def check_settings(settings: Mapping[str, object], retention: object = None) -> dict[str, int]:
    """Convert topic settings to integers, and `retention` (seconds) to `retention_ms`.

    Raises:
        TypeError: both `retention` and `retention_ms` are given.
    """
    if retention is not None:
        if "retention_ms" in settings:
            raise TypeError("give retention (seconds) or retention_ms, not both")
        settings = {**settings, "retention_ms": span_ms("retention", retention, MAX_TIME_MS)}
    return {name: check_setting(name, value) for name, value in settings.items()}


def check_setting(name: str, value: object) -> int:
    """Convert a topic setting to an integer. It may be text such as "30s", "10GB" or "quorum"."""
    if name == "protected" and isinstance(value, bool | str):
        value = {"true": 1, "false": 0}.get(str(value).lower(), value)
    if isinstance(value, str):
        try:
            if re.fullmatch(r"-?[0-9]{1,30}", value):
                value = int(value)
            elif name.endswith("_ms"):
                value = parse_duration_ms(value)
            elif name.endswith("_bytes"):
                value = parse_size_bytes(value)
        except InvalidArgument as error:
            raise InvalidArgument(f"invalid {name}: {error}") from None
    if name == "acks" and isinstance(value, str):
        value = check_acks(value)
    if name == "cleanup" and isinstance(value, str):
        value = cleanup_number(value)
    if isinstance(value, str):
        raise InvalidArgument(f"invalid {name}: {_shown(value)} is not a whole number")
    return check_count(name, value, -(2**63), 2**63 - 1)


def check_group_settings(
    settings: Mapping[str, object], reset: Iterable[str] = ()
) -> tuple[dict[str, int | float], list[str]]:
    """Validate group settings. Return their numbers by name, and the names to reset.

    A setting that is given as None is reset too.
    """
    names = [*check_reset(reset), *(name for name, value in settings.items() if value is None)]
    check_controls({}, [*settings, *names])
    numbers: dict[str, Any] = {name: v for name, v in settings.items() if v is not None}
    for name, value in numbers.items():
        if name == "history":
            numbers[name] = SWITCH.get(str(value).lower(), value)
        elif isinstance(value, str) and name in RATES:
            with suppress(ValueError):
                numbers[name] = float(value)
        elif isinstance(value, str):
            numbers[name] = check_setting(name, value)
    check_controls(numbers, names)
    return numbers, names


def check_reset(names: Iterable[str]) -> list[str]:
    """Validate the names of the topic settings to reset to their defaults; return them as a list.

    The alias "retention" is replaced with "retention_ms".
    """
    checked = [check_name("setting", n) for n in ([names] if isinstance(names, str) else names)]
    return ["retention_ms" if name == "retention" else name for name in checked]


def check_acks(acks: object) -> int | None:
    """Convert an acknowledgement level to its wire value. None means the topic's default."""
    if acks is None:
        return None
    if acks not in ACKS:
        raise InvalidArgument(f"acks must be 'leader', 'quorum' or 'all', not {_shown(acks)}")
    return ACKS.index(str(acks))


def check_safety(replication: object, min_insync: object, acks: object) -> dict[str, int]:
    """Validate a topic's durability settings: replication factor, in-sync minimum and acks.

    Return a dict of the settings that are not None.
    """
    counts = {"replication": replication, "min_insync": min_insync}
    settings = {
        name: check_count(name, value, 1, MAX_REPLICATION)
        for name, value in counts.items()
        if value is not None
    }
    number = check_acks(acks)
    return settings if number is None else {**settings, "acks": number}


def check_mode(mode: object) -> str:
    """Validate a group's delivery mode: "ordered", "shared", "keyed" or "fair"."""
    if mode not in MODES:
        raise InvalidArgument(
            f"mode must be 'ordered', 'shared', 'keyed' or 'fair', not {_shown(mode)}"
        )
    return str(mode)


def check_start(start: object, what: str = "start", now_ms: int | None = None) -> str | int:
    """Convert a group's start position to "earliest", "latest" or epoch ms.

    Raises:
        TypeError: `start` is a naive datetime.
    """
    if start in STARTS:
        return str(start)
    if isinstance(start, (int, dt.datetime)) and not isinstance(start, bool):
        return epoch_ms(start, what)
    if isinstance(start, str) and (is_now(start) or not start.isalpha()):
        return epoch_ms(start, what, now_ms=now_ms)
    raise InvalidArgument(
        f"{what} must be 'earliest', 'latest', an aware datetime or epoch ms, not {_shown(start)}"
    )


def check_text(what: str, value: object, max_chars: int) -> str:
    """Validate a Unicode string of at most `max_chars` characters."""
    if not isinstance(value, str) or len(value) > max_chars:
        raise InvalidArgument(f"{what} must be a str of at most {max_chars} characters")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{what} is not valid Unicode: {error}") from None
    return value


def check_timeout(timeout: object) -> float:
    """Validate a positive, finite timeout, and return it in seconds."""
    timeout = as_seconds("timeout", timeout)
    if not _is_number(timeout) or not (0 < timeout < math.inf):
        raise InvalidArgument(
            f"timeout must be a positive number of seconds, not {_shown(timeout)}"
        )
    return float(timeout)


def check_rate(rate: object) -> float:
    """Validate a positive, finite rate in events per second."""
    if not _is_number(rate) or not (0 < rate < math.inf):
        raise InvalidArgument(f"rate must be above 0 events per second, not {_shown(rate)}")
    return float(rate)


def as_seconds(what: str, duration: object) -> object:
    """Convert a timedelta, or text such as "5m", to seconds. Other values are left unchanged."""
    if isinstance(duration, dt.timedelta):
        return duration.total_seconds()
    if not isinstance(duration, str):
        return duration
    try:
        return parse_duration_ms(duration) / 1000
    except InvalidArgument as error:
        raise InvalidArgument(f"invalid {what}: {error}") from None


def span_ms(what: str, duration: object, limit_ms: int) -> int:
    """Validate a `Duration`, and return it in milliseconds, rounded up.

    The duration must be between 0 and `limit_ms`.

    Raises:
        TypeError: `duration` has another type.
    """
    seconds = as_seconds(what, duration)
    if not _is_number(seconds):
        raise TypeError(
            f"{what} must be seconds (int or float) or a timedelta, not {type(seconds).__name__}"
        )
    if not 0 <= seconds <= limit_ms / 1000:  # also refuses NaN
        raise InvalidArgument(f"{what} must be 0 to {limit_ms // 1000} seconds, not {seconds}")
    # Round to microseconds first, because 2.007 * 1000 is slightly above 2007.
    return math.ceil(round(seconds * 1000, 3))


def time_ms(what: str, time: Time, now_ms: Callable[[], int]) -> int:
    """Convert a `Time` to epoch ms, with a warning if it is an implausible number."""
    if isinstance(time, str):
        return epoch_ms(time, what, now_ms=now_ms())
    checked = epoch_ms(time, what)
    if isinstance(time, int):
        warn_if_implausible(what, time, now_ms)
    return checked


def _new_time_ms(what: str, time: Time, now_ms: Callable[[], int]) -> int:
    """Convert an event's own time. An implausible number would make it fire or expire at once."""
    if isinstance(time, str):
        return epoch_ms(time, what, now_ms=now_ms())
    checked = epoch_ms(time, what)
    if isinstance(time, int) and is_implausible(checked, now_ms):
        raise InvalidArgument(
            f"{what}={time} is read as epoch milliseconds, and means {format_time(checked)};"
            " pass an aware datetime, or after= for a delay"
        )
    return checked


def due_time(
    at: Time | None, after: Duration | None, now_ms: Callable[[], int]
) -> tuple[int | None, bool]:
    """Return an event's due time as a pair (epoch ms, is_relative).

    A time of None means "due now". The flag is False only if an absolute time (`at`) was given.

    Raises:
        TypeError: both `at` and `after` are given, or one is naive or has the wrong type.
    """
    if at is not None and after is not None:
        raise TypeError("give at= or after=, not both")
    if at is not None and not is_now(at):
        return _new_time_ms("at", at, now_ms), False
    if after is None:
        return None, True
    return now_ms() + check_delay(span_ms("after", after, MAX_TIME_MS), "after", "use at="), True


def expiry_time(
    expires_at: Time | None,
    expires_after: Duration | None,
    due_ms: int | None,
    now_ms: Callable[[], int],
) -> int | None:
    """Return an event's expiry time in epoch ms, or None if the event never expires.

    Raises:
        TypeError: both expiry arguments are given, or one is naive or has the wrong type.
    """
    if expires_at is not None and expires_after is not None:
        raise TypeError("give expires_at= or expires_after=, not both")
    if expires_at is not None:
        return _new_time_ms("expires_at", expires_at, now_ms)
    if expires_after is None:
        return None
    start_ms = now_ms() if due_ms is None else due_ms
    life_ms = span_ms("expires_after", expires_after, MAX_TIME_MS)
    return start_ms + check_delay(life_ms, "expires_after", "use expires_at=")


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:60]}…"


def schedule_runs(expires_after: Duration | None, overlap: str) -> tuple[int | None, bool]:
    """Return a schedule's `expires_after_ms` and `skip_overlap`, or raise InvalidArgument."""
    if overlap not in ("allow", "skip"):
        raise InvalidArgument(f"overlap must be 'allow' or 'skip', not {str(overlap)[:64]!r}")
    after_ms = (
        None if expires_after is None else span_ms("expires_after", expires_after, MAX_DELAY_MS)
    )
    if after_ms == 0:
        raise InvalidArgument("expires_after must be at least 1 ms, or no event would be delivered")
    return after_ms, overlap == "skip"


def check_buffer_bytes(buffer_bytes: int) -> int:
    """Return a consumer's limit on buffered bytes, or raise InvalidArgument."""
    return check_count("buffer_bytes", buffer_bytes, 1, 2**40)


def webhook_settings(
    url: str | None,
    *,
    concurrency: int | None = None,
    rate: float | None = None,
    timeout: Duration | None = None,
    max_attempts: int | None = None,
    backoff: Duration | None = None,
    backoff_max: Duration | None = None,
    key_concurrency: int | None = None,
    key_rate: float | None = None,
) -> WebhookSettings:
    """Validate the settings of a webhook that are not None. The node checks the URL's syntax."""
    timeout_ms = None if timeout is None else span_ms("timeout", timeout, MAX_WEBHOOK_TIMEOUT_MS)
    if timeout_ms == 0:
        raise InvalidArgument("timeout must be above 0, or every call would fail")
    if concurrency is not None:
        check_count("concurrency", concurrency, 1, MAX_WEBHOOK_CONCURRENCY)
    if max_attempts is not None:
        check_control("max_attempts", max_attempts)
    for name, limit in {
        "rate": rate,
        "key_rate": key_rate,
        "key_concurrency": key_concurrency,
    }.items():
        if limit not in (None, 0):
            check_control(name, limit)
    return WebhookSettings(
        None if url is None else check_text("url", url, MAX_URL_CHARS),
        timeout_ms,
        concurrency,
        None if rate is None else float(rate),
        max_attempts,
        None if backoff is None else span_ms("backoff", backoff, MAX_DELAY_MS),
        None if backoff_max is None else span_ms("backoff_max", backoff_max, MAX_DELAY_MS),
        None if key_concurrency is None else int(key_concurrency),
        None if key_rate is None else float(key_rate),
    )


def webhook_credentials(
    headers: Mapping[str, str] | None = None, secret: str | None = None
) -> WebhookCredentials | None:
    """Validate a webhook's own headers and secret. Return None if neither is given."""
    if headers is None and secret is None:
        return None
    if secret is not None:
        secret_bytes(secret)
    return WebhookCredentials(None if headers is None else check_headers(headers), secret)


def split_pause_ms(max_pause: Duration | None) -> int:
    """Return how long a split may hold the deliveries. Raises InvalidArgument."""
    if max_pause is None:
        return DEFAULT_SPLIT_PAUSE_MS
    return max(1, span_ms("max_pause", max_pause, MAX_SPLIT_PAUSE_MS))
