"""Reads pydantic's core schema, which is its description of a type as nested dicts."""

import sys
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

from chronosdb.common.values.pydantic_values import pydantic_adapter
from chronosdb.common.values.type_parts import per_class

Schema: TypeAlias = dict[str, Any]

_NESTED: Final = frozenset({"fields", "choices", "steps", "definitions"})


def is_nested(key: str) -> bool:
    """Tell whether a key of a schema holds further schemas."""
    return key in _NESTED or key.endswith("schema")


def schemas_in(node: Any) -> Iterator[Schema]:
    """Yield a schema and all that are nested in it."""
    if isinstance(node, dict) and isinstance(node.get("type"), str):
        yield node
        node = [value for key, value in node.items() if is_nested(key)]
    if isinstance(node, dict | list | tuple):
        for one in node.values() if isinstance(node, dict) else node:
            yield from schemas_in(one)


def schemas_of(kind: Any) -> list[Schema]:
    """List the schemas of a type. There are none if pydantic cannot handle it."""
    try:
        return list(schemas_in(pydantic_adapter(kind).core_schema))
    except sys.modules["pydantic"].PydanticUserError:
        return []


def fields_in(schema: Schema) -> dict[str, Schema]:
    """Return the fields of a model's, dataclass's or TypedDict's schema by their names."""
    fields = {} if schema["type"] == "dataclass" else schema.get("fields", {})  # It has only names.
    return fields if isinstance(fields, dict) else {one["name"]: one for one in fields}


def read_paths(field: Schema) -> list[list[Any]]:
    """Return the paths of a field's alias, which is a key, a path of keys, or a list of paths."""
    if not (alias := field.get("validation_alias")):
        return []
    path: Any = [alias] if isinstance(alias, str) else alias
    return path if isinstance(path[0], list) else [path]


def aliases_in(schemas: list[Schema]) -> dict[str, set[str]]:
    """Return the names of the fields that each key can stand for."""
    found: dict[str, set[str]] = {}
    for schema in schemas:
        for name, field in fields_in(schema).items():
            written = field.get("serialization_alias", name)
            for key in name, written, *(path[0] for path in read_paths(field)):
                found.setdefault(key, set()).add(name)
    return found


@per_class
def aliases_of(cls: Any) -> dict[str, set[str]]:
    """Return `aliases_in` for the schemas of a class."""
    return aliases_in(schemas_of(cls))
