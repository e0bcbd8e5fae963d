"""Fuzz targets for payloads that another program wrote: typed JSON and Celery's messages."""

import datetime as dt
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec
import pydantic

from chronosdb.common.json_payload import payload_of
from chronosdb.common.values.decoding import decoder
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.task_identity import Identity, is_schedule, task_headers
from tests.fuzz.plain import mutate_json
from tests.fuzz.target import Feature, Target

_WORDS: Final = (b'{"x":', b"[" * 1200, b"=", b"-", b"_", b"null", b"\\ud800", "é".encode())


@dataclass
class _Upload:
    """A class that pydantic decodes, with bytes in each encoding."""

    name: Annotated[str, pydantic.Field(min_length=1, alias="fileName")]
    content: bytes
    digest: pydantic.Base64Bytes
    parts: list[bytes | int]


@dataclass
class _Order:
    """A class that msgspec decodes, with a constraint of pydantic's."""

    count: Annotated[int, msgspec.Meta(ge=1)]
    code: Annotated[str, pydantic.Field(max_length=8)]
    at: dt.datetime


_DECODERS: Final = [decoder(kind, "a handler") for kind in (_Upload, _Order)]
_VALUES: Final = (
    _Upload("a.txt", b"\xff\xfe", b"digest", [b"one", 2]),
    _Order(2, "x7", dt.datetime(2030, 1, 31, tzinfo=dt.UTC)),
)


def _typed(data: bytes) -> Feature:
    """Check that a payload raises an error that makes it a dead letter, or round-trips."""
    features = []
    for decode in _DECODERS:
        try:
            value = decode(data)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            features.append(type(error))
            continue
        assert decode(payload_of(None, value)) == value
        features.append(type(value))
    return tuple(features)


def _task(data: bytes) -> Feature:
    """Check that any payload is no task, or one whose ids, key and due time can be read."""
    if headers := task_headers(data):
        identity = Identity(headers["id"], str(headers["task"]))
        assert all(0 < len(one.encode()) <= 128 for one in (identity.first_id, identity.second_id))
    try:
        envelope = Envelope.decode(data)
    except ValueError:
        return "refused", is_schedule(headers)
    return envelope.due_ms is None, envelope.is_schedule, envelope.is_retry, envelope.is_old_task


def _task_seeds() -> list[bytes]:
    headers = {"task": "shop.remind", "id": "remind-7", "eta": "2030-01-31T08:00:00+02:00"}
    envelopes = (
        Envelope(b"[[7], {}, {}]", "application/json", "utf-8", headers, {"delivery_mode": 2}),
        Envelope(b"\x80\xff", "application/x-python-serialize", "binary", {}, {"reply_to": "q"}),
    )
    return [envelope.encode().encode() for envelope in envelopes]


TARGETS = (
    Target(
        "typed_payloads",
        _typed,
        lambda: [payload_of(None, value) for value in _VALUES],
        mutate_json,
        _WORDS,
        memory_factor=512,
    ),
    Target("celery_tasks", _task, _task_seeds, mutate_json, _WORDS, memory_factor=128),
)
