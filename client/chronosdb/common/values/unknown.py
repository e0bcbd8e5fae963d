"""Finds a field of a payload that its type has dropped, because a newer version has added it."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from chronosdb.common.values.core_schemas import model_reader
from chronosdb.common.values.records import Aliases, field_names, field_of_key, pairs
from chronosdb.common.values.type_parts import is_model


class UnknownField(ValueError):
    """A job has an argument or a field that this version of its task lacks."""


def check_fields(payload: bytes, value: object, aliases: Aliases) -> None:
    """Raise UnknownField if a payload has a field that the value decoded from it lacks."""
    for data, part in pairs(json.loads(payload), value, aliases):
        for key in _dropped(data, part, aliases):
            raise UnknownField(f"{type(part).__name__} has no field {key!r:.100}")


def _dropped(data: Any, value: Any, aliases: Aliases) -> Iterator[object]:
    names = field_names(type(value))
    config = value.__struct_config__ if isinstance(value, msgspec.Struct) else None
    if config is not None and isinstance(data, list):
        yield from range(len(names or ()) + (config.tag is not None), len(data))
    if not isinstance(data, dict):
        return
    if names is None and not (isinstance(value, Mapping) and len(data) > len(value)):
        return
    for key in data:
        if field_of_key(value, key, aliases) is None and not _is_used(key, data, value):
            yield key


def _is_used(key: str, data: dict[str, Any], value: Any) -> bool:
    """Tell whether a class knows a key that is none of its fields."""
    cls = type(value)
    if isinstance(value, msgspec.Struct):
        return key == value.__struct_config__.tag_field
    if not is_model(cls):  # An `InitVar`, or an extra field.
        return key in getattr(cls, "__dataclass_fields__", ()) or key in getattr(
            value, "__dict__", ()
        )
    if key in value.model_dump(by_alias=True, warnings=False):  # A computed or an extra field.
        return True
    try:  # A validator may have read it, as one does that renames an earlier version's field.
        without = model_reader(cls)(json.dumps({k: v for k, v in data.items() if k != key}))
    except ValueError:
        return True
    given = [one.model_dump(exclude_unset=True, warnings=False) for one in (value, without)]
    return bool(given[0] != given[1])
