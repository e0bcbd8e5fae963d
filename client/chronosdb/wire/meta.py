"""Encoding and decoding of event headers as a msgpack map."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Meta, MetaValue
from chronosdb.wire.limits import MAX_META_BYTES
from chronosdb.wire.unreadable import UNREADABLE

_VALUES: Final = (str, bytes, int, float, bool, type(None))


def _plain(value: object) -> str | bytes | int | float:
    """Convert an instance of a subclass, such as an enum member, to its built-in type."""
    match value:
        case str():
            return str.__str__(value)
        case bytes():
            return bytes(value)
        case int():
            return int(value)
        case _:
            assert isinstance(value, float)
            return float(value)


_encode = msgspec.msgpack.Encoder(enc_hook=_plain).encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode


def encode_meta(meta: Meta) -> bytes:
    """Encode headers. An empty mapping becomes empty bytes.

    Raises:
        InvalidArgument: `meta` is not a mapping from str to supported values, or is too large.
    """
    if not meta:
        return b""
    if not isinstance(meta, Mapping):
        raise InvalidArgument(f"meta must be a mapping, not {type(meta).__name__}")
    for name, value in meta.items():
        if not isinstance(name, str) or not isinstance(value, _VALUES):
            raise InvalidArgument(
                f"meta must map str to str, bytes, int, float, bool or None;"
                f" found {type(name).__name__} to {type(value).__name__}"
            )
    try:
        raw = _encode(dict(meta))
    except (OverflowError, UnicodeEncodeError) as error:
        raise InvalidArgument(f"meta cannot be encoded: {error}") from None
    if len(raw) > MAX_META_BYTES:
        raise InvalidArgument(f"meta is {len(raw)} bytes; at most {MAX_META_BYTES} are allowed")
    return raw


def decode_meta(raw: bytes) -> dict[str, MetaValue]:
    """Decode headers. Malformed input is returned as raw bytes under "undecodable"."""
    if not raw:
        return {}
    try:
        return _decode(raw)
    except UNREADABLE:
        return {"undecodable": raw}
