"""A job's name, which is its event's header `task`, and its arguments as text."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_TASK_CHARS
from chronosdb.wire.text import quoted
from chronosdb.wire.unreadable import UNREADABLE

HEADER: Final = "task"
#: The group that runs the jobs of a typed task's topic, and its hook in the dead-letter topic.
JOB_GROUP: Final = "tasks"
_ARGUMENT_CHARS: Final = 500


class _Headers(msgspec.Struct):
    task: Any = None


class _CeleryHeaders(msgspec.Struct):
    """The arguments as their sender wrote them for logs, perhaps with secrets left out."""

    argsrepr: str
    kwargsrepr: str


class _CeleryMessage(msgspec.Struct):
    headers: _CeleryHeaders
    content_type: str | None


class _DjangoTask(msgspec.Struct):
    task: str
    queue_name: str
    args: msgspec.Raw
    kwargs: msgspec.Raw


_decode_headers: Final = msgspec.msgpack.Decoder(_Headers).decode
_decode_celery: Final = msgspec.json.Decoder(_CeleryMessage).decode
_decode_django: Final = msgspec.json.Decoder(_DjangoTask).decode


def check_task(task: object) -> str:
    """Return the name by which a caller selects jobs. Raises InvalidArgument."""
    if not isinstance(task, str) or _name(task.encode(errors="replace")) != task:
        raise InvalidArgument(
            f"task must be a job's name of 1 to {MAX_TASK_CHARS} characters, not {quoted(task)}"
        )
    return task


def task_in(meta: Mapping[str, object]) -> str | None:
    """Return the job's name in an event's headers, if there is one."""
    return _name(meta.get(HEADER))


def task_of(meta: bytes) -> str | None:
    """Do as `task_in` for encoded headers."""
    try:
        return _name(_decode_headers(meta).task) if meta else None
    except UNREADABLE:
        return None


def _name(value: object) -> str | None:
    if isinstance(value, bytes):  # As a Kafka producer sets it.
        value = value.decode(errors="replace")
    return value if isinstance(value, str) and 0 < len(value) <= MAX_TASK_CHARS else None


def arguments_of(payload: bytes) -> str | None:
    """Return the start of a Celery or Django task's arguments, or None for another payload.

    The body of a Celery message is not decoded, because it may be a pickle.
    """
    with suppress(*UNREADABLE):
        headers = _decode_celery(payload).headers
        return _joined(headers.argsrepr, headers.kwargsrepr)
    with suppress(*UNREADABLE):
        task = _decode_django(payload)
        return _joined(bytes(task.args).decode(), bytes(task.kwargs).decode())
    return None


def _joined(args: str, kwargs: str) -> str:
    if args[:1] + args[-1:] in {"()", "[]"}:
        args = args[1:-1].removesuffix(",")
    text = ", ".join(part for part in (args, kwargs) if part not in {"", "{}"})
    return text if len(text) <= _ARGUMENT_CHARS else text[:_ARGUMENT_CHARS] + "…"
