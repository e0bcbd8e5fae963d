"""Parsing of one JSON object of an event file into an event."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Callable
from typing import Final, Literal, TypeAlias, TypeVar, TypeVarTuple

import msgspec
from msgspec import Raw

from chronosdb.client.cli.importing.text import ENCODING_ADVICE
from chronosdb.client.meta import encode_meta
from chronosdb.wire.event import Event, Meta
from chronosdb.wire.limits import MAX_META_BYTES
from chronosdb.wire.text import quoted
from chronosdb.wire.times import MissingZone, is_now, parse_delay_ms, parse_time_ms

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
_Scalar: TypeAlias = int | float | str | None

_NULL: Final = Raw(b"null")
#: Fits the largest headers even if every byte is written as an escape.
_MAX_META_JSON_BYTES: Final = 8 * MAX_META_BYTES
_MAX_ERROR_CHARS: Final = 200


class _Bytes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A binary header value, written as base64."""

    b64: bytes


class _Fields(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """An event as a user writes it, or as a command prints it with --json."""

    payload: Raw = _NULL
    payload_b64: bytes | None = None
    id: str | int | None = None
    message_id: str | int | None = None
    key: str | int | None = None
    key_b64: bytes | None = None
    at: _Scalar = None
    after: _Scalar = None
    schedule_ts: _Scalar = None
    expires_at: _Scalar = None
    expires_after: _Scalar = None
    expires_ts: _Scalar = None
    meta: Raw = _NULL
    state: Literal["pending", "fired", "cancelled", "unknown"] | None = None
    # The other fields describe an exported event's past, and are not published.
    topic: _Scalar = None
    partition: _Scalar = None
    offset: _Scalar = None
    position: _Scalar = None
    original_schedule_ts: _Scalar = None
    published_ts: _Scalar = None
    fired_ts: _Scalar = None
    failed_ts: _Scalar = None
    lateness_ms: _Scalar = None
    attempt: _Scalar = None
    attempts: _Scalar = None
    group: _Scalar = None
    reason: _Scalar = None


FIELDS: Final = frozenset(_Fields.__struct_fields__)
DUE_FIELDS: Final = ("at", "after", "schedule_ts")
FIELDS_ADVICE: Final = "the fields are payload, id, key, at, after, expires_at, expires_after, meta"

_decode: Final = msgspec.json.Decoder(_Fields).decode
_decode_string: Final = msgspec.json.Decoder(str).decode
_decode_meta: Final = msgspec.json.Decoder(
    dict[str, str | int | float | bool | _Bytes | None]
).decode


def parse_event(text: str, now_ms: int, zone: dt.tzinfo | None = None) -> Event | None:
    """Parse a JSON object into an event; return None for the export of a cancelled event.

    "after" counts from `now_ms` and "expires_after" from the due time. Times without a zone are in
    `zone`. Fields added to an exported event, such as "at", override the exported values.

    Raises:
        ValueError: the JSON or a field is invalid, or a value exceeds its limit.
    """
    fields = _fields(text)
    if fields.state == "cancelled":
        return None
    if fields.state == "unknown":
        raise ValueError(
            '"state" is unknown, so the event may have been cancelled; upgrade the node that it'
            ' came from, or export with "chronos pending list --json"'
        )
    payload = _either("payload", _field("payload", _json_text, fields.payload), fields.payload_b64)
    if payload is None:
        raise ValueError('the event needs "payload" (text or JSON) or "payload_b64" (base64)')
    due_ms = _due_ms(fields, now_ms, zone)
    key = None if fields.key is None else str(fields.key).encode()
    return Event(
        payload=payload,
        schedule_ts=due_ms,
        message_id=_message_id(fields),
        key=_either("key", key, fields.key_b64),
        meta=_field("meta", _meta, fields.meta),
        relative=due_ms is None or fields.after is not None,
        expires_ts=_expiry_ms(fields, now_ms if due_ms is None else due_ms, zone),
    )


def _fields(text: str) -> _Fields:
    try:
        return _decode(text)
    except UnicodeError:
        raise ValueError(f"the text has invalid bytes; {ENCODING_ADVICE}") from None
    except (msgspec.MsgspecError, RecursionError) as error:
        problem = str(error)[:_MAX_ERROR_CHARS]
        if "unknown field" in problem:
            problem += f" ({FIELDS_ADVICE})"
        elif position := re.search(r"\(byte (\d+)\)$", problem):
            rest = text.encode()[int(position[1]) :]
            problem += f" at {quoted(rest.decode(errors='ignore'))}"
        raise ValueError(problem) from None


def _field(name: str, parse: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `parse(*args)`, and add the field's name to any error."""
    try:
        return parse(*args)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f'"{name}": {error}') from None


def _json_text(value: Raw) -> bytes | None:
    """Return a string's content, or any other value as compact JSON with its digits unchanged."""
    if value == _NULL:
        return None
    raw = bytes(value)
    if raw.startswith(b'"'):
        return _decode_string(raw).encode()
    return msgspec.json.format(raw, indent=-1)


def _meta(value: Raw) -> Meta:
    """Parse headers from a JSON object, or from a string that holds one, as a CSV cell does."""
    text = _json_text(value)
    if text is None:
        return {}
    if len(text) > _MAX_META_JSON_BYTES:
        raise ValueError(f"the headers exceed the limit of {MAX_META_BYTES} bytes")
    items = _decode_meta(text).items()
    meta = {name: item.b64 if isinstance(item, _Bytes) else item for name, item in items}
    encode_meta(meta)  # Check the limits now, before any event is published.
    return meta


def _message_id(fields: _Fields) -> str | None:
    # In an exported dead letter, "id" identifies the letter and not the event.
    given = fields.id if fields.failed_ts is None or fields.message_id is None else None
    names = {str(name) for name in (given, fields.message_id) if name is not None}
    if len(names) > 1:
        raise _both("id", "message_id")
    return names.pop() if names else None


def _due_ms(fields: _Fields, now_ms: int, zone: dt.tzinfo | None) -> int | None:
    if fields.after is not None:
        if fields.at is not None:
            raise _both("at", "after")
        return now_ms + _field("after", parse_delay_ms, str(fields.after))
    if fields.at is None:
        return _field("schedule_ts", _exported_ms, fields, fields.schedule_ts, zone)
    if is_now(fields.at):
        return None
    return _field("at", _time_ms, fields.at, zone)


def _expiry_ms(fields: _Fields, due_ms: int, zone: dt.tzinfo | None) -> int | None:
    if fields.expires_after is not None:
        if fields.expires_at is not None:
            raise _both("expires_at", "expires_after")
        return due_ms + _field("expires_after", parse_delay_ms, str(fields.expires_after))
    if fields.expires_at is None:
        return _field("expires_ts", _exported_ms, fields, fields.expires_ts, zone)
    return _field("expires_at", _time_ms, fields.expires_at, zone)


def _exported_ms(fields: _Fields, value: _Scalar, zone: dt.tzinfo | None) -> int | None:
    """Parse a timestamp field. A time that a node has stored is accepted even if it is in 1970."""
    if value is None or (isinstance(value, int) and fields.offset is not None):
        return value
    return _time_ms(value, zone)


def _time_ms(value: float | str, zone: dt.tzinfo | None) -> int:
    if isinstance(value, float):
        value = int(value) if value.is_integer() else str(value)
    try:
        return parse_time_ms(value, zone=zone)
    except MissingZone as error:
        raise MissingZone(f"{error}, or pass --tz with a zone such as Europe/Berlin") from None


def _either(name: str, text: bytes | None, binary: bytes | None) -> bytes | None:
    if text is not None and binary is not None:
        raise _both(name, f"{name}_b64")
    return binary if text is None else text


def _both(first: str, second: str) -> ValueError:
    return ValueError(f'the event has both "{first}" and "{second}"; keep one')
