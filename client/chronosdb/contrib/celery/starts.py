"""The check before a Celery worker starts a task that it has prefetched.

A lost connection or a failover returns the worker's prefetched tasks to their queue, but Celery
still has them. So each task must pass a check when the pool has room for it. A task without
`acks_late` is also acked there, on condition of its lease, so that it never starts twice.

Celery has no hook for that moment. The check wraps one method of each `Request`, until its first use.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import signals
from celery.concurrency import solo, thread
from celery.exceptions import TaskRevokedError


def check_starts() -> None:
    """Apply the check to all tasks that this process receives from now on."""
    signals.task_received.connect(_on_received, weak=False, dispatch_uid=__name__)


def _on_received(sender: Any, request: Any, **_: Any) -> None:
    message = getattr(request, "message", None)
    if not getattr(message, "is_reserved", False):
        return
    pool, worker = sender.pool, sender.controller
    if pool.is_green or isinstance(pool, thread.TaskPool | solo.TaskPool):
        request.on_accepted = partial(_accept, request, pool.is_green)
    elif worker.process_task == worker._process_task_sem:  # noqa: SLF001 - Celery's own test of it
        request.execute_using_pool = partial(_execute, request, worker.semaphore.release)
    else:  # Nothing tells when this pool has room.
        request.execute_using_pool = partial(_execute_when_room, request)


def _accept(request: Any, is_green: bool, *arguments: Any) -> None:
    """Check a task in the thread or greenlet that is about to run it."""
    del request.on_accepted
    if _may_start(request, ack=not request.task.acks_late):
        request.on_accepted(*arguments)
    elif is_green:
        raise sys.modules["greenlet"].GreenletExit  # Any other exception would be printed.
    else:
        raise TaskRevokedError(request.id)


def _execute(request: Any, free_slot: Callable[[], None], pool: Any) -> None:
    """Check a task for which a process of the prefork pool is free."""
    if request.task.acks_late:
        _execute_when_room(request, pool)
        return
    del request.execute_using_pool
    jobs: list[Any] = []

    def began() -> bool:
        # At a shutdown, the worker can miss a process's report. It runs what was written to it.
        return request.acknowledged or any(getattr(job, "_write_to", None) for job in jobs)

    def then(may_start: bool) -> None:
        try:
            if not may_start:
                _forget(request)
                raise TaskRevokedError(request.id)  # noqa: TRY301 - as the next line may
            jobs.append(request.execute_using_pool(pool))
        except TaskRevokedError:
            free_slot()

    message = request.message
    message.channel.start_acked(message.delivery_tag, then, began)


def _execute_when_room(request: Any, pool: Any) -> None:
    del request.execute_using_pool
    if not _may_start(request, ack=False):
        raise TaskRevokedError(request.id)  # The worker only frees the slot.
    request.execute_using_pool(pool)


def _may_start(request: Any, *, ack: bool) -> bool:
    message = request.message
    if not (started := message.channel.start(message.delivery_tag, ack=ack)):
        _forget(request)
    return bool(started)


def _forget(request: Any) -> None:
    from celery.worker import state  # noqa: PLC0415 - producers do not load this

    state.reserved_requests.discard(request)
    if state.requests.get(task_id := request.id) is request:  # It may have been delivered again.
        del state.requests[task_id]
