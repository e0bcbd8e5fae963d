"""Every use of a name that Celery, kombu or billiard does not document as its interface.

Any release may change these, so a worker checks them when it starts. This module imports Celery only
inside its functions, because kombu works without it and producers do not load the worker.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from itertools import chain, islice
from pkgutil import resolve_name
from types import FunctionType
from typing import Any, Final, cast
from weakref import WeakSet

from chronosdb.contrib.celery.runtime import thread_id

_CONSUMER: Final = "celery.worker.consumer.consumer"
_STRATEGY: Final = "celery.worker.strategy"
_MIGRATE: Final = "celery.contrib.migrate"
_MIGRATE_COMMAND: Final = "celery.bin.migrate"
#: How many wrappers may enclose the message handler of Celery's strategy.
_WRAPPERS: Final = 3

#: Each name, as "module:attribute", with the reason for which we use it.
NAMES: Final = {
    f"{_CONSUMER}:Consumer.create_task_handler": "tells a worker's consumer of tasks from others",
    f"{_CONSUMER}:Consumer._limit_move_to_pool": "passes on a task that has its token",
    "celery.concurrency.base:BasePool.on_apply": "tells Celery's own pools from others",
    f"{_STRATEGY}:default": "is the only strategy whose tasks are certain to be checked",
    "celery.worker.worker:WorkController._process_task_sem": "tells that tasks wait for a slot",
    "celery.worker.worker:WorkController.semaphore": "frees the slot of a task that may not start",
    "celery.worker.request:Request.on_accepted": "is a thread's last step before a task",
    "celery.worker.request:Request.execute_using_pool": "is the last step before a child process",
    "celery.worker.request:Request.on_success": "learns that a task has ended",
    "celery.worker.request:Request.on_failure": "learns of a task's exception",
    "celery.worker.request:Request.on_timeout": "learns that a task has reached its time limit",
    "celery.worker.request:Request.send_event": "tells of a revocation, and of a retry after a crash",
    "celery.worker.request:Request.time_start": "tells that the worker knows of a task's start",
    "celery.worker.state:maybe_shutdown": "must wait for the start of the tasks that are acked",
    "celery.worker.state:should_stop": "tells a shutdown from the loss of a process",
    "celery.worker.state:should_terminate": "tells that too",
    "celery.worker.request:Request.acknowledged": "tells that a child process has begun a task",
    "billiard.einfo:ExceptionInfo": "describes an exception that has escaped from a task",
    "billiard.einfo:ExceptionWithTraceback": "wraps the exception of a failed task",
    "billiard.pool:ApplyResult._write_to": "tells that a task was written to a child process",
    "billiard.pool:ApplyResult.worker_pids": "tells which child process is busy",
    "celery.concurrency.asynpool:AsynPool.on_process_alive": "lists the children that have started",
    "celery.worker.state:requests": "must forget a prefetched task whose lease has ended",
    "celery.worker.state:reserved_requests": "must forget that task too",
    "celery.worker.state:revoked": "learns of the revocations that the worker has missed",
    "celery.worker.state:REVOKE_EXPIRES": "says how long a revocation lasts",
    "celery.app.task:Context.replaced_task_nesting": "tells a task's replacement from other tasks",
}


#: The workers of this process.
_workers: Final[WeakSet[Any]] = WeakSet()


def missing_names() -> list[str]:
    """Return those of `NAMES` that the installed libraries lack."""
    missing = []
    for name in NAMES:
        try:
            resolve_name(name)
        except ImportError, AttributeError:
            missing.append(name)
    return missing


def check_workers() -> None:
    """Have each worker of this broker check `NAMES` when it starts."""
    if "celery" in sys.modules:
        signals = import_module("celery.signals")
        signals.worker_init.connect(_on_worker_init, weak=False, dispatch_uid=__name__)


def _on_worker_init(sender: Any, **_: object) -> None:
    _workers.add(sender)
    if str(sender.app.conf.broker_read_url).lstrip("['(").startswith("chronos://"):
        sender.app.steps["worker"].add(_checking_step())


@cache
def _checking_step() -> type:
    """Return a worker's step that checks `NAMES` once the pool exists.

    The check imports Celery's consumer, which then keeps the tracer that it finds. An asyncio pool
    must have replaced that first, or its tasks would succeed without running.
    """
    members = {"requires": ("celery.worker.components:Pool",), "create": _require_names}
    base = import_module("celery.bootsteps").Step
    return type("ChronosDBNames", (base,), {"__module__": __name__, **members})


def _require_names(*_: object) -> None:
    if missing := missing_names():
        reasons = "".join(f"\n  {name}, which {NAMES[name]}" for name in missing)
        raise SystemExit(
            f"The ChronosDB broker cannot run on Celery {import_module('celery').__version__},"
            f" which lacks:{reasons}\nUpgrade ChronosDB's client, or install an earlier Celery."
        )


def wake_for_threads(loop: Any, wake: Callable[[], None]) -> None:
    """Have a worker's event loop wake up when another thread gives it a callback, as for an ack.

    kombu does that by itself from 5.7. Before, each late ack of a thread waits for up to 2 s.
    """
    own = thread_id()

    def call_soon(*arguments: Any) -> Any:
        promise = type(loop).call_soon(loop, *arguments)
        if thread_id() != own:
            wake()
        return promise

    if import_module("kombu").VERSION < (5, 7):
        loop.call_soon = call_soon


def worker_of(callback: object) -> Any:
    """Return the worker that gets its tasks through a callback, or None if that is not known."""
    owner = getattr(callback, "__self__", None)
    for worker in _workers:
        if (consumer := getattr(worker, "consumer", None)) and consumer.task_consumer is owner:
            return worker
    return None


def pool_size(worker: Any) -> int:
    """Return how many tasks a worker can run at once."""
    return int(getattr(worker, "max_concurrency", None) or worker.concurrency)


def runs_as_usual(consumer: Any, name: str) -> bool:
    """Tell whether Celery's own strategy and pool methods take a task to its start.

    The task's request class makes no difference, because that strategy overrides how it executes.
    """
    handler = consumer.strategies.get(name)
    return is_usual_pool(consumer.pool) and _is_default_handler(handler, _WRAPPERS)


def is_usual_pool(pool: Any) -> bool:
    """Tell whether a pool takes its work through Celery's own methods."""
    modules = type(pool).apply_async.__module__, type(pool).on_apply.__module__
    return all(module.startswith("celery.concurrency.") for module in modules)


