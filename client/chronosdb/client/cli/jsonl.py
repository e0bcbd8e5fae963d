"""Splitting a byte stream into JSON lines and parsing them into events, without I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

import msgspec

from chronosdb.client.cli.values import parse_time_ms
from chronosdb.wire.event import Event, MetaValue, check_time
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from chronosdb.wire.units import parse_duration_ms

#: Fits the largest payload even if every byte is written as a six-character escape.
MAX_LINE_BYTES: Final = 8 * MAX_PAYLOAD_BYTES

NumberedLine = tuple[int, bytes]


class _Bytes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A binary event header value, written as base64 in a JSON input line."""

    b64: bytes


_Meta: TypeAlias = Mapping[str, str | int | float | bool | _Bytes | None]


class _Line(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An input line. `*_b64` fields are binary; times are ISO-8601 with a zone, or epoch ms."""

    payload: str | None = None
    payload_b64: bytes | None = None
    id: str | None = None
    key: str | None = None
    key_b64: bytes | None = None
    at: int | str | None = None
    after: str | None = None
    expires_at: int | str | None = None
    expires_after: str | None = None
    meta: _Meta | None = None


class _Stored(msgspec.Struct, frozen=True):
    """An input line in the format that commands such as `chronos replay --json` print.

    Fields that are not needed to publish the event again, such as its offset, are ignored.
    """

    message_id: str
    schedule_ts: int
    payload: str | None = None
    payload_b64: bytes | None = None
    key: str | None = None
    key_b64: bytes | None = None
    expires_ts: int | None = None
    meta: _Meta | None = None

    def line(self) -> _Line:
        """Convert this exported event to the input format of `chronos publish`, keeping its id."""
        return _Line(
            payload=self.payload,
            payload_b64=self.payload_b64,
            id=self.message_id,
            key=self.key,
            key_b64=self.key_b64,
            at=self.schedule_ts,
            expires_at=self.expires_ts,
            meta=self.meta,
        )


_decode: Final = msgspec.json.Decoder(_Line).decode
_decode_stored: Final = msgspec.json.Decoder(_Stored).decode


def parse_line(line: bytes, now_ms: Callable[[], int]) -> Event:
    """Parse one line of JSON into an event to publish. Lines printed by --json are accepted too.

    The "after" field is a delay from now. The "expires_after" field counts from the due time.

    Raises:
        ValueError: the JSON or its fields are invalid, or a value exceeds its limit.
    """
    try:
        fields = _fields(line)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    schedule_ts = _time(fields.at, fields.after, now_ms, "")
    start_ms = now_ms if schedule_ts is None else lambda: schedule_ts
    payload = _either(fields.payload, fields.payload_b64, "payload")
    if payload is None:
        raise ValueError('the JSON object needs "payload" (text) or "payload_b64" (base64)')
    return Event(
        payload=payload,
        schedule_ts=schedule_ts,
        message_id=fields.id,
        key=_either(fields.key, fields.key_b64, "key"),
        meta={name: _header(value) for name, value in (fields.meta or {}).items()},
        relative=fields.at is None,
        expires_ts=_time(fields.expires_at, fields.expires_after, start_ms, "expires_"),
    )


class LineSplitter:
    """A splitter that turns chunks into numbered lines and buffers the incomplete last line."""

    def __init__(self) -> None:
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._number = 0

    def feed(self, chunk: bytes) -> list[NumberedLine]:
        """Add a chunk of input bytes, and return the lines that are now complete.

        Raises:
            ValueError: a line exceeds `MAX_LINE_BYTES`.
        """
        *whole, rest = chunk.split(b"\n")
        if whole:
            whole[0] = b"".join((*self._held, whole[0]))
            self._held, self._held_bytes = [], 0
        self._held.append(rest)
        self._held_bytes += len(rest)
        if self._held_bytes > MAX_LINE_BYTES:
            raise ValueError(
                f"line {self._number + len(whole) + 1}: longer than {MAX_LINE_BYTES} bytes;"
                " the input must have one JSON object per line"
            )
        return [self._numbered(line) for line in whole]

    def rest(self) -> list[NumberedLine]:
        """Return the last line if the stream ended without a line break."""
        line = b"".join(self._held)
        return [self._numbered(line)] if line else []

    def _numbered(self, line: bytes) -> NumberedLine:
        self._number += 1
        return self._number, line


def _fields(line: bytes) -> _Line:
    try:
        return _decode(line)
    except msgspec.ValidationError:
        with suppress(msgspec.ValidationError):
            return _decode_stored(line).line()
        raise


def _header(value: MetaValue | _Bytes) -> MetaValue:
    return value.b64 if isinstance(value, _Bytes) else value


def _either(text: str | None, raw: bytes | None, name: str) -> bytes | None:
    if text is None or raw is None:
        return raw if text is None else text.encode()
    raise ValueError(f'the JSON object has both "{name}" and "{name}_b64"; keep one')


def _time(
    at: int | str | None, after: str | None, start_ms: Callable[[], int], prefix: str
) -> int | None:
    match at, after:
        case None, None:
            return None
        case None, str():
            return start_ms() + parse_duration_ms(after)
        case int(), None:
            return check_time(at)
        case str(), None:
            return parse_time_ms(at)
        case _:
            raise ValueError(f'the JSON object has both "{prefix}at" and "{prefix}after"; keep one')
