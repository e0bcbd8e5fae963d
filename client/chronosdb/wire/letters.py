"""Encoding of failure details in the headers of a dead letter.

A user header that collides with a failure header, or starts with `original.`, is stored as
`original.<name>`, so the original headers can always be restored exactly.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from chronosdb.wire.limits import MAX_META_BYTES
from chronosdb.wire.unreadable import UNREADABLE

#: The dead letters of topic `orders` are in topic `orders.dlq`.
SUFFIX: Final = ".dlq"
#: The start of a redriven event's id, and the header that holds the id it was first published with.
REDRIVE_PREFIX: Final = "redrive-"
ORIGINAL_ID: Final = "chronos.original_id"
_ORIGINAL: Final = "original."
#: The header that holds the raw original headers if they are not a valid msgpack map.
_UNDECODABLE: Final = "undecodable"


class FailureInfo(msgspec.Struct, frozen=True):
    """The failure reason and origin of a dead letter. Each field is stored as a header."""

    reason: str
    group: str
    attempts: int
    topic: str
    partition: int
    offset: int
    message_id: str
    schedule_ts: int


_RESERVED: Final = frozenset({*FailureInfo.__struct_fields__, _UNDECODABLE})
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_decode_failure_info = msgspec.msgpack.Decoder(FailureInfo).decode


def dead_letter_topic(topic: str) -> str:
    """Return the name of a topic's dead-letter topic. A `.dlq` name is returned unchanged."""
    return topic.removesuffix(SUFFIX) + SUFFIX


def with_failure_info(meta: bytes, failure: FailureInfo) -> bytes:
    """Add the failure details in `failure` to the encoded headers `meta`."""
    try:
        own = {_escaped(name): value for name, value in _headers(meta).items()}
        return _encode(own | msgspec.structs.asdict(failure))
    except UNREADABLE:
        return _encode({_UNDECODABLE: meta} | msgspec.structs.asdict(failure))


def split_failure_info(meta: bytes) -> tuple[FailureInfo | None, bytes]:
    """Split a dead letter's headers into failure details, if any, and the original headers."""
    try:
        headers = _headers(meta)
        failure = _decode_failure_info(meta)
    except UNREADABLE:
        return None, meta
    raw = headers.get(_UNDECODABLE)
    if isinstance(raw, bytes):
        return failure, raw
    own = {
        name.removeprefix(_ORIGINAL): value
        for name, value in headers.items()
        if name not in _RESERVED
    }
    return failure, _encode(own) if own else b""


def with_original_id(meta: bytes, message_id: str) -> bytes:
    """Add an event's id to its encoded headers, unless they are malformed or have no room.

    An event that was redriven before keeps its first id.
    """
    try:
        headers = _headers(meta)
        if message_id.startswith(REDRIVE_PREFIX) and ORIGINAL_ID in headers:
            return meta
        extended = _encode(headers | {ORIGINAL_ID: message_id})
    except UNREADABLE:
        return meta
    return extended if len(extended) <= MAX_META_BYTES else meta


def _headers(meta: bytes) -> dict[str, Any]:
    return _decode(meta) if meta else {}


def _escaped(name: str) -> str:
    return _ORIGINAL + name if name in _RESERVED or name.startswith(_ORIGINAL) else name
