"""Builds a small valid message of any class, from the types of its fields."""

import re

from msgspec import inspect as types


def simplest(kind):
    """Return an instance in which every field is set, and every collection has an item."""
    return _value(types.type_info(kind))


def _value(kind):
    size = max(1, getattr(kind, "min_length", None) or 0)
    match kind:
        case types.StructType():
            value = kind.cls(**{field.name: _value(field.type) for field in kind.fields})
        case types.UnionType():
            value = _value(kind.types[0])
        case types.LiteralType():
            value = kind.values[0]
        case types.TupleType():
            value = tuple(map(_value, kind.item_types))
        case types.ListType() | types.VarTupleType():
            items = [_value(kind.item_type)] * size
            value = items if isinstance(kind, types.ListType) else tuple(items)
        case types.DictType():
            value = {_value(kind.key_type): _value(kind.value_type)}
        case _:
            value = _scalar(kind, size)
    return value


def _scalar(kind, size):
    match kind:
        case types.IntType() | types.FloatType():
            value = (kind.ge or 0) if kind.gt is None else kind.gt + 1
        case types.StrType():
            choices = ["a" * size, *re.findall(r"\w+", kind.pattern or "")]
            value = next(one for one in choices if re.search(kind.pattern or "", one))
        case types.BytesType() | types.MemoryViewType():
            value = bytes(size)
        case types.BoolType() | types.AnyType():
            value = False
        case _:
            raise TypeError(f"cannot build a {kind}; add a case for it here")
    return value
