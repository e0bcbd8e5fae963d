"""Recognizes a task's *continuations*: its retry, replacement, next chain step and callbacks.

We compare each message's fields with the request that the worker is running. We do that in the
signal `before_task_publish`, because we need the answer while kombu connects, before it shows us
the message.

A retry or a replacement has the running task's id, or leads to a task that has it. A callback looks
like any task that the running one sends itself, so `name_continuations` gives it an id beforehand.
"""

import sys
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kombu.exceptions import EncodeError

from chronosdb.client import ChronosError
from chronosdb.contrib.celery.runtime import new_id

_CHORD_UNLOCK: Final = "celery.chord_unlock"
#: Celery's own tasks that do nothing but send the next ones.
_SENDERS: Final = frozenset({_CHORD_UNLOCK, "celery.chain", "celery.chord", "celery.group"})


class _Send(NamedTuple):
    """A task that is being sent."""

    #: The running request, if a worker's task is sending.
    request: Any = None
    is_continuation: bool = False
    #: Whether it is a continuation, or at least has the name of a callback that has no id.
    may_be_continuation: bool = False
    is_retry: bool = False


_current: Final[ContextVar[_Send | None]] = ContextVar("celery_send", default=None)
#: The next step of each running request's chain. Celery 5.5 removes it from there before it sends it.
_next_steps: Final[WeakKeyDictionary[Any, Any]] = WeakKeyDictionary()


def watch_sends() -> None:
    """Examine all tasks that this process sends from now on. Without Celery, there are none."""
    if "celery" in sys.modules:
        from celery import signals  # noqa: PLC0415 - kombu works without Celery

        signals.task_prerun.connect(_before_run, weak=False, dispatch_uid=__name__)
        signals.before_task_publish.connect(_before_send, weak=False, dispatch_uid=__name__)
        signals.after_task_publish.connect(_after_send, weak=False, dispatch_uid=__name__)


def is_sending_task() -> bool:
    """Tell whether this thread is sending a task, and not an event or a control message."""
    return _current.get() is not None


def is_continuation() -> bool:
    """Tell whether this thread is sending the continuation of the task that a worker runs in it."""
    return _send().is_continuation


def may_be_continuation() -> bool:
    """Like `is_continuation`, but also true in doubt, as without `name_continuations`."""
    return _send().may_be_continuation


def retried_request() -> Any:
    """Return the request of the running task if this thread is sending its retry, or else None."""
    send = _send()
    return send.request if send.is_retry else None


def for_errbacks(error: ChronosError) -> ChronosError:
    """Return the refusal of a continuation, such as a too large one, as Celery must see it.

    Only after an `EncodeError` does Celery fail the chain and call its errbacks. The result is one,
    and is otherwise the same error, also when a result back end stores it.
    """
    kind = type(error)
    members = {
        "__module__": kind.__module__,
        "__reduce__": lambda _: (kind, error.args, vars(error)),
    }
    both: ChronosError = type(kind.__name__, (kind, EncodeError), members)(error.message)
    vars(both).update(vars(error))
    return both


def name_continuations() -> None:
    """Give an id to each of the tasks that Celery will send when the running one has ended."""
    if (request := _running_request()) is not None:
        for task in _successors(request):
            options = task.setdefault("options", {})
            options["task_id"] = options.get("task_id") or new_id()


def _send() -> _Send:
    """Return the send that is in progress for the running task, or else an empty `_Send`."""
    send = _current.get()
    # A send that raised got no `after_task_publish`, so the stored one may be left from an earlier
    # task.
    is_current = send is not None and send.request and send.request is _running_request()
    return send if send is not None and is_current else _Send()


def _running_request() -> Any:
    """Return the request of the task that a worker is running here; None if eager or absent."""
    celery = sys.modules.get("celery")
    task = celery.current_app.current_worker_task if celery and celery.current_task else None
    return None if task is None or task.request.is_eager else task.request


def _before_run(task: Any, **_: object) -> None:
    if chain := task.request.chain:
        _next_steps[task.request] = chain[-1]


def _after_send(**_: object) -> None:
    _current.set(None)


def _before_send(sender: str, body: Any, headers: Mapping[str, Any], **_: object) -> None:
    """Decide whether the task about to be sent is a continuation, and store the answer."""
    if (request := _running_request()) is None:
        _current.set(_Send())
        return
    if isinstance(body, Mapping):  # Task protocol 1 has all fields in the body.
        fields = body
        arguments = body.get("args") or ()
        following = body
    else:
        fields = headers
        arguments = body[0]
        following = body[2]
    # This task waits for a chord's header, and then sends the body that it has as an argument.
    chord_body = _ids(arguments[1:2]) if sender == _CHORD_UNLOCK else set()
    successors = list(_successors(request))
    is_retry = _is_retry(request, sender, fields)
    is_certain = (
        request.get("task") in _SENDERS
        or is_retry
        or _is_replacement(request, fields)
        or request.id in chord_body | _ids(_links(following))
        or not _ids(successors).isdisjoint({fields.get("id"), *chord_body})
    )
    names = {task.get("task") for task in successors if not _ids(task)}
    is_possible = sender in names or (sender == _CHORD_UNLOCK and bool(names))
    _current.set(_Send(request, is_certain, is_certain or is_possible, is_retry))


def _is_retry(request: Any, name: str, fields: Mapping[str, Any]) -> bool:
    """Tell whether a message is the retry of a running task."""
    is_same_task: bool = fields.get("id") == request.id or name == request.get("task")
    return is_same_task and fields.get("retries") == request.retries + 1


def _is_replacement(request: Any, fields: Mapping[str, Any]) -> bool:
    """Tell whether a message is the replacement of a running task."""
    has_its_id: bool = fields.get("id") == request.id
    nesting = fields.get("replaced_task_nesting")
    return has_its_id if nesting is None else bool(nesting > (request.replaced_task_nesting or 0))


def _successors(request: Any) -> Iterator[Any]:
    """Yield the signatures of the tasks that may directly follow a running one."""
    next_step = [_next_steps.get(request), (request.chain or [])[-1:]]
    return _tasks([request.callbacks, request.errbacks, request.chord, next_step], linked=False)


def _links(fields: Mapping[str, Any] | None) -> list[Any]:
    """Return the signatures that follow a task, given its message's fields or its options."""
    return [(fields or {}).get(name) for name in ("chain", "chord", "callbacks", "link")]


def _ids(canvas: Any) -> set[str]:
    """Return the task ids in a canvas, including those of linked tasks."""
    found = (task.get("options", {}).get("task_id") for task in _tasks(canvas, linked=True))
    return set(filter(None, found))


def _tasks(canvas: Any, *, linked: bool) -> Iterator[Any]:
    """Yield the signatures of the single tasks in a canvas, with `linked` also their successors."""
    waiting = [canvas]
    while waiting:
        part = waiting.pop()
        if isinstance(part, list | tuple):
            waiting += part
        elif isinstance(part, Mapping):
            if part.get("subtask_type"):
                members = part.get("kwargs") or {}
                waiting += (members.get(name) for name in ("tasks", "header", "body"))
            if part.get("subtask_type") not in {"chain", "group", "chord"}:
                yield part
            if linked:
                waiting += _links(part.get("options"))
