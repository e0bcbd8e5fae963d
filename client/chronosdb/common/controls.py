"""The settings of a consumer group, and their bounds."""

from collections.abc import Collection, Mapping
from typing import Final

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_DELAY_MS
from chronosdb.wire.text import quoted

#: In deliveries per second. Only these settings may be fractions.
RATES: Final = ("rate", "handler_rate", "key_rate")
_BOUNDS: Final[dict[str, tuple[float, int]]] = {
    **dict.fromkeys(RATES, (0.000_001, 1_000_000)),
    "concurrency": (1, 1_000_000),
    "key_concurrency": (1, 1_000_000),
    "max_attempts": (1, 2**16 - 1),
    "ack_timeout_ms": (1, MAX_DELAY_MS),
    "backoff_ms": (0, MAX_DELAY_MS),
    "backoff_max_ms": (0, MAX_DELAY_MS),
    "reconnect_grace_ms": (0, 3_600_000),
    "history": (0, 1),
}
#: The words for the values of `history`.
SWITCH: Final = {"true": 1, "on": 1, "1": 1, "false": 0, "off": 0, "0": 0}


def check_controls(settings: Mapping[str, object], reset: Collection[str] = ()) -> None:
    """Raise InvalidArgument unless `settings` can be set on a group, and `reset` removed."""
    for name in (*settings, *reset):
        if name not in _BOUNDS:
            raise InvalidArgument(
                f"{quoted(name)} is not a group setting; use one of {', '.join(_BOUNDS)}"
            )
    for name, value in settings.items():
        if name in reset:
            raise InvalidArgument(f"{name} cannot be both set and reset")
        check_control(name, value)


def check_control(name: str, value: object, what: str = "") -> None:
    """Raise InvalidArgument if a setting's value is out of bounds. The error calls it `what`."""
    low, high = _BOUNDS[name]
    is_rate = name in RATES
    is_number = type(value) is int or (is_rate and isinstance(value, float))
    if not (is_number and isinstance(value, (int, float)) and low <= value <= high):
        kind = (
            f"{low:f} to {high:,} per second" if is_rate else f"a whole number, {low} to {high:,}"
        )
        kind = "true or false" if name == "history" else kind
        hint = "; to stop deliveries, pause the group" if value == 0 and "_" not in name else ""
        raise InvalidArgument(f"{what or name} must be {kind}, not {value!r:.40}{hint}")
