"""Generates the OpenAPI 3.1 document from the endpoints' types and docstrings."""

import inspect
from collections.abc import Iterator, Sequence
from functools import cache, reduce
from importlib.metadata import version
from operator import or_
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin

import msgspec

from chronosdb.node.frontends.http.endpoint import Endpoint
from chronosdb.node.frontends.http.fields import CHOICES, DESCRIPTIONS
from chronosdb.node.frontends.http.models import Output, public_fields
from chronosdb.node.frontends.http.problems import PROBLEM_JSON, ProblemDetails

_JSON: Final = "application/json"
#: Without a format, generators choose 32 bits, which cannot hold a time.
_FORMATS: Final = {"integer": "int64", "number": "double"}


def document(endpoints: Sequence[Endpoint]) -> dict[str, Any]:
    """Return the OpenAPI document."""
    schemas = _Schemas()
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        path = paths.setdefault(endpoint.path.replace(":path}", "}"), {})
        path[endpoint.method.lower()] = _operation(endpoint, schemas)
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "ChronosDB", "version": version("chronosdb")},
        "paths": paths,
        "security": [{"token": []}, {}],
        "components": {
            "schemas": schemas.components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
    for schema in schemas_in(whole):
        if schema.get("type") in _FORMATS:
            schema["format"] = _FORMATS[schema["type"]]
    return whole


def schemas_in(whole: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield each schema of a document, and then those that it contains. The caller may change them."""
    left = list(whole["components"]["schemas"].values())
    for operation in (one for path in whole["paths"].values() for one in path.values()):
        messages = operation.get("requestBody", {}), *operation["responses"].values()
        contents = (one for message in messages for one in message.get("content", {}).values())
        left += (one["schema"] for one in (*operation["parameters"], *contents))
    while left:
        yield (schema := left.pop())
        left += (*schema.get("properties", {}).values(), *schema.get("anyOf", ()))
        elements = schema.get("items"), schema.get("additionalProperties")
        left += (one for one in elements if isinstance(one, dict))


class _Schemas:
    def __init__(self) -> None:
        self.components: dict[str, Any] = {}

    def of(self, kind: Any) -> dict[str, Any]:
        """Return a type's JSON schema, and collect the named schemas that it refers to."""
        [schema], named = msgspec.json.schema_components(
            [kind], ref_template="#/components/schemas/{name}"
        )
        for name, component in named.items():
            _document_fields(name, component)
            known = self.components.setdefault(name, component)
            assert known == component, f"two types are called {name}"
        return schema

    def content(self, kind: Any, media_type: str = _JSON) -> dict[str, Any]:
        return {"content": {media_type: {"schema": self.of(kind)}}}

    def body(self, kind: Any) -> dict[str, Any]:
        """Return the content of a request. A type with defaults is written out in place.

        openapi-typescript makes a field with a default required, except within a request body.
        """
        schema = self.of(kind)
        if any("default" in f for f in self.components[kind.__name__]["properties"].values()):
            schema = self.components.pop(kind.__name__)
        return {"content": {_JSON: {"schema": schema}}}


def _document_fields(owner: str, schema: dict[str, Any]) -> None:
    """Add descriptions and choices to a struct's fields, and drop defaults that say nothing."""
    is_input = schema.get("additionalProperties") is False
    schema["description"] = inspect.cleandoc(schema.get("description", ""))
    for name, field in schema["properties"].items():
        options = field.get("anyOf", [field])
        if description := _description(owner, name, field):
            field["description"] = description
        if "default" in field and (not is_input or field["default"] in (None, {})):
            del field["default"]
            if not is_input:  # A response has all its fields.
                schema.setdefault("required", []).append(name)
        if (
            not is_input
            and not field.keys() & {"$ref", "enum"}
            and (choices := CHOICES.get(f"{owner}.{name}", CHOICES.get(name)))
        ):
            next(one for one in options if one["type"] == "string")["enum"] = list(choices)
        if field.get("type") == "object":  # Generators would take it for an empty object.
            field.setdefault("additionalProperties", True)


def _description(owner: str, name: str, schema: dict[str, Any]) -> str:
    """Return what a field means, followed by what its type says about the format."""
    meaning = DESCRIPTIONS.get(f"{owner}.{name}", DESCRIPTIONS.get(name))
    formats = (one.get("description") for one in (schema, *schema.get("anyOf", ())))
    return " ".join(filter(None, (meaning, *formats)))


def _operation(endpoint: Endpoint, schemas: _Schemas) -> dict[str, Any]:
    summary, _, description = (inspect.getdoc(endpoint.handler) or "").partition("\n\n")
    success: dict[str, Any] = {}
    for result in endpoint.results:
        content = {} if result is NoneType else schemas.content(object_type(result))
        success["200" if content else "204"] = {"description": "Success.", **content}
    failure = {"description": "An error.", **schemas.content(ProblemDetails, PROBLEM_JSON)}
    parameters: list[dict[str, Any]] = []
    operation = {
        "operationId": endpoint.handler.__name__,
        "tags": [endpoint.tag],
        "summary": summary,
        "description": description,
        "parameters": parameters,
        "responses": success | {"4XX": failure, "503": failure},
    }
    for name, kind in endpoint.parameters.items():
        if name == "body":
            required = any(field.required for field in msgspec.structs.fields(kind))
            operation["requestBody"] = {"required": required, **schemas.body(kind)}
        elif name == "query":
            parameters += [_query_parameter(f, schemas) for f in msgspec.structs.fields(kind)]
        else:
            parameters.append(
                {"name": name, "in": "path", "required": True, "schema": schemas.of(kind)}
            )
    owner = getattr(endpoint.parameters.get("query"), "__name__", "")
    for parameter in parameters:
        parameter["description"] = _description(owner, parameter["name"], parameter["schema"])
    return operation


def _query_parameter(field: msgspec.structs.FieldInfo, schemas: _Schemas) -> dict[str, Any]:
    if field.default is None:  # A URL cannot hold null.
        schema = schemas.of(reduce(or_, (t for t in get_args(field.type) if t is not NoneType)))
    else:
        schema = schemas.of(field.type) | ({} if field.required else {"default": field.default})
    return {"name": field.name, "in": "query", "required": field.required, "schema": schema}


@cache
def object_type(kind: Any) -> Any:
    """Return the type that describes a value of type `kind` after `with_objects`."""
    origin: Any = get_origin(kind)
    if origin in {list, dict, UnionType}:
        arguments = tuple(map(object_type, get_args(kind)))
        return reduce(or_, arguments) if origin is UnionType else origin[arguments]
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and not issubclass(kind, Output):
        types = {field.name: field.type for field in msgspec.structs.fields(kind)}
        fields = [(name, object_type(types[name])) for name in public_fields(kind)]
        return msgspec.defstruct(kind.__name__, fields, namespace={"__doc__": kind.__doc__})
    return kind