def _is_default_handler(handler: Any, wrappers: int) -> bool:
    """Tell whether a function is the message handler of Celery's strategy, or wraps that."""
    if getattr(handler, "__module__", None) == _STRATEGY:
        return str(getattr(handler, "__qualname__", "")).startswith("default.")
    parts = filter(callable, _parts_of(handler)) if wrappers else ()
    return any(_is_default_handler(part, wrappers - 1) for part in parts)


def _parts_of(handler: Any) -> Iterator[object]:
    """Yield the objects that a closure, a partial, a method or a callable object has kept."""
    if isinstance(handler, partial):
        yield from (handler.func, *handler.args, *handler.keywords.values())
    elif isinstance(handler, FunctionType):
        for cell in handler.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
    else:
        yield from getattr(getattr(handler, "__self__", handler), "__dict__", {}).values()


def is_task_consumer(callback: object) -> bool:
    """Tell whether a callback is that of the kombu consumer through which a worker gets its tasks."""
    handler = getattr(getattr(callback, "__self__", None), "on_message", None)
    return getattr(handler, "__module__", None) == _CONSUMER


def is_migration(callback: object) -> bool:
    """Tell whether a callback is that of the kombu consumer through which `celery migrate` reads.

    Of the module's tools, only that command declares the queues on another broker.

    Raises:
        RuntimeError: Celery has changed, so that a migration would leave the delayed tasks behind.
    """
    callbacks = getattr(getattr(callback, "__self__", None), "callbacks", None) or ()
    owners: list[Any] = [getattr(one, "__self__", None) for one in callbacks]
    if readers := [one for one in owners if type(one).__module__ == _MIGRATE]:
        if all(hasattr(one, "on_declare_queue") for one in readers):
            return any(one.on_declare_queue for one in readers)
    elif not _may_be_migration(callbacks):
        return False
    raise RuntimeError(
        f"ChronosDB does not recognize this migration of Celery {import_module('celery').__version__},"
        " which would leave the delayed tasks behind. Nothing was moved."
        " Upgrade ChronosDB's client, or install an earlier Celery."
    )


def _may_be_migration(callbacks: Sequence[object]) -> bool:
    """Tell whether this is the command `celery migrate`, or any callback is from its module."""
    # Celery can filter by name only with task protocol 1, whose delayed tasks are due at once here.
    is_filtered = any(getattr(one, "__name__", "") == "filtered" for one in callbacks)
    if is_filtered or _MIGRATE not in sys.modules:
        return False
    context = import_module("click").get_current_context(silent=True)
    command = None if context is None else context.command.callback
    functions = [command, *(getattr(one, "func", one) for one in callbacks)]
    return any(getattr(one, "__module__", "") in {_MIGRATE, _MIGRATE_COMMAND} for one in functions)


def slot_releaser(worker: Any) -> Callable[[], None] | None:
    """Return the function that frees a slot, if the worker's tasks wait for one before the pool."""
    has_slots = worker.process_task == worker._process_task_sem  # noqa: SLF001 - see NAMES
    return worker.semaphore.release if has_slots else None


