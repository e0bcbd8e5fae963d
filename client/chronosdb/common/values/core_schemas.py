"""Adapts pydantic's validation so that it reads what `publish(json=...)` writes.

Outside of models, `json=` writes bytes as base64, and fields under their names instead of their
aliases. No pydantic setting makes a validator accept that: a class with a config of its own ignores
its parent's, and `val_json_bytes` would decode a `Base64Bytes` twice. So we build the validator
from a changed copy of the core schema. Inside models, `json=` writes fields under their
serialization aliases, so those are accepted too.
"""

import sys
from base64 import b64decode
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias

from chronosdb.common.values.pydantic_values import by_name, is_pydantic_type, pydantic_adapter
from chronosdb.common.values.schema_parts import (
    Schema,
    fields_in,
    is_nested,
    read_paths,
    schemas_in,
)
from chronosdb.common.values.type_parts import per_class

#: Decodes the text of a bytes field, or raises ValueError.
Reader: TypeAlias = Callable[[str], bytes]


def adapted_validator(kind: Any, *, has_bytes: bool) -> Any:
    """Return a `SchemaValidator` for `kind` that also accepts fields by name.

    With `has_bytes`, it decodes the text in a bytes field as base64. A value that is already
    `bytes` is left alone.
    """
    schema = pydantic_adapter(kind).core_schema
    adapted = _copy(_adapt(schema, (_base64,) if has_bytes else ()))
    changes = [_accept_written_keys(one) for one in schemas_in(adapted)]
    config = getattr(kind, "__pydantic_config__", {})
    hiding = {"hide_input_in_errors": config.get("hide_input_in_errors", False)}
    build = partial(sys.modules["pydantic_core"].SchemaValidator, adapted, hiding)
    if any(changes):
        # Otherwise pydantic reuses each model's own validator, as it always does before 2.13.
        with suppress(TypeError):
            return build(_use_prebuilt=False)
    return build()


@per_class
def model_reader(model: Any) -> Callable[[bytes | str], Any]:
    """Return the function that reads a model's JSON."""
    return by_name(adapted_validator(model, has_bytes=False).validate_json)


def _copy(node: Any) -> Any:
    """Copy the dicts of a schema, which it shares with its classes."""
    if isinstance(node, list | tuple):
        return type(node)(map(_copy, node))
    if not isinstance(node, dict):
        return node
    is_schema = isinstance(node.get("type"), str)
    return {k: _copy(v) if is_nested(k) or not is_schema else v for k, v in node.items()}


def _accept_written_keys(schema: Schema) -> bool:
    """Let a class's fields read their serialization aliases, and return whether any has changed."""
    fields = fields_in(schema)
    read = {*fields, *(path[0] for field in fields.values() for path in read_paths(field))}
    unread = [
        name for name, it in fields.items() if it.get("serialization_alias", name) not in read
    ]
    for name in unread:
        field = fields[name]
        field["validation_alias"] = [
            *(read_paths(field) or [[name]]),
            [field["serialization_alias"]],
        ]
    return bool(unread)


def _adapt(node: Any, readers: Sequence[Reader]) -> Any:
    """Return an adapted copy of a schema, or of a list or dict of schemas.

    `readers` decode the text in bytes fields. Without any, such fields are not adapted.
    """
    if isinstance(node, list | tuple):
        return type(node)(_adapt(one, readers) for one in node)
    if not isinstance(node, dict):
        return node
    if not isinstance(node.get("type"), str):
        return {name: _adapt(one, readers) for name, one in node.items()}
    # A class can occur both inside a model and outside, so each definition exists in both forms.
    references = {key: f"{node[key]}:adapted" for key in ("ref", "schema_ref") if key in node}
    adapted = _adapt_schema(node, readers) | references
    if node["type"] == "definitions":
        adapted["definitions"] = [*node["definitions"], *_adapt(node["definitions"], readers)]
    return adapted


