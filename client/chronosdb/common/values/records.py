"""Finds the fields of a value, and the part of a JSON value that belongs to each."""

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import repeat
from typing import Any, Final, TypeAlias

import msgspec

from chronosdb.common.values.type_parts import is_model, per_class

#: The names of the fields that each of pydantic's aliases can stand for.
Aliases: TypeAlias = Mapping[str, set[str]]

SCALARS: Final = frozenset({str, int, float, bool, type(None), bytes})
SEQUENCES: Final = list, tuple, deque
SETS: Final = set, frozenset


@per_class
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a model, dataclass, Struct, named tuple or attrs class, or else None."""
    if is_model(cls):
        return tuple(cls.model_fields)
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(field.name for field in cls.__attrs_attrs__)
    return getattr(cls, "__struct_fields__", getattr(cls, "_fields", None))


def column(records: list[Any], name: str) -> list[Any]:
    """Return one field of each record of a class, or UNSET. A deprecated field gives no warning."""
    if is_model(type(records[0])):
        return [one.__dict__.get(name, msgspec.UNSET) for one in records]
    return [getattr(one, name, msgspec.UNSET) for one in records]


def field_of_key(record: Any, key: str, aliases: Aliases) -> str | None:
    """Return the field of a record that a key of its JSON object stands for, if there is one."""
    if isinstance(record, msgspec.Struct):
        keys = record.__struct_encode_fields__
        return record.__struct_fields__[keys.index(key)] if key in keys else None
    names: Any = record if isinstance(record, Mapping) else field_names(type(record))
    if key in names:
        return key
    return next((name for name in aliases.get(key, ()) if name in names), None)


def pairs(data: Any, value: Any, aliases: Aliases) -> Iterator[tuple[Any, Any]]:
    """Yield each part of a JSON value with the part of `value` that it stands for, inner ones first."""
    if getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    if isinstance(data, dict | list | tuple):
        for item, part in _members(data, value, aliases):
            if type(part) not in SCALARS or type(item) is not type(part):
                yield from pairs(item, part, aliases)
    yield data, value


def _items(data: Any, value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, msgspec.Struct):
        is_tagged = value.__struct_config__.tag is not None
        return list(zip(data[is_tagged:], msgspec.structs.astuple(value), strict=False))
    if isinstance(value, SETS):  # Which item is which is not known, only their class.
        is_uniform = len(set(map(type, value))) == 1
        return list(zip(data, repeat(next(iter(value))))) if is_uniform else []
    is_aligned = isinstance(value, SEQUENCES) and len(value) == len(data)
    return list(zip(data, value, strict=True)) if is_aligned else []


def _members(data: Any, value: Any, aliases: Aliases) -> list[tuple[Any, Any]]:
    if not isinstance(data, dict):
        return _items(data, value)
    names = field_names(type(value))
    if names is None and not isinstance(value, Mapping):
        return []
    found = [(item, field_of_key(value, key, aliases)) for key, item in data.items()]
    if names is not None:
        return [(item, column([value], name)[0]) for item, name in found if name is not None]
    if len(data) == len(value) and any(name is None for _, name in found):  # Its keys are no text.
        return list(zip(data.values(), value.values(), strict=True))
    return [(item, value[name]) for item, name in found if name is not None]
