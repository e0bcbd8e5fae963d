"""Runs a test's tasks in the test's own thread and SQL transaction."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, override

from django.db import Error, connections
from django.test import TestCase, override_settings
from django.utils import timezone, translation

from chronosdb.client import ConnectionLost
from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.committing import AfterCommit
from chronosdb.contrib.django.frameworks import project_framework
from chronosdb.contrib.django.runner import Runner
from chronosdb.contrib.django.topics import BANDS, GROUP, shared_topics
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table

__all__ = ["tasks_on"]

#: How long to wait for a task that counts as lag. One that waits for its retry does not come.
_RECEIVE_S: Final = 1.0
_RUNS_MAX: Final = 10_000


@contextmanager
def tasks_on(server: str) -> Iterator[Callable[[], int]]:
    """Point every `ChronosBackend` at a test's node, and yield a function that runs the due tasks.

    The function includes the tasks of this thread's open transactions, as if they had committed. It also
    runs the tasks that those tasks enqueue, and returns the number of runs.
    """
    tasks = dict(project_framework().backends.settings)
    for backend in _backends():
        options = {**backend.options, "server": server, "token": None, "tls": False}
        # A test may use only the databases that it names.
        options |= {"outbox": bool(backend.config.outbox), "wait_for_databases": []}
        tasks[backend.alias] = {**tasks[backend.alias], "OPTIONS": options}
    with override_settings(TASKS=tasks):
        backends = _backends()
        try:
            yield partial(_run_tasks, backends)
        finally:
            for backend in backends:
                _empty_outbox(backend)
            for backend in backends:
                with suppress(ConnectionLost):
                    backend.topics.db.close()
            shared_topics.cache_clear()


def _backends() -> list[ChronosBackend]:
    return [one for one in project_framework().backends.all() if isinstance(one, ChronosBackend)]


def _run_tasks(backends: list[ChronosBackend]) -> int:
    drained: dict[str, int] = {}
    for runs in range(_RUNS_MAX):
        if not any(_run_next(backend, drained) for backend in backends):
            return runs
    raise RuntimeError(f"{_RUNS_MAX} tasks have run, and more may be due: does one enqueue itself?")


def _run_next(backend: ChronosBackend, drained: dict[str, int]) -> bool:
    """Run the most urgent of a back end's due tasks, or return False if there is none.

    `drained` has the topics in which only retries wait, with their numbers of fired events.
    """
    topics = backend.topics
    _send_uncommitted()
    if backend.config.outbox:
        _relay(backend)
    existing = {one.name for one in topics.db.topics()}
    queues = sorted(topics.queues())
    for topic in (topics.of(queue, band) for band in BANDS for queue in queues):
        if topic in existing and (group := topics.db.group(topic, GROUP)).lag:
            fired = sum(one.end for one in group.partitions)
            if drained.get(topic) == fired:
                continue
            mode: Any = group.mode
            with topics.db.consume(topic, group=GROUP, mode=mode, credits=1) as events:
                if (event := events.receive(_RECEIVE_S)) is not None:
                    with event:
                        copy_context().run(_run_task, backend, event)
                    return True
            drained[topic] = fired
    return False


def _run_task(backend: ChronosBackend, event: SyncDelivery) -> None:
    """Run a task with a worker's language and time zone, and then restore the test's."""
    with translation.override(None), timezone.override(None):
        translation.deactivate()
        _OwnRunner(backend, "test").run_task(event)


def _send_uncommitted() -> None:
    """Send the tasks that wait for a `TestCase`'s transaction, which never commits."""
    for connection in connections.all(initialized_only=True):
        for _savepoints, callback, _robust in list(connection.run_on_commit):
            if isinstance(callback, AfterCommit):
                callback()


def _relay(backend: ChronosBackend) -> None:
    relay = Relay(backend.topics.db)
    table = _OwnTable(adapt(connections[backend.config.database]))
    while relay.step(table):
        pass


def _empty_outbox(backend: ChronosBackend) -> None:
    """Relay the rows that a `TransactionTestCase` would leave to the next test."""
    if backend.config.outbox:
        connection = connections[backend.config.database]
        if connection.connection is not None and not connection.in_atomic_block:
            _relay(backend)


@contextmanager
def _as_if_committed(connection: Any) -> Iterator[None]:
    """Keep a task's SQL error from breaking the test's transaction, and run its `on_commit` calls."""
    earlier = len(connection.run_on_commit)
    with TestCase.captureOnCommitCallbacks(using=connection.alias, execute=True):
        savepoint = connection.savepoint()  # Inside `atomic`, a task's durable block would fail.
        yield
        try:
            connection.savepoint_commit(savepoint)
        except Error:
            connection.set_rollback(False)
            connection.savepoint_rollback(savepoint)
    del connection.run_on_commit[earlier:]  # The test's own capture would run them again.


class _OwnTable(Table):
    """The outbox inside a test's transaction, which a relay must not end."""

    @override
    @contextmanager
    def _transaction_with(self, expression: str, *, by_index: bool) -> Iterator[Any]:
        yield self._value(f"SELECT {expression}")


class _OwnRunner(Runner):
    """Leaves the test's SQL connections open, and makes each result readable at once."""

    @override
    def _fresh_connections(self) -> AbstractContextManager[None]:
        return nullcontext()

    @override
    @contextmanager
    def _with_databases(self, event: SyncDelivery) -> Iterator[None]:
        with ExitStack() as stack:
            for connection in connections.all(initialized_only=True):
                if connection.in_atomic_block:
                    stack.enter_context(_as_if_committed(connection))
            yield

    @override
    def _finish(
        self, result_id: str, key: bytes | None, payload: bytes, event: SyncDelivery
    ) -> None:
        self._topics.save_result(result_id, key, payload)
        event.ack()
