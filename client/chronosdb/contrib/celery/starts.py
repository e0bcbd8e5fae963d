"""The check before a Celery worker starts a task that it has prefetched.

A pause, a lost connection or a free worker elsewhere returns the worker's prefetched tasks to their
queue, but Celery still has them. So each task must pass a check when the pool has room for it. A task
without `acks_late` is also acked at that point, on condition that its lease still holds, so that it
never starts twice.

Celery has no hook for that moment. So we wrap one method of each `Request`, until its first call.
A strategy or a pool of the application's own may never call that method. So nothing takes
such a task back after its receipt. For the count of crashes (I19), it starts at that method, or when
its strategy gives work to the pool.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import Task, signals
from celery.concurrency import solo, thread
from celery.exceptions import TaskRevokedError

from chronosdb.contrib.celery.internals import (
    forget_request,
    has_reached_child,
    intercept,
    intercept_waiting,
    is_usual_pool,
    is_worker_stopping,
    pool_size,
    put_off_warm_shutdown,
    return_token,
    runs_as_usual,
    slot_releaser,
    worker_of,
)
from chronosdb.contrib.celery.leases import Lease, StartControl
from chronosdb.contrib.celery.outcomes import on_revoked, watch, watch_pool
from chronosdb.contrib.celery.processes import Line
from chronosdb.contrib.celery.runtime import now_s
from chronosdb.contrib.celery.stops import note_origin

#: How long after a task's early ack was sent a warm shutdown still waits for its start.
_START_S: Final = 5.0
#: The requests that are being acked for a free process of the prefork pool, and since when.
_starting: Final[WeakKeyDictionary[Any, float]] = WeakKeyDictionary()
_line: Final = Line()


def check_starts(callback: object) -> StartControl:
    """Check the tasks of the worker that has this callback, and return for which that is certain."""
    signals.task_received.connect(_on_received, weak=False, dispatch_uid=__name__)
    signals.task_revoked.connect(on_revoked, weak=False, dispatch_uid=__name__)
    if (worker := worker_of(callback)) is None:
        return StartControl(frozenset())
    consumer = worker.consumer
    intercept_waiting(consumer, _after_waiting)
    blocks = isinstance(consumer.pool, solo.TaskPool)
    if not _runs_in_worker(consumer.pool):
        put_off_warm_shutdown(_is_starting)
        if slot_releaser(worker) is not None:
            worker.hub.on_tick.add(_line.move)
    elif is_usual_pool(consumer.pool):
        watch_pool(consumer.pool, blocks=blocks)
    checked = frozenset(name for name in consumer.app.tasks if runs_as_usual(consumer, name))
    if len(checked) < len(consumer.app.tasks):
        pool = consumer.pool
        if getattr(pool.apply_async, "func", None) is not _apply:
            pool.apply_async = partial(_apply, consumer, pool.apply_async)
        # The pool's size says nothing of how many tasks a strategy wants, as for a batch.
        return StartControl(checked, blocks=blocks)
    return StartControl(checked | {None}, 2 * pool_size(worker), blocks)


def _runs_in_worker(pool: Any) -> bool:
    return pool.is_green or isinstance(pool, thread.TaskPool | solo.TaskPool)


def _is_starting() -> bool:
    """Tell whether a task is between its early ack and the report of its start.

    A shutdown at that point would have to send the task again, or would miss its end.
    """
    since_s = now_s() - _START_S
    return any(at_s > since_s and not one.time_start for one, at_s in list(_starting.items()))


def _apply(
    consumer: Any, apply: Callable[..., Any], target: Any, args: Any = None, *more: Any, **rest: Any
) -> Any:
    """Give work to the pool. If it comes from a strategy, start the tasks that it may be for."""
    first = next(iter(args or ()), None)
    is_request = isinstance(first, str) and first in consumer.app.tasks
    channel: Any = getattr(consumer.task_consumer, "channel", None)
    if not is_request and hasattr(channel, "start_pinned"):
        channel.start_pinned(first.name if isinstance(first, Task) else None)
    return apply(target, args, *more, **rest)


def _on_received(sender: Any, request: Any, **_: Any) -> None:
    """Wrap the last method that this worker's pool calls on a request before its task runs."""
    if (lease := _reservation(request)) is None:
        return
    if request.task.acks_late:
        note_origin(request, lease.feed.topic, lease.event)
    watch(request, lease, has_details=request.message.channel.stores_tracebacks)
    if not _is_put_off(sender, request):
        lease.allow_move()
    pool = sender.pool
    if _runs_in_worker(pool):
        intercept(request, "on_accepted", partial(_accept, request, pool.is_green))
    elif (free_slot := slot_releaser(sender.controller)) is not None:
        intercept(request, "execute_using_pool", partial(_await_process, request, free_slot))
    else:  # Nothing tells when this pool has room.
        intercept(request, "execute_using_pool", partial(_execute_when_room, request))


