"""Writes values as JSON by their own classes, where no type is declared."""

import datetime as dt
import json
from collections.abc import Callable
from math import isfinite
from typing import Any, Final

import msgspec

from chronosdb.common.values.pydantic_values import cached_adapter, is_pydantic_type
from chronosdb.common.values.records import SETS, Aliases, pairs
from chronosdb.common.values.schema_parts import aliases_of
from chronosdb.common.values.type_parts import is_model

MASKED: Final = "would be stored as asterisks: give it a serializer, or send a reference to it"
NOT_FINITE: Final = "JSON has no NaN or infinity: use None, or text"


def as_data(value: object) -> object:
    """Convert a value of pydantic's to JSON values with all fields, for a reader without its class."""
    kind = type(value)
    data = cached_adapter(kind).dump_python(value, mode="json", by_alias=True)
    return tidied(data, value, aliases_of(kind))


def tidied(data: Any, value: object, aliases: Aliases) -> Any:
    """Sort the sets in the JSON form of a value, so that every process writes the same payload.

    Raises:
        ValueError: pydantic has masked a secret, or has written null for NaN.
    """
    for item, part in pairs(data, value, aliases):
        if isinstance(part, SETS) and isinstance(item, list):
            try:
                item[:] = sorted(item)
            except TypeError:
                item.sort(key=json.dumps)
        elif item is None and isinstance(part, float) and not isfinite(part):
            raise ValueError(NOT_FINITE)
        elif item == "**********" and hasattr(part, "get_secret_value"):
            raise ValueError(f"a {type(part).__name__} {MASKED}")
    return data


def _is_sorted(data: object, value: object) -> bool:
    """Tell quickly whether the sets in a value's JSON form are in order. False may be wrong."""
    try:  # This sorts dicts too, which `==` ignores.
        return bool(data == msgspec.to_builtins(value, order="deterministic"))
    except TypeError:
        return False


def writer(dump_model: Callable[[Any], object]) -> Callable[[object], str]:
    """Return a function that writes JSON, or raises TypeError, ValueError or RecursionError.

    `dump_model` converts a pydantic model to JSON values.
    """

    def other(value: object) -> object:
        """Convert a value of a type that msgspec does not know, which includes subclasses of times."""
        if is_pydantic_type(type(value)):
            return dump_model(value) if is_model(type(value)) else as_data(value)
        if isinstance(value, dt.timedelta):
            return dt.timedelta(seconds=value.total_seconds())
        if isinstance(value, dt.date | dt.time):
            if value != value:  # noqa: PLR0124 - true of pandas.NaT
                raise ValueError(f"{value} is a missing value; use None")
            return value.isoformat().replace("+00:00", "Z")
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")

    def converted(value: object) -> object:
        data = msgspec.to_builtins(value, str_keys=True, enc_hook=other)
        return data if _is_sorted(data, value) else tidied(data, value, {})

    # msgspec's own encoder would silently turn NaN into null.
    encode = json.JSONEncoder(
        ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=converted
    ).encode

    def write(value: object) -> str:
        try:
            return encode(value)
        except TypeError:  # Only msgspec knows keys such as dates.
            return encode(converted(value))

    return write


write_data: Final = writer(as_data)
