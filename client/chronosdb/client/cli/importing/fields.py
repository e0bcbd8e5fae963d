"""Parsing of one JSON object of an event file into an event."""

import re
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec
from msgspec import UNSET, Raw, UnsetType

from chronosdb.client.cli.importing.options import DEFAULTS, META_PREFIX, ReadOptions
from chronosdb.client.cli.importing.text import ENCODING_ADVICE
from chronosdb.client.cli.time_options import LONG_AGO, LONG_AGO_WARNING
from chronosdb.common.arguments import span_ms
from chronosdb.wire.epoch import check_delay
from chronosdb.wire.event import Event, Meta
from chronosdb.wire.limits import MAX_META_BYTES, MAX_TIME_MS
from chronosdb.wire.meta import encode_meta
from chronosdb.wire.text import quoted
from chronosdb.wire.times import MissingZone, is_now, parse_delay_ms, parse_time_ms
from chronosdb.wire.unreadable import json_problem

_Scalar: TypeAlias = int | float | str | None

_NULL: Final = Raw(b"null")
#: Fits the largest headers even if every byte is written as an escape.
_MAX_META_JSON_BYTES: Final = 8 * MAX_META_BYTES
_MAX_ERROR_CHARS: Final = 200


class _Bytes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A binary header value, written as base64."""

    b64: bytes | None = None
    base64: bytes | None = None


class _Fields(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """An event as a user writes it, or as a command or the HTTP API prints it."""

    payload: Raw = _NULL
    json: Raw = Raw()
    payload_b64: bytes | None = None
    payload_base64: bytes | None = None
    payload_hex: str | None = None
    id: str | int | None = None
    message_id: str | int | None = None
    key: str | int | None = None
    key_b64: bytes | None = None
    key_base64: bytes | None = None
    at: _Scalar | UnsetType = UNSET
    after: _Scalar | UnsetType = UNSET
    schedule_ts: _Scalar | UnsetType = UNSET
    expires_at: _Scalar = None
    expires_after: _Scalar = None
    expires_ts: _Scalar = None
    meta: Raw = _NULL
    # The other fields describe an exported event's past, and are not published.
    state: _Scalar = None
    payload_bytes: _Scalar = None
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
    receipt: _Scalar = None
    lease_ms: _Scalar = None
    failure: object = None


class Page(msgspec.Struct, forbid_unknown_fields=True):
    """A batch or a listing of the HTTP API."""

    events: list[Raw] = []
    dead_letters: list[Raw] = []
    next: str | None = None


_NAMES: Final = _Fields.__struct_fields__
FIELDS: Final = frozenset(_NAMES)
PAYLOAD_FIELDS: Final = _NAMES[: _NAMES.index("id")]
DUE_FIELDS: Final[tuple[str, ...]] = ("at", "after", "schedule_ts")
#: The fields that keep their meaning when the others form the payload.
_ENVELOPE: Final = frozenset(_NAMES[_NAMES.index("id") : _NAMES.index("state")])
_HISTORY: Final = _NAMES[_NAMES.index("topic") :]
_history_of: Final = attrgetter(*_HISTORY)
_NO_HISTORY: Final = _history_of(_Fields())
_ABSENT: Final = (None, UNSET)

COLUMN_ADVICE: Final = (
    "map it with --column TITLE=FIELD, ignore it with --column TITLE=, or make it part of the"
    " payload with --rest-as-payload (the fields are payload, id, key, at, after, expires_at,"
    " expires_after, meta)"
)

_decode: Final = msgspec.json.Decoder(_Fields).decode
_decode_page: Final = msgspec.json.Decoder(Page).decode
_decode_object: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_string: Final = msgspec.json.Decoder(str).decode
_decode_meta: Final = msgspec.json.Decoder(
    dict[str, str | int | float | bool | _Bytes | None]
).decode


def parse_event(text: str, now_ms: int, options: ReadOptions = DEFAULTS) -> Event | None:
    """Parse a JSON object into an event; return None for the export of a cancelled event.

    "after" counts from `now_ms` and "expires_after" from the due time. Fields added to an exported
    event, such as "at", override the exported values.

    Raises:
        ValueError: the JSON or a field is invalid, or a value exceeds its limit.
    """
    fields = _decoded(_fields, text, options)
    if _history_of(fields) != _NO_HISTORY:
        _check_history(fields, options)
    if fields.state is not None and _is_cancelled(fields.state):
        return None
    payload = _payload(fields)
    due_ms = _due_ms(fields, now_ms, options)
    key = None if fields.key is None else str(fields.key).encode()
    if fields.key_b64 is not None or fields.key_base64 is not None:
        key = _one_of(("key", "key_b64", "key_base64"), (key, fields.key_b64, fields.key_base64))
    return Event(
        payload=payload,
        schedule_ts=due_ms,
        message_id=_message_id(fields),
        key=key,
        meta={} if fields.meta is _NULL else _field("meta", _meta, fields.meta),
        relative=due_ms is None or fields.after not in _ABSENT,
        expires_ts=_expiry_ms(fields, now_ms if due_ms is None else due_ms, options),
    )


def parse_page(text: str) -> Page | None:
    """Parse a JSON object as a page; return None if it is not a valid one."""
    try:
        return _decode_page(text)
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


def is_rest(name: str) -> bool:
    """Return whether --rest-as-payload puts a field into the payload."""
    return bool(name) and name not in _ENVELOPE and not name.startswith(META_PREFIX)


def reshaped(text: str, options: ReadOptions) -> str:
    """Apply --column and --rest-as-payload to a JSON object, or raise ValueError."""
    return _decoded(_reshaped, text, options)


def _reshaped(text: str, options: ReadOptions) -> str:
    values: dict[str, object] = {}
    rest = {}
    meta = {}
    for title, value in _decode_object(text).items():
        name = options.field_of(title)
        if options.rest_as_payload and is_rest(name):
            rest[title] = value
        elif name.startswith(META_PREFIX):
            meta[name.removeprefix(META_PREFIX)] = value
        elif name and values.setdefault(name, value) is not value:
            raise ValueError(f"two fields hold {quoted(name)}; keep one")
    if meta and values.setdefault("meta", meta) is not meta:
        raise _both("meta", "meta.NAME")
    return msgspec.json.encode(
        values | {"json": rest} if options.rest_as_payload else values
    ).decode()


def _decoded[T](decode: Callable[[str, ReadOptions], T], text: str, options: ReadOptions) -> T:
    """Call `decode`, and explain its errors."""
    try:
        return decode(text, options)
    except UnicodeError:
        raise ValueError(f"the text has invalid bytes; {ENCODING_ADVICE}") from None
    except (msgspec.MsgspecError, RecursionError) as error:
        problem = json_problem(error, text.encode(errors="replace"))[:_MAX_ERROR_CHARS]
        if "unknown field" in problem:
            problem += f"; {COLUMN_ADVICE}"
        elif position := re.search(r"\(byte (\d+)\)$", problem):
            rest = text.encode()[int(position[1]) :]
            problem += f" at {quoted(rest.decode(errors='ignore'))}"
        raise ValueError(problem) from None


def _fields(text: str, options: ReadOptions) -> _Fields:
    """Decode an object. An exported event has its due time, so an added field only warns."""
    try:
        return _decode(text)
    except msgspec.ValidationError:
        values = _decode_object(text)
        added = [name for name in values if name not in FIELDS]
        if not added or not {"message_id", "schedule_ts"} <= values.keys():
            raise
    _ignore(added, options)
    return _decode(msgspec.json.encode({name: values[name] for name in values.keys() & FIELDS}))


def _check_history(fields: _Fields, options: ReadOptions) -> None:
    """Refuse fields that only an export may have. Warn if the line is only partly an export."""
    is_named = fields.message_id is not None and fields.schedule_ts not in _ABSENT
    was_stored = None not in (fields.partition, fields.offset) or fields.published_ts is not None
    if is_named and (was_stored or fields.failed_ts is not None):
        return
    names = [name for name in _HISTORY if getattr(fields, name) is not None]
    if fields.topic == options.topic:
        names.remove("topic")
    if is_named or was_stored:
        _ignore(names, options)
    elif "topic" in names:
        raise ValueError(
            f'"topic" is {quoted(fields.topic)}, but all events go to the topic on the command line;'
            " split the input by topic, or ignore the field with --column topic="
        )
    elif names:
        raise ValueError(f'"{names[0]}" would be lost; {COLUMN_ADVICE}')


def _ignore(names: Iterable[str], options: ReadOptions) -> None:
    if listed := ", ".join(map(quoted, names))[:_MAX_ERROR_CHARS]:
        options.warn(f"not published: {listed}; --column TITLE= ignores a field without a warning")


def _is_cancelled(state: _Scalar) -> bool:
    if state == "unknown":
        raise ValueError(
            '"state" is unknown, so the event may have been cancelled; export again, or'
            ' with "chronos pending list --json"'
        )
    if state not in {"pending", "fired", "cancelled"}:
        raise ValueError(f'"state" is {quoted(state)}, which no export has; {COLUMN_ADVICE}')
    return state == "cancelled"


def _payload(fields: _Fields) -> bytes:
    digits = fields.payload_hex
    forms = (
        _field("payload", _json_text, fields.payload),
        _field("json", _compact, fields.json) if fields.json else None,
        fields.payload_b64,
        fields.payload_base64,
        None
        if digits is None
        else _field("payload_hex", bytes.fromhex, digits.removeprefix("\\x")),
    )
    if (payload := _one_of(PAYLOAD_FIELDS, forms)) is None:
        raise ValueError('the event needs "payload" (text or JSON) or "payload_b64" (base64)')
    if fields.payload_bytes is not None and str(fields.payload_bytes) != str(len(payload)):
        raise ValueError(
            f'"payload_bytes" is {quoted(fields.payload_bytes)}, but the payload has {len(payload)};'
            " list the events without max_payload, or after an edit pass --column payload_bytes="
        )
    return payload


def compact_json(text: str) -> str:
    """Return the text of a "json" cell as compact JSON, or raise ValueError."""
    return _field("json", _compact, Raw(text.encode(errors="surrogateescape"))).decode()


def _compact(value: Raw) -> bytes:
    return msgspec.json.format(bytes(value), indent=-1)


def _field[*Ts, T](name: str, parse: Callable[[*Ts], T], *args: *Ts) -> T:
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
    return _decode_string(raw).encode() if raw.startswith(b'"') else _compact(value)


def _meta(value: Raw) -> Meta:
    """Parse headers from a JSON object, or from a string that holds one, as a CSV cell does."""
    text = _json_text(value)
    if text is None:
        return {}
    if len(text) > _MAX_META_JSON_BYTES:
        raise ValueError(f"the headers exceed the limit of {MAX_META_BYTES} bytes")
    items = _decode_meta(text).items()
    meta = {name: _binary(item) if isinstance(item, _Bytes) else item for name, item in items}
    encode_meta(meta)  # Check the limits now, before any event is published.
    return meta


def _binary(item: _Bytes) -> bytes:
    if (value := _one_of(("b64", "base64"), (item.b64, item.base64))) is None:
        raise ValueError('a binary header needs "b64" or "base64"')
    return value


def _message_id(fields: _Fields) -> str | None:
    if isinstance(fields.failure, dict) and (original := fields.failure.get("message_id")):
        return str(original)  # The HTTP API lists a dead letter under the letter's id.
    # In an exported dead letter, "id" identifies the letter and not the event.
    given = fields.id if fields.failed_ts is None or fields.message_id is None else None
    names = {str(name) for name in (given, fields.message_id) if name is not None}
    if len(names) > 1:
        raise _both("id", "message_id")
    return names.pop() if names else None


def _due_ms(fields: _Fields, now_ms: int, options: ReadOptions) -> int | None:
    at = fields.at
    after = fields.after
    stored = fields.schedule_ts
    if after is not UNSET and after is not None:
        if at not in _ABSENT:
            raise _both("at", "after")
        return now_ms + _field("after", _delay_ms, after)
    if isinstance(at, int) and at in LONG_AGO:
        options.warn(f'"at": {LONG_AGO_WARNING}')
        return at
    if at is not UNSET and at is not None:
        return None if is_now(at) else _field("at", _time_ms, at, options)
    if stored is not UNSET and stored is not None:
        return _field("schedule_ts", _exported_ms, fields, stored, options)
    empty = [name for name in DUE_FIELDS if getattr(fields, name) is None]
    if options.empty_is_now or not (empty or options.rest_as_payload):
        return None
    raise ValueError(
        (f'"{empty[0]}" is empty' if empty else "no column is mapped to the due time (TITLE=at)")
        + '; for an event that is due at once, write now under "at" or pass --empty-due now'
    )


def _expiry_ms(fields: _Fields, due_ms: int, options: ReadOptions) -> int | None:
    if fields.expires_after is not None:
        if fields.expires_at is not None:
            raise _both("expires_at", "expires_after")
        return due_ms + _field("expires_after", _delay_ms, fields.expires_after)
    if fields.expires_at is None:
        return _field("expires_ts", _exported_ms, fields, fields.expires_ts, options)
    return _field("expires_at", _time_ms, fields.expires_at, options)


def _delay_ms(value: float | str) -> int:
    """Parse a duration. A JSON number is seconds, as in the HTTP API; text needs a unit."""
    if isinstance(value, str):
        return parse_delay_ms(value)
    return check_delay(span_ms("it", value, MAX_TIME_MS), "it", "give it as a time instead")


def _exported_ms(fields: _Fields, value: _Scalar, options: ReadOptions) -> int | None:
    """Parse a timestamp field. A time that a node has stored is accepted even if it is in 1970."""
    if value is None or (isinstance(value, int) and fields.offset is not None):
        return value
    return _time_ms(value, options)


def _time_ms(value: float | str, options: ReadOptions) -> int:
    if isinstance(value, float):
        value = int(value) if value.is_integer() else str(value)
    try:
        return parse_time_ms(value, zone=options.zone)
    except MissingZone as error:
        raise MissingZone(f"{error}, or pass --tz with a zone such as Europe/Berlin") from None


def _one_of(names: tuple[str, ...], values: tuple[bytes | None, ...]) -> bytes | None:
    """Return the value of the one field that has any."""
    if values.count(None) < len(values) - 1:
        given = [name for name, value in zip(names, values, strict=True) if value is not None]
        raise _both(*given[:2])
    for value in values:
        if value is not None:
            return value
    return None


def _both(first: str, second: str) -> ValueError:
    return ValueError(f'the event has both "{first}" and "{second}"; keep one')
