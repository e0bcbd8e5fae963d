"""JSON payloads: the `json=` argument of publishing methods, `event.json()`, and results."""

import datetime as dt
import json as stdlib_json
from functools import partial
from typing import Any, Final

import msgspec

from chronosdb.common.values.pydantic_values import dump_pydantic, is_pydantic_type
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Data, check_payload
from chronosdb.wire.limits import MAX_PROGRESS_BYTES, MAX_RESULT_BYTES
from chronosdb.wire.text import quoted

#: The default of `json=`. None cannot be the default, because it is the JSON value null.
NO_JSON: Final[object] = msgspec.UNSET


def _dump_other(value: object) -> object:
    """Convert a value of a type that msgspec does not know, which includes subclasses of times."""
    if is_pydantic_type(type(value)):
        return dump_pydantic(value)
    if isinstance(value, dt.timedelta):
        return dt.timedelta(seconds=value.total_seconds())
    if isinstance(value, dt.date | dt.time):
        if value != value:  # noqa: PLR0124 - true of pandas.NaT
            raise ValueError(f"{value} is a missing value; use None")
        return value.isoformat().replace("+00:00", "Z")
    return dump_pydantic(value)


# msgspec's own encoder would silently turn NaN into null. Sets are sorted, so that another process
# that publishes the same value produces a duplicate and not a conflict.
_encode: Final = stdlib_json.JSONEncoder(
    ensure_ascii=False,
    allow_nan=False,
    separators=(",", ":"),
    default=partial(msgspec.to_builtins, order="deterministic", enc_hook=_dump_other),
).encode
_skip_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


def payload_of(payload: Data | None, json: object) -> bytes:
    """Return an event's body, given either as `payload` or as a value to encode as JSON.

    Raises:
        TypeError: both are given, or neither.
        InvalidArgument: the body is too large or cannot be encoded.
    """
    if (payload is None) == (json is NO_JSON):
        raise TypeError("give either a payload or json=")
    return check_payload(_json_text("json=", json) if payload is None else payload)


def result_json(value: object) -> str:
    """Encode a job's result; "" for None. Raise InvalidArgument if that fails, or is too large."""
    return "" if value is None else _bounded("the result", value, MAX_RESULT_BYTES)


def progress_json(value: object) -> str:
    """Encode a job's progress. Raise InvalidArgument if that fails, or is too large."""
    return _bounded("progress", value, MAX_PROGRESS_BYTES)


def _bounded(what: str, value: object, most_bytes: int) -> str:
    text = _json_text(what, value)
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


def _json_text(what: str, value: object) -> str:
    try:
        return _encode(value)
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"{what} cannot be encoded: a pydantic model has bytes that are not UTF-8 ({error});"
            " set ser_json_bytes and val_json_bytes to 'base64' in its config"
        ) from None
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"{what} cannot be encoded: {error}") from None


def decode_json(payload: bytes, message_id: str) -> Any:
    """Decode an event's payload as JSON, or raise a ValueError that names the event."""
    try:
        return stdlib_json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise ValueError(
            f"the payload of event {quoted(message_id)} is not JSON: {error}"
        ) from None