def has_idle_processes(pool: Any, count: int) -> bool:
    """Tell whether some processes of a prefork pool have started, and have no job in sight."""
    inner = getattr(pool, "_pool", None)
    if (started := getattr(inner, "_fileno_to_inq", None)) is None:
        return True  # Only its semaphore tells anything of an application's own pool.
    state = vars(inner)
    jobs = [job.worker_pids() for job in list(state["_cache"].values()) if not job.ready()]
    busy = set(chain(*jobs))
    needed = count + jobs.count([])
    idle = (one for one in started.values() if one.pid not in busy and _will_go_on(one, state))
    return len(list(islice(idle, needed))) == needed


def _will_go_on(process: Any, pool_state: dict[str, Any]) -> bool:
    """Tell whether a child is alive, was not told to end, and has not run its last task."""
    most = pool_state["_maxtasksperchild"]
    finished = pool_state["_on_ready_counters"].get(process.pid)
    if finished is None or (most and finished.get_obj().value >= most):
        return False
    return not getattr(process, "_controlled_termination", False) and process.exitcode is None


def write_queued_jobs(pool: Any) -> None:
    """Have a prefork pool write its new jobs in this turn of the loop. It may have looked already."""
    if (look := getattr(getattr(pool, "_pool", None), "on_poll_start", None)) is not None:
        look()


def intercept(request: Any, method: str, replacement: Callable[..., None]) -> None:
    """Have the next call of one of a request's methods go elsewhere."""

    def once(*arguments: Any) -> None:
        del vars(request)[method]
        replacement(*arguments)

    vars(request)[method] = once


def intercept_waiting(consumer: Any, replacement: Callable[..., None]) -> None:
    """Have a worker call `replacement` for a task that has waited for its time or its token.

    The arguments are the consumer, the function that passes a request on to the pool, and the request.
    """
    if getattr(consumer.on_task_request, "func", None) is not replacement:
        consumer.on_task_request = partial(replacement, consumer, consumer.on_task_request)


def return_token(consumer: Any, name: str) -> None:
    """Give back the token that a task has just taken from its rate limit, if it has one."""
    bucket = consumer.task_buckets.get(name)
    if bucket is not None and bucket.expected_time(1):
        bucket.can_consume(-1)


def has_reached_child(request: Any, job: Any) -> bool:
    """Tell whether a child process has a task. At a shutdown, the worker can miss its report."""
    return bool(request.acknowledged or getattr(job, "_write_to", None))


def forget_request(request: Any) -> None:
    """Remove a task that will not start from the worker's lists."""
    state = import_module("celery.worker.state")
    state.reserved_requests.discard(request)
    if state.requests.get(request.id) is request:  # It may have been delivered again.
        del state.requests[request.id]


def exception_info_class() -> Any:
    """Return billiard's `ExceptionInfo`, whose instances describe the exception being handled."""
    return resolve_name("billiard.einfo:ExceptionInfo")


def exception_of(info: Any) -> BaseException:
    """Return the exception in billiard's `ExceptionInfo`, which may have wrapped it."""
    error = info.exception
    is_wrapped = isinstance(error, resolve_name("billiard.einfo:ExceptionWithTraceback"))
    return cast("BaseException", error.exc if is_wrapped else error)


def is_killed_greenlet(result: Sequence[object]) -> bool:
    """Tell whether a pool's result is that of a killed greenlet. The tracer's has 0 for False."""
    return result[0] is False and result[2] is None


def put_off_warm_shutdown(must_wait: Callable[[], bool]) -> None:
    """Keep the event loop of a worker that is told to stop running while `must_wait` is true."""
    state: Any = import_module("celery.worker.state")
    if getattr(state.maybe_shutdown, "func", None) is not _maybe_shutdown:
        state.maybe_shutdown = partial(_maybe_shutdown, state, state.maybe_shutdown, must_wait)


def _maybe_shutdown(
    state: Any, shut_down: Callable[[], None], must_wait: Callable[[], bool]
) -> None:
    if _is_set(state.should_terminate) or not (_is_set(state.should_stop) and must_wait()):
        shut_down()


def _is_set(exit_code: object) -> bool:
    return exit_code is not None and exit_code is not False


def is_worker_stopping() -> bool:
    """Tell whether this process's worker has been told to shut down."""
    state = import_module("celery.worker.state")
    return _is_set(state.should_stop) or _is_set(state.should_terminate)


def mark_revoked(task_id: object) -> None:
    """Have this worker discard a task, and record it as revoked."""
    import_module("celery.worker.state").revoked.add(task_id)


def revocation_lasts_ms() -> float:
    """Return for how long a worker remembers a revocation."""
    seconds: float = import_module("celery.worker.state").REVOKE_EXPIRES
    return seconds * 1000
