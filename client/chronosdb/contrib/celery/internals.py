"""Every use of a name that Celery, kombu or billiard does not document as its interface.

Any release may change these, so a worker checks them when it starts. This module imports Celery only
inside its functions, because kombu works without it and producers do not load the worker.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, Final

_CONSUMER: Final = "celery.worker.consumer.consumer"
_MIGRATE: Final = "celery.contrib.migrate"

#: Each name, as "module:attribute", with the reason for which we use it.
NAMES: Final = {
    f"{_CONSUMER}:Consumer.create_task_handler": "tells a worker's consumer of tasks from others",
    "celery.worker.worker:WorkController._process_task_sem": "tells that tasks wait for a slot",
    "celery.worker.worker:WorkController.semaphore": "frees the slot of a task that may not start",
    "celery.worker.request:Request.on_accepted": "is a thread's last step before a task",
    "celery.worker.request:Request.execute_using_pool": "is the last step before a child process",
    "celery.worker.request:Request.acknowledged": "tells that a child process has begun a task",
    "billiard.pool:ApplyResult._write_to": "tells that a task was written to a child process",
    "celery.worker.state:requests": "must forget a prefetched task whose lease has ended",
    "celery.worker.state:reserved_requests": "must forget that task too",
    "celery.worker.state:revoked": "learns of the revocations that the worker has missed",
    "celery.worker.state:REVOKE_EXPIRES": "says how long a revocation lasts",
    "celery.app.task:Context.replaced_task_nesting": "tells a task's replacement from other tasks",
}


#: The worker that this process has started last.
_workers: Final[list[Any]] = []


def missing_names() -> list[str]:
    """Return those of `NAMES` that the installed libraries lack."""
    missing = []
    for name in NAMES:
        try:
            resolve_name(name)
        except (ImportError, AttributeError):
            missing.append(name)
    return missing


def check_workers() -> None:
    """Have each worker of this broker check `NAMES` when it starts."""
    if "celery" in sys.modules:
        signals = import_module("celery.signals")
        signals.worker_init.connect(_on_worker_init, weak=False, dispatch_uid=__name__)


def _on_worker_init(sender: Any, **_: object) -> None:
    _workers[:] = [sender]
    if str(sender.app.conf.broker_read_url).lstrip("['(").startswith("chronos://") and (
        missing := missing_names()
    ):
        reasons = "".join(f"\n  {name}, which {NAMES[name]}" for name in missing)
        # Celery would only log any other exception, and go on.
        raise SystemExit(
            f"The ChronosDB broker cannot run on Celery {import_module('celery').__version__},"
            f" which lacks:{reasons}\nUpgrade ChronosDB's client, or install an earlier Celery."
        )


def pool_size() -> int | None:
    """Return how many tasks this process's worker can run at once, if that is known."""
    sizes = (
        getattr(one, name, None) for one in _workers for name in ("max_concurrency", "concurrency")
    )
    return next((size for size in sizes if isinstance(size, int) and size > 0), None)


def is_task_consumer(callback: object) -> bool:
    """Tell whether a callback is that of the kombu consumer through which a worker gets its tasks."""
    handler = getattr(getattr(callback, "__self__", None), "on_message", None)
    return getattr(handler, "__module__", None) == _CONSUMER


def is_migration(callback: object) -> bool:
    """Tell whether a callback is that of the kombu consumer through which `celery migrate` reads.

    Of the module's tools, only that command declares the queues on another broker.
    """
    callbacks = getattr(getattr(callback, "__self__", None), "callbacks", None) or ()
    inner = [cell.cell_contents for one in callbacks for cell in _closure(one)]
    owners = (getattr(one, "__self__", None) for one in (*callbacks, *inner))
    return any(type(one).__module__ == _MIGRATE and one.on_declare_queue for one in owners if one)


def _closure(callback: object) -> tuple[Any, ...]:
    """Return the cells of the wrapper with which `celery migrate --tasks` filters a callback."""
    is_wrapper = getattr(callback, "__module__", None) == _MIGRATE
    return (is_wrapper and getattr(callback, "__closure__", None)) or ()


def slot_releaser(worker: Any) -> Callable[[], None] | None:
    """Return the function that frees a slot, if the worker's tasks wait for one before the pool."""
    has_slots = worker.process_task == worker._process_task_sem  # noqa: SLF001 - see NAMES
    return worker.semaphore.release if has_slots else None


def intercept(request: Any, method: str, replacement: Callable[..., None]) -> None:
    """Have the next call of a request's `on_accepted` or `execute_using_pool` go elsewhere."""

    def once(*arguments: Any) -> None:
        delattr(request, method)
        replacement(*arguments)

    setattr(request, method, once)


def has_reached_child(request: Any, job: Any) -> bool:
    """Tell whether a child process has a task. At a shutdown, the worker can miss its report."""
    return bool(request.acknowledged or getattr(job, "_write_to", None))


def forget_request(request: Any) -> None:
    """Remove a task that will not start from the worker's lists."""
    state = import_module("celery.worker.state")
    state.reserved_requests.discard(request)
    if state.requests.get(request.id) is request:  # It may have been delivered again.
        del state.requests[request.id]


def mark_revoked(task_id: object) -> None:
    """Have this worker discard a task, and record it as revoked."""
    import_module("celery.worker.state").revoked.add(task_id)


def revocation_lasts_ms() -> float:
    """Return for how long a worker remembers a revocation."""
    seconds: float = import_module("celery.worker.state").REVOKE_EXPIRES
    return seconds * 1000