def _adapt_schema(schema: Schema, readers: Sequence[Reader]) -> Schema:
    """Adapt one schema and those nested in it. A model is left alone: it reads its own JSON."""
    function = schema["function"]["function"] if schema["type"] == "function-after" else None
    if schema["type"] == "model" or is_pydantic_type(function):  # Such as `SecretBytes`.
        return schema
    if schema["type"] == "is-instance" and schema["cls"] in {bytearray, memoryview}:
        # With `arbitrary_types_allowed`, pydantic accepts these, but cannot read them from JSON.
        core = sys.modules["pydantic_core"].core_schema
        data = _reading(dict(core.bytes_schema()), readers or (_base64,))
        return dict(core.no_info_after_validator_function(schema["cls"], data))
    if schema["type"] == "bytes" and readers:
        return _reading(schema, readers)
    encoder = getattr(getattr(function, "__self__", None), "encoder", None)
    if encoder is not None and schema["schema"]["type"] == "bytes":
        return _decoding(schema["schema"], encoder)
    if readers and "config" in schema:
        readers = _READERS[schema["config"].get("val_json_bytes", "base64")]
    adapted = {
        key: _adapt(value, readers) if is_nested(key) and key != "definitions" else value
        for key, value in schema.items()
    }
    if schema["type"] == "dataclass":
        # Unless a class is generic, pydantic reuses its validator and ignores this schema.
        adapted.setdefault("generic_origin", schema["cls"])
    elif schema["type"] == "dataclass-field":
        _accept_name(adapted, schema["name"])
    elif schema["type"] == "typed-dict":
        for name, field in adapted["fields"].items():
            _accept_name(field, name)
    return adapted


def _accept_name(field: Schema, name: str) -> None:
    """Add a field's name to its alias."""
    if paths := read_paths(field):
        field["validation_alias"] = [*paths, [name]]


class _Decoded(bytes):
    """Bytes that were decoded from text.

    This is a subclass because a union prefers an exact match of type. Plain `bytes` would win over
    a `str` member that comes earlier in the union.
    """


def _reading(schema: Schema, readers: Sequence[Reader]) -> Schema:
    """Wrap a bytes schema so that it also accepts text, which `readers` decode."""
    core = sys.modules["pydantic_core"].core_schema
    decoding = core.no_info_before_validator_function(partial(_read, readers), schema)
    return dict(core.no_info_after_validator_function(bytes, decoding))


def _decoding(schema: Schema, encoder: Any) -> Schema:
    """Wrap a bytes schema that declares an encoder, such as `Base64Bytes`, to decode text once.

    As in pydantic, the constraints of `schema` apply to the encoded form.
    """
    readers = (lambda text: encoder.decode(text.encode()), _padded_base64)

    def decode(value: object, check: Callable[[object], bytes]) -> object:
        if not isinstance(value, str):
            return check(value)
        check(_Decoded(value.encode()))
        return _read(readers, value)

    core = sys.modules["pydantic_core"].core_schema
    decoding = core.no_info_wrap_validator_function(decode, schema)
    return dict(core.no_info_after_validator_function(bytes, decoding))


def _read(readers: Sequence[Reader], value: object) -> object:
    """Decode text with the first reader that accepts it. Return any other value unchanged."""
    if not isinstance(value, str):
        return value
    for read in readers[:-1]:
        with suppress(ValueError):
            return _Decoded(read(value))
    return _Decoded(readers[-1](value))


def _base64(text: str) -> bytes:
    """Decode either alphabet, with or without padding, as pydantic does."""
    standard = text.replace("-", "+").replace("_", "/")
    return b64decode(standard + "=" * (-len(text) % 4), validate=True)


def _padded_base64(text: str) -> bytes:
    """Decode standard, padded base64, which is the only form that `json=` writes."""
    return b64decode(text, validate=True)


#: The readers to try in order, by a class's `val_json_bytes` setting. Encoding as UTF-8 accepts any
#: text, so it comes last.
_READERS: Final[dict[str, Sequence[Reader]]] = {
    "base64": (_base64,),
    "hex": (bytes.fromhex, _padded_base64),
    "utf8": (_padded_base64, str.encode),
}
