"""A kombu message as the payload of an event: JSON, so that the dashboard can show it."""

import base64
import datetime as dt
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, Self

import msgspec
from kombu.utils import json

from chronosdb.contrib.task_identity import is_schedule

_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MILLISECOND: Final = dt.timedelta(milliseconds=1)
#: A time in 2001. An earlier ETA is simply due now, and the client would mistake it for seconds.
_PLAUSIBLE_MS: Final = 10**12
_TRANSIENT: Final = 1
_KEY_HEADER: Final = "chronos_key"
_PLAIN_JSON: Final = msgspec.json.Decoder()


@dataclass(slots=True)
class Envelope:
    """A message with its route."""

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    exchange: str = ""
    routing_key: str = ""
    #: Whether the task was revoked while it waited. A worker then records it as revoked, and does
    #: not run it.
    revoked: bool = False

    def encode(self) -> str:
        """Return the payload."""
        fields = {name: getattr(self, name) for name in self.__slots__}
        try:
            fields["body"] = self.body.decode()
        except UnicodeDecodeError:
            fields["body_base64"] = base64.b64encode(fields.pop("body")).decode()
        return json.dumps(fields)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload, or raise ValueError if something else wrote it."""
        try:
            fields = _loads(payload)
            text = fields.get("body")
            return cls(
                base64.b64decode(fields["body_base64"]) if text is None else text.encode(),
                fields["content_type"],
                fields["content_encoding"],
                dict(fields["headers"]),
                dict(fields["properties"]),
                fields["exchange"],
                fields["routing_key"],
                fields["revoked"] is True,
            )
        except Exception as error:  # noqa: BLE001 - kombu's type hooks raise anything
            raise ValueError(f"the event is not a Celery message: {error!r:.200}") from None

    @property
    def task_id(self) -> Any:
        """The task's id, or None if the headers name no task."""
        return self.headers.get("id") if "task" in self.headers else None

    @property
    def key(self) -> bytes | None:
        """The key of the task's event, from the header that the application may set."""
        given = self.headers.get(_KEY_HEADER)
        if given is None:
            return None
        return (given if isinstance(given, bytes) else str(given).encode()) or None

    @property
    def headers_for_worker(self) -> dict[str, Any]:
        """The headers, with the key copied to where Celery finds it for a retry.

        Tracers nest their own headers under "headers". If that entry exists, Celery gives the task
        only the nested headers, so the key must be among them.
        """
        nested = self.headers.get("headers")
        if not isinstance(nested, dict) or _KEY_HEADER not in self.headers:
            return self.headers
        return self.headers | {"headers": nested | {_KEY_HEADER: self.headers[_KEY_HEADER]}}

    @property
    def is_old_task(self) -> bool:
        """Whether the message may be a task of protocol 1, which has no headers to say so."""
        return self.task_id is None and "reply_to" in self.properties

    @property
    def is_retry(self) -> bool:
        """Whether the message repeats a task that has run."""
        return bool(self.headers.get("retries"))

    @property
    def is_schedule(self) -> bool:
        """Whether the message plans a task's first run for some time."""
        return self.due_ms is not None and is_schedule(self.headers)

    @property
    def is_transient(self) -> bool:
        """Whether the sender does not ask for the message to be kept."""
        return self.properties.get("delivery_mode") == _TRANSIENT

    @property
    def due_ms(self) -> int | None:
        """The task's ETA in epoch ms, rounded up.

        None if it has no ETA, or an invalid or implausible one, which is left to the worker.
        """
        if self.task_id is None or not isinstance(text := self.headers.get("eta"), str):
            return None
        return _due_ms(text)

    def advance_to(self, due_ms: int) -> None:
        """Make the ETA no later than `due_ms`, because a worker holds a task until its ETA."""
        if (self.due_ms or 0) > due_ms:
            self.set_eta(due_ms)

    def set_eta(self, due_ms: int) -> None:
        """Make `due_ms` the task's ETA."""
        if self.due_ms != due_ms:
            self.headers["eta"] = (_EPOCH + max(0, due_ms) * _MILLISECOND).isoformat()


def _loads(payload: bytes) -> Any:
    """Decode as kombu does, and several times as fast unless the JSON needs its type hooks."""
    if b"__type__" not in payload:
        with suppress(msgspec.DecodeError):  # Unlike kombu, it refuses NaN and lone surrogates.
            return _PLAIN_JSON.decode(payload)
    return json.loads(payload)


@lru_cache(maxsize=16)  # One send asks several times.
def _due_ms(text: str) -> int | None:
    try:
        eta = dt.datetime.fromisoformat(text)
    except ValueError:
        return None
    # Celery's worker reads a naive ETA as UTC, whatever the application's time zone.
    due_ms = -((_EPOCH - eta.replace(tzinfo=eta.tzinfo or dt.UTC)) // _MILLISECOND)
    return due_ms if due_ms >= _PLAUSIBLE_MS else None
