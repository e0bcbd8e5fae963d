"""Derives the plain OpenAPI document, which leaves out what code generators get wrong.

It describes the same API, and no value in it has a choice of types other than null.
"""

import re
from typing import Any, Final

from chronosdb.node.frontends.http.openapi import schemas_in

#: Go's constructor for a type X is called NewX.
_CONSTRUCTOR: Final = re.compile(r"\bNew([A-Z]\w*)$")
_NULL: Final = {"type": "null"}


def make_plain(document: dict[str, Any]) -> None:
    """Change an OpenAPI document into the plain one."""
    for schema in schemas_in(document):
        for key in schema.keys() & {"$ref", "title"}:
            schema[key] = _renamed(schema[key])
        if "enum" in schema:
            schema.setdefault("type", "string")
        _untype_maps(schema)
        if _is_union(schema):
            _reduce_to_text(schema)
    components = document["components"]
    components["schemas"] = {_renamed(name): one for name, one in components["schemas"].items()}


def _renamed(name: str) -> str:
    return _CONSTRUCTOR.sub(r"\1Input", name)


def _options(schema: dict[str, Any]) -> list[dict[str, Any]]:
    if "anyOf" not in schema:
        return [schema]
    return [option for one in schema["anyOf"] for option in _options(one)]


def _is_union(schema: dict[str, Any]) -> bool:
    return sum(one != _NULL for one in _options(schema)) > 1


def _untype_maps(owner: dict[str, Any]) -> None:
    """Allow any value in those of an object's fields that map names to values of several types."""
    is_input = owner.get("additionalProperties") is False
    for field in owner.get("properties", {}).values():
        values = field.get("additionalProperties")
        if not (isinstance(values, dict) and _is_union(values)):
            continue
        if is_input:  # With `True`, a Go program may have to pass a pointer to each value.
            del field["additionalProperties"]
        else:
            field["additionalProperties"] = True


def _reduce_to_text(schema: dict[str, Any]) -> None:
    """Keep only the text form of a request's time, duration, id or key."""
    options = _options(schema)
    [text] = (one for one in options if one["type"] == "string")
    del schema["anyOf"]
    schema |= {"anyOf": [text, _NULL]} if _NULL in options else text | schema
    if not isinstance(schema.get("default", ""), str):
        del schema["default"]
    if any(one["type"] == "number" for one in options):
        schema["description"] += ' As text, seconds need their unit: "90s".'
