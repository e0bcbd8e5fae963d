"""JSON payloads: the `json=` argument of publishing methods, `event.json()`, and results."""

import json as stdlib_json
from collections.abc import Callable
from dataclasses import dataclass
from types import GenericAlias
from typing import Any, Final

import msgspec

from chronosdb.common.values.codec import own_codec, with_remedy, write_value
from chronosdb.common.values.plain import write_data
from chronosdb.common.values.type_parts import is_model
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Data, check_payload
from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES
from chronosdb.wire.text import quoted

#: The default of `json=`. None cannot be the default, because it is the JSON value null.
NO_JSON: Final[object] = msgspec.UNSET
_skip_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


@dataclass(frozen=True, slots=True)
class Encoded:
    """A result that its task's codec has written already."""

    text: str


def payload_of(payload: Data | None, json: object) -> bytes:
    """Return an event's body, given either as `payload` or as a value to encode as JSON.

    Raises:
        TypeError: both are given, or neither.
        InvalidArgument: the body is too large or cannot be encoded.
    """
    if (payload is None) == (json is NO_JSON):
        raise TypeError("give either a payload or json=")
    return check_payload(_json_text("json=", json, _write_payload) if payload is None else payload)


def _write_payload(value: Any) -> str:
    if is_model(type(value)):
        return own_codec(type(value)).encode(value).decode()
    classes = set(map(type, value)) if type(value) is list else set()
    if len(classes) == 1 and is_model(cls := classes.pop()):  # One call of pydantic is faster.
        return own_codec(GenericAlias(list, cls)).encode(value).decode()
    return write_value(value)


def result_json(value: object) -> str:
    """Encode a job's result; "" for None. Raise InvalidArgument if that fails, or is too large."""
    return "" if value is None else _bounded("the result", value, MAX_RESULT_BYTES)


def progress_json(value: object) -> str:
    """Encode a job's progress. Raise InvalidArgument if that fails, or is too large."""
    return _bounded("progress", value, MAX_PROGRESS_BYTES)


def _bounded(what: str, value: object, most_bytes: int) -> str:
    text = value.text if type(value) is Encoded else _json_text(what, value, write_data)
    _check_size(what, text, most_bytes)
    return text


def check_json_text(what: str, text: str, most_bytes: int) -> None:
    """Raise InvalidArgument unless a text is empty, or JSON of at most `most_bytes`."""
    if text:
        _check_size(what, text, most_bytes)
        try:
            _skip_json(text)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidArgument(f"{what} must be JSON: {error}") from None


def _check_size(what: str, text: str, most_bytes: int) -> None:
    try:
        nbytes = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{what} cannot be encoded: {error}") from None
    if nbytes > most_bytes:
        raise InvalidArgument(
            f"{what} takes {nbytes} bytes as JSON, and the limit is {most_bytes}: store the data"
            " elsewhere, and pass a reference to it"
        )


def _json_text(what: str, value: object, write: Callable[[object], str]) -> str:
    try:
        return write(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"{what} cannot be encoded: {with_remedy(str(error))}") from None


def decode_json(payload: bytes, message_id: str) -> Any:
    """Decode an event's payload as JSON, or raise a ValueError that names the event."""
    try:
        return stdlib_json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise ValueError(
            f"the payload of event {quoted(message_id)} is not JSON: {error}"
        ) from None
