"""A `TaskResult` as JSON: the payload of a task's event, and of each later state of its result."""

import datetime as dt
import json
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from django.utils import timezone
from django.utils.module_loading import import_string

from chronosdb.contrib.django.frameworks import framework_of

#: This leaves room in a 4 MiB payload for a traceback and the ids of workers.
_VALUES_BYTES_MAX: Final = 7 * 512 * 1024
_TRACEBACK_CHARS_MAX: Final = 64 * 1024
_EARLIER_CHARS_MAX: Final = 1024
_TIMES: Final = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")


def ready(
    task: Any, result_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], backend: str
) -> Any:
    """Return a new result in the state READY, for a task that has not been enqueued yet."""
    base = framework_of(task).base
    return base.TaskResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus.READY,
        args=args,
        kwargs=kwargs,
        backend=backend,
        errors=[],
        worker_ids=[],
        **dict.fromkeys(_TIMES),
    )


def encode(
    result: Any, failed_ts: int | None = None, *, is_dead: bool = False, is_lean: bool = False
) -> bytes:
    """Encode a result. Raises ValueError if its arguments and return value are too large.

    `failed_ts` is the due time of the event that has failed the task, so a delivery that is due later
    runs it again. `is_dead` marks the result of a dead letter. A lean record leaves the arguments to
    the task's event.
    """
    task = result.task
    record = {
        "task": task.module_path,
        "args": result.args,
        "kwargs": result.kwargs,
        "queue_name": task.queue_name,
        "priority": int(task.priority),
        "run_after": task.run_after,
        "status": result.status,
        **{name: getattr(result, name) for name in _TIMES},
        "worker_ids": result.worker_ids,
        "errors": [[error.exception_class_path, error.traceback] for error in result.errors],
        "return_value": result.return_value if result.status == "SUCCESSFUL" else None,
    }
    if is_lean:
        del record["args"], record["kwargs"]
    if failed_ts is not None:
        record["dead_ts" if is_dead else "failed_ts"] = failed_ts
    text = json.dumps(record, ensure_ascii=False, default=dt.datetime.isoformat)
    payload = text.encode(errors="backslashreplace")  # JSON has the same escape for a surrogate.
    adds_values = result.status == "SUCCESSFUL" or not result.worker_ids
    if len(payload) > _VALUES_BYTES_MAX and adds_values and result.status != "FAILED":
        raise ValueError(
            f"the arguments and return value of {task.module_path} take {len(payload):,} bytes,"
            f" but at most {_VALUES_BYTES_MAX:,} are allowed: store the data, and pass its id"
        )
    return payload


def decode(payload: bytes, result_id: str, backend: str, event: bytes = b"") -> Any:
    """Decode a result, which imports its task. Raises whatever that import or a bad record does.

    A lean record needs the payload of the task's `event`, and gives None without that.
    """
    record = json.loads(payload)
    if "args" not in record:
        if not event:
            return None
        record = json.loads(event) | record
    task = import_string(record["task"])
    base = framework_of(task).base
    result = base.TaskResult(
        task=task.using(
            priority=record["priority"],
            queue_name=record["queue_name"],
            run_after=_time(record["run_after"]),
            backend=backend,
        ),
        id=result_id,
        status=base.TaskResultStatus(record["status"]),
        args=record["args"],
        kwargs=record["kwargs"],
        backend=backend,
        errors=[
            base.TaskError(exception_class_path=path, traceback=text)
            for path, text in record["errors"]
        ],
        worker_ids=record["worker_ids"],
        **{name: _time(record[name]) for name in _TIMES},
    )
    update(result, _return_value=record["return_value"])
    return result


def queue_of(payload: bytes) -> tuple[str, int]:
    """Return the queue and the priority of a result's task."""
    record = json.loads(payload)
    return record["queue_name"], record["priority"]


def dead_ts_of(payload: bytes) -> int | None:
    """Return the `failed_ts` of a dead letter's result."""
    dead_ts: int | None = json.loads(payload).get("dead_ts")
    return dead_ts


def is_run_again(payload: bytes, schedule_ts: int) -> bool:
    """Tell whether a result is of a failure, and an event became due after that."""
    record = json.loads(payload)
    failed_ts = record.get("dead_ts", record.get("failed_ts"))
    if failed_ts is None and record["status"] == "FAILED":  # It is from before 0.13.0.
        failed_ts = dt.datetime.fromisoformat(record["finished_at"]).timestamp() * 1000
    return failed_ts is not None and schedule_ts > failed_ts


def update(result: Any, **fields: object) -> None:
    """Change a frozen result, as Django's own back ends do."""
    for name, value in fields.items():
        if name == "status":
            value = type(result.status)(value)  # noqa: PLW2901 - the enum of the same framework
        object.__setattr__(result, name, value)


def fail(result: Any, error: BaseException) -> None:
    """Mark a result as failed, and add `error` to its errors.

    To bound the result's size, a long traceback loses its middle, and only the ends of earlier
    tracebacks are kept.
    """
    text = "".join(traceback.format_exception(error))
    half = _TRACEBACK_CHARS_MAX // 2
    if len(text) > _TRACEBACK_CHARS_MAX:
        text = f"{text[:half]}\n…\n{text[-half:]}"
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    task_error = framework_of(result.task).base.TaskError
    result.errors[:] = [
        replace(one, traceback=one.traceback[-_EARLIER_CHARS_MAX:]) for one in result.errors
    ]
    result.errors.append(task_error(exception_class_path=path, traceback=text))
    update(result, status="FAILED", finished_at=timezone.now(), _return_value=None)


def _time(text: str | None) -> dt.datetime | None:
    return None if text is None else dt.datetime.fromisoformat(text)