def _reservation(request: Any) -> Lease | None:
    """Return the lease of a request's message, if this broker has reserved that for the worker."""
    return getattr(getattr(request, "message", None), "reservation", None)


def _is_put_off(consumer: Any, request: Any) -> bool:
    """Tell whether a task may wait for its time or its rate limit, as it would on any worker."""
    is_early = request.eta is not None and request.eta.timestamp() > consumer.app.now().timestamp()
    return is_early or bool(request.task.rate_limit and not consumer.disable_rate_limits)


def _after_waiting(consumer: Any, to_pool: Callable[[Any], None], request: Any) -> None:
    """Let a task move, now that it has its time and its token, or drop it if it was taken back."""
    lease = _reservation(request)
    if lease is None or lease.allow_move() or _may_start(request, ack=False):
        to_pool(request)
    else:
        return_token(consumer, request.name)


def _accept(request: Any, is_green: bool, *arguments: Any) -> None:
    """Check a task in the thread or greenlet that is about to run it."""
    if _may_start(request, ack=not request.task.acks_late):
        request.on_accepted(*arguments)
    elif is_green:
        raise sys.modules["greenlet"].GreenletExit  # Any other exception would be printed.
    else:
        raise TaskRevokedError(request.id)


def _await_process(request: Any, free_slot: Callable[[], None], pool: Any) -> None:
    """Have a task that has a slot executed once a process can take it."""

    def start() -> None:
        try:
            _execute(request, free_slot, pool)
        except TaskRevokedError:
            free_slot()

    _line.join(request, pool, start)


def _execute(request: Any, free_slot: Callable[[], None], pool: Any) -> None:
    """Check a task for which a process of the prefork pool is free, and then execute it.

    The check of a task without `acks_late` includes its ack. That is awaited in a thread, so the
    task is executed later, from the event loop.
    """
    if request.task.acks_late or is_worker_stopping():
        _execute_when_room(request, pool)
        return
    job = None

    def then(may_start: bool) -> None:
        nonlocal job
        _line.redeem(request)
        try:
            if not may_start:
                forget_request(request)
                raise TaskRevokedError(request.id)  # noqa: TRY301 - as the next line may
            job = request.execute_using_pool(pool)
        except TaskRevokedError:
            _starting.pop(request, None)
            free_slot()

    _starting[request] = now_s()
    _line.promise(request)
    message = request.message
    message.reservation.is_followed = True
    message.channel.start_acked(message.delivery_tag, then, lambda: has_reached_child(request, job))


def _execute_when_room(request: Any, pool: Any) -> None:
    """Check a task without acking it, and give it to the pool if it may start."""
    if is_worker_stopping():
        return  # The closed pool would never run it. It stays reserved, and goes back unstarted.
    if not _may_start(request, ack=False):
        # On this exception, the worker only frees the task's slot.
        raise TaskRevokedError(request.id)
    request.execute_using_pool(pool)


def _may_start(request: Any, *, ack: bool) -> bool:
    message = request.message
    message.reservation.is_followed = True
    if not (started := message.channel.start(message.delivery_tag, ack=ack)):
        forget_request(request)
    return bool(started)
