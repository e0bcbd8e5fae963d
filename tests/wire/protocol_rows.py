"""Renders message types as the table rows of docs/protocol.md."""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec import inspect as i

from chronosdb.wire import errors as e
from chronosdb.wire.limits import MAX_NAME_CHARS, NAME_PATTERN

_RANGES = {
    (0, 2**16 - 1): "u16",
    (0, 2**32 - 1): "u32",
    (0, 2**63 - 1): "u63",
    (-(2**63), 2**63 - 1): "i64",
    (None, None): "int",
}
KINDS = [
    kind
    for kind in vars(e).values()
    if isinstance(kind, type) and e.ChronosError in kind.__mro__[1:]
]
#: The page states these fields' types once.
USUAL = {
    "request": "u32",
    "subscription": "u32",
    "topic": "name",
    "group": "name",
    "partition": "0…1023",
    "partitions": "0…1024",
    "message_id": "bin 1…128",
    "key": "bin 1…1024 or nil",
    "dry_run": "bool",
    **dict.fromkeys(("start_ms", "end_ms", "since_ms"), "i64"),
    **dict.fromkeys(
        ("batch", "offsets", "positions", "published", "fired", "attempts", "runs"), "bin"
    ),
}


def row_of(kind: type[msgspec.Struct], *, shows_request: bool) -> str:
    """Render a message's tag, name and typed fields, with or without its leading `request`."""
    info = msgspec.inspect.type_info(kind)
    assert isinstance(info, i.StructType)
    base = kind.__base__
    inherited = base.__struct_fields__ if isinstance(base.__struct_config__.tag, int) else ()
    first = [f"Those of `{base.__name__}`"] if inherited else []
    if inherited:
        assert info.fields[: len(inherited)] == msgspec.inspect.type_info(base).fields
    if not shows_request:
        assert _field(info.fields[0], USUAL) == "`request`"
    fields = _fields(info.fields[len(inherited) or int(not shows_request) :], USUAL, first)
    return f"| {info.tag} | `{kind.__name__}` | {fields} |".replace("|  |", "| |")


def struct_of(kind: type[msgspec.Struct]) -> str:
    """Render the name and typed fields of an untagged, nested struct."""
    info = msgspec.inspect.type_info(kind)
    assert isinstance(info, i.StructType)
    usual = dict.fromkeys(kind.__struct_fields__, "int")
    return f"| `{kind.__name__}` | {_fields(info.fields, usual, [])} |"


def _fields(fields: Sequence[i.Field], usual: dict[str, str], first: list[str]) -> str:
    required = [*first, *(_field(one, usual) for one in fields if one.required)]
    optional = [_field(one, usual) for one in fields if not one.required]
    assert [one.required for one in fields] == sorted(
        (one.required for one in fields), reverse=True
    )
    parts = [", ".join(required), f"optional: {', '.join(optional)}" if optional else ""]
    return "; ".join(filter(None, parts))


def _field(field: i.Field, usual: dict[str, str]) -> str:
    words = _type(field.type)
    return f"`{field.name}`" if usual.get(field.name) == words else f"`{field.name}` {words}"


def _type(kind: i.Type) -> str:
    return _WORDS[type(kind)](kind)


def _int(kind: i.IntType) -> str:
    low, high = kind.ge, kind.le
    if kind.lt is not None:
        high = kind.lt - 1
    return _RANGES.get((low, high), f"{low}…{high}")


def _str(kind: i.StrType) -> str:
    if kind.pattern == NAME_PATTERN:
        return "name" if kind.max_length == MAX_NAME_CHARS else f"name ≤ {kind.max_length}"
    if kind.pattern is not None:
        words = kind.pattern.removeprefix("^(").removesuffix(r")\Z").split("|")
        return " / ".join(f'"{word}"' for word in words)
    return "str" if kind.max_length is None else f"str ≤ {kind.max_length}"


def _bin(kind: i.BytesType) -> str:
    return "bin" if kind.max_length is None else f"bin {kind.min_length or 0}…{kind.max_length}"


_WORDS: dict[type, Callable[[Any], str]] = {
    i.IntType: _int,
    i.StrType: _str,
    i.BytesType: _bin,
    i.FloatType: lambda _: "float",
    i.BoolType: lambda _: "bool",
    i.NoneType: lambda _: "nil",
    i.AnyType: lambda _: "any",
    i.MemoryViewType: lambda _: "bin",
    i.StructType: lambda kind: kind.cls.__name__,
    i.LiteralType: lambda kind: " / ".join(f'"{value}"' for value in kind.values),
    i.UnionType: lambda kind: " or ".join(map(_type, kind.types)),
    i.ListType: lambda kind: f"array of {_type(kind.item_type)}",
    i.VarTupleType: lambda kind: f"array of {_type(kind.item_type)}",
    i.TupleType: lambda kind: f"array [{', '.join(map(_type, kind.item_types))}]",
    i.DictType: lambda kind: f"map of str to {_type(kind.value_type)}",
}


def structs_in(kinds: set[Any]) -> set[type[msgspec.Struct]]:
    """Return the structs nested in the fields of `kinds`."""
    found: set[type[msgspec.Struct]] = set()

    def look(kind: i.Type) -> None:
        if isinstance(kind, i.StructType) and kind.cls not in found | kinds:
            found.add(kind.cls)
            visit(kind.cls)
        for part in getattr(kind, "types", getattr(kind, "item_types", ())):
            look(part)
        for name in ("item_type", "value_type"):
            if hasattr(kind, name):
                look(getattr(kind, name))

    def visit(cls: Any) -> None:
        info = msgspec.inspect.type_info(cls)
        assert isinstance(info, i.StructType)
        for field in info.fields:
            look(field.type)

    for kind in kinds:
        visit(kind)
    return found
