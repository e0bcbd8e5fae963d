"""Decoding and encoding of Kafka messages, driven by kio's schemas.

kio's own parser is not used: it allocates an array before it checks the declared length, so five
bytes from a client would abort the process.

A decoded message has one attribute per field of its version. A message to encode is a dictionary:
keys that the version lacks are ignored, and omitted fields get their default, or else zero. Tagged
fields are optional by definition; they are skipped when decoding and never sent.
"""

import dataclasses
import struct
from collections.abc import Callable
from datetime import timedelta
from functools import cache
from types import NoneType, SimpleNamespace
from typing import Any, Final, NamedTuple, TypeAlias, get_args, get_origin
from uuid import UUID

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map, schema_name_map

from chronosdb.node.frontends.kafka.primitives import INT16, INT32, Reader, uvarint
from chronosdb.wire.errors import ProtocolError

__all__ = ["API_KEYS", "ErrorCode", "Request", "Response", "Schema", "schemas_of"]

Request: TypeAlias = Any
Response: TypeAlias = dict[str, Any]

API_KEYS: Final[dict[str, int]] = {name: key for key, name in api_key_map.items()}

_MS: Final = timedelta(milliseconds=1)


class _Codec(NamedTuple):
    read: Callable[[Reader], Any]
    #: Returns pieces, so that records are not copied again at every level of nesting.
    write: Callable[[Any], list[bytes]]
    zero: Any


class Schema:
    """One version of a request, a response or a structure inside them."""

    def __init__(self, entity: Any) -> None:
        #: Whether this version has compact lengths and tagged fields.
        self.flexible: bool = entity.__flexible__
        self._fields: list[tuple[str, Callable[[Any], list[bytes]], list[bytes]]] = []
        self._readers: list[tuple[str, Callable[[Reader], Any]]] = []
        for field in dataclasses.fields(entity):
            if "tag" not in field.metadata:
                codec = _codec(field.type, field.metadata.get("kafka_type"), self.flexible)
                default = codec.zero if field.default is dataclasses.MISSING else field.default
                self._fields.append((field.name, codec.write, codec.write(default)))
                self._readers.append((field.name, codec.read))
        self.has_error_code = any(name == "error_code" for name, _, _ in self._fields)

    def read(self, reader: Reader) -> Request:
        """Decode one message, or raise ProtocolError."""
        message = SimpleNamespace()
        values = vars(message)
        for name, read in self._readers:
            values[name] = read(reader)
        if self.flexible:
            reader.skip_tagged_fields()
        return message

    def write(self, values: Response) -> bytes:
        """Encode one message."""
        return b"".join(self.pieces(values))

    def pieces(self, values: Response) -> list[bytes]:
        """Encode one message as pieces to concatenate."""
        parts: list[bytes] = []
        for name, write, default in self._fields:
            parts += write(values[name]) if name in values else default
        if self.flexible:
            parts.append(b"\0")
        return parts


def schemas_of(key: int, version: int) -> tuple[Schema, Schema] | None:
    """Return the request and response schemas of an API version, or None if it is unknown."""
    known = key in api_key_map and version in schema_name_map[api_key_map[key]]
    return _load(key, version) if known else None


@cache
def _load(key: int, version: int) -> tuple[Schema, Schema]:
    return Schema(load_request_schema(key, version)), Schema(load_response_schema(key, version))


def _codec(annotation: Any, kind: str | None, flexible: bool) -> _Codec:
    if nullable := NoneType in get_args(annotation):
        annotation = get_args(annotation)[0]
    if get_origin(annotation) is tuple:
        # kio does not mark nullable arrays of primitives.
        item = _codec(get_args(annotation)[0], kind, flexible)
        return _array(item, _length(INT32, flexible, nullable or kind is not None), nullable)
    if kind is None:
        return _structure(Schema(annotation), nullable)
    if kind == "string":
        return _text(_bytes(_length(INT16, flexible, nullable), nullable), nullable)
    if kind in {"bytes", "records"}:
        return _bytes(_length(INT32, flexible, nullable), nullable)
    return _FIXED[kind]


def _length(legacy: struct.Struct, flexible: bool, nullable: bool) -> _Codec:
    """Return the codec of a length prefix, in which -1 stands for null."""

    def read(reader: Reader) -> int:
        length: int = reader.uvarint() - 1 if flexible else reader.unpack(legacy)
        if length < -nullable:
            raise ProtocolError(f"a field has the length {length}")
        return length

    return _Codec(
        read, lambda length: [uvarint(length + 1) if flexible else legacy.pack(length)], 0
    )


def _array(item: _Codec, length: _Codec, nullable: bool) -> _Codec:
    def read(reader: Reader) -> tuple[Any, ...] | None:
        if (count := length.read(reader)) < 0:
            return None if nullable else ()
        return tuple([item.read(reader) for _ in reader.items(count)])

    def write(values: Any) -> list[bytes]:
        if values is None:
            return length.write(-1)
        pieces = length.write(len(values))
        for value in values:
            pieces += item.write(value)
        return pieces

    return _Codec(read, write, ())


def _structure(schema: Schema, nullable: bool) -> _Codec:
    if not nullable:
        return _Codec(schema.read, schema.pieces, {})
    return _Codec(
        lambda reader: schema.read(reader) if reader.take(1) == b"\1" else None,
        lambda values: [b"\xff"] if values is None else [b"\1", *schema.pieces(values)],
        None,
    )


def _bytes(length: _Codec, nullable: bool) -> _Codec:
    def read(reader: Reader) -> bytes | None:
        size = length.read(reader)
        return None if size < 0 else reader.take(size)

    def write(value: bytes | None) -> list[bytes]:
        return length.write(-nullable) if value is None else [*length.write(len(value)), value]

    return _Codec(read, write, b"")


def _text(raw: _Codec, nullable: bool) -> _Codec:
    def read(reader: Reader) -> str | None:
        data: bytes | None = raw.read(reader)
        if data is not None and len(data) >= 2**15:
            raise ProtocolError(f"a string has {len(data)} bytes")
        try:
            return None if data is None else data.decode()
        except UnicodeError:
            raise ProtocolError("a string is not valid UTF-8") from None

    def write(value: str | None) -> list[bytes]:
        return raw.write(None if value is None else value.encode())

    return _Codec(read, write, None if nullable else "")


def _number(code: str) -> _Codec:
    layout = struct.Struct(f">{code}")
    return _Codec(lambda reader: reader.unpack(layout), lambda value: [layout.pack(value)], 0)


def _duration(code: str) -> _Codec:
    read, write, _ = _number(code)
    return _Codec(
        lambda reader: max(-(2**50), min(read(reader), 2**50)) * _MS,
        lambda value: write(value // _MS),
        timedelta(),
    )


_INT64: Final = _number("q")
_FIXED: Final = {
    "bool": _number("?"),
    "int8": _number("b"),
    "int16": _number("h"),
    "uint16": _number("H"),
    "int32": _number("i"),
    "int64": _INT64,
    "float64": _number("d"),
    "error_code": _number("h"),
    "timedelta_i32": _duration("i"),
    "timedelta_i64": _duration("q"),
    "datetime_i64": _Codec(_INT64.read, lambda ms: _INT64.write(-1 if ms is None else ms), None),
    "uuid": _Codec(
        lambda reader: UUID(bytes=data) if any(data := reader.take(16)) else None,
        lambda value: [bytes(16) if value is None else value.bytes],
        None,
    ),
}
