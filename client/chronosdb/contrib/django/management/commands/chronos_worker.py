"""`manage.py chronos_worker`."""

import logging
import os
import platform
import signal
import sys
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, wait
from contextlib import (
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
)
from typing import Any, Final, override

import anyio
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import OperationalError

from chronosdb.client import (
    ChronosError,
    Client,
    NotFound,
    Seams,
    StartupRetry,
    Worker,
    WorkerStuck,
    connect,
    on_signals,
    shared_threads,
)
from chronosdb.contrib.django import logs
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.cancelling import cancel_async_tasks
from chronosdb.contrib.django.convergence import Convergence
from chronosdb.contrib.django.database_wait import excuse_waiting
from chronosdb.contrib.django.frameworks import project_framework
from chronosdb.contrib.django.relaying import (
    NotMigrated,
    check_table,
    relaying,
    warn_of_sqlite_locks,
)
from chronosdb.contrib.django.runner import Runner
from chronosdb.contrib.django.topics import BANDS, GROUP
from chronosdb.contrib.outbox.service import POLL_MS, CannotListen

_log: Final = logging.getLogger("chronosdb.worker")

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_WAIT_MAX_S: Final = 86_400
_RETRY_S: Final = 0.5


class Command(BaseCommand):
    """Runs a `Worker` with one handler for each queue and priority band."""

    help = (
        "Run tasks from ChronosDB. SIGTERM or Ctrl-C lets running tasks finish;"
        " a second signal returns them to their queue."
    )

    _runner: Runner | None = None

    @override
    def run_from_argv(self, argv: list[str]) -> None:
        if "--async-cancel" in argv:
            sys.exit(
                "delete --async-cancel: this option is gone, because the worker always does so"
            )
        super().run_from_argv(argv)
        if self._runner is not None and self._runner.busy:
            # Exit at once. Python would otherwise wait for the thread of an unfinished async task,
            # which another worker now repeats.
            sys.stdout.flush()
            logging.shutdown()
            os._exit(0)

    @override
    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("--backend", default="default", help="The alias in TASKS. Default: %(default)s.")
        add(
            "--queue-name",
            action="append",
            metavar="NAME[,NAME]",
            help="The queues to serve, or '*' for all. Default: all of the back end's QUEUES.",
        )
        add("--concurrency", type=int, default=1, metavar="N", help="Threads. Default: 1.")
        add(
            "--grace",
            default="25s",
            metavar="DURATION",
            help="Time for running tasks to finish after a signal. Default: %(default)s.",
        )
        add(
            "--timeout",
            default="30d",
            metavar="DURATION",
            help="Time after which an async task is cancelled and repeated. Another gets as long"
            " again, or 5 minutes if that is longer. Default: %(default)s.",
        )
        add(
            "--wait",
            type=float,
            default=0.0,
            metavar="SECONDS",
            help="At start, wait this long for a node, and for the outbox's database and table.",
        )
        add("--no-relay", action="store_true", help="Leave the outbox to other processes.")
        add(
            "--poll",
            type=int,
            default=POLL_MS,
            metavar="MS",
            help="Milliseconds between looks at an empty outbox. Default: %(default)s.",
        )
        add("--http", metavar="HOST:PORT", help="Serve the outbox's Prometheus /metrics.")

    @override
    def handle(self, *_args: Any, **options: Any) -> None:
        """Create the topics, register a handler for each, and run the worker until it stops."""
        backend = _backend(options["backend"])
        logs.configure(options["verbosity"])
        worker_id = f"{platform.node()[:48]}:{os.getpid()}"
        self._runner = runner = Runner(backend, worker_id)
        topics = backend.topics

        @asynccontextmanager
        async def lifespan(_db: Client) -> AsyncIterator[None]:
            with _stopped_by_signals(worker, runner):
                if options["verbosity"]:
                    self.stdout.write(f"Worker {worker_id} serves {', '.join(queues)}.")
                    self.stdout.flush()
                yield

        try:
            limits = {
                "concurrency": options["concurrency"],
                "timeout": _duration(options["timeout"]),
            }
            worker = Worker(
                grace=_duration(options["grace"]),
                lifespan=lifespan,
                concurrency=options["concurrency"],
            )
            if backend.config.wait_for_databases:
                worker.middleware(excuse_waiting)
            worker.middleware(cancel_async_tasks)
            relays = _relays(backend, options)
            relay = relaying(backend, options.get("poll", POLL_MS), options.get("http"))
            schedules = Convergence(backend)
            queues = _patiently(
                lambda: _prepare(backend, schedules, options["queue_name"], relays=relays),
                options.get("wait", 0),
            )
            for band in BANDS:
                for queue in queues:
                    topic = topics.of(queue, band)
                    mode = topics.modes.get(topic)
                    register = worker.handler(
                        topic, group=GROUP, mode=mode, priority=band, **limits
                    )
                    register(runner.run_task)
            with (
                shared_threads(),
                schedules.running(),
                relay if relays else nullcontext(),
            ):
                anyio.run(_run, worker, backend, options.get("wait") or None)
        except (CannotListen, ChronosError, ImproperlyConfigured, WorkerStuck) as error:
            raise CommandError(error) from error


def _relays(backend: ChronosBackend, options: dict[str, Any]) -> bool:
    """Check the settings and flags for the outbox, and return whether this worker relays it."""
    relays = backend.outbox_database is not None and not options["no_relay"]
    if options.get("http") is not None and not relays:
        raise CommandError(
            "--http serves a relay's metrics: set 'outbox': True, and omit --no-relay"
        )
    if backend.config.outbox:
        warn_of_sqlite_locks(backend.config.database)
    return relays


def _stopped_by_signals(worker: Worker, runner: Runner) -> AbstractContextManager[None]:
    """Stop the worker on SIGTERM or SIGINT. A second signal ends the grace period."""

    def stop() -> None:
        grace_s = 0 if runner.stop_signal.has_arrived else None
        runner.stop_signal.arrive()
        worker.stop(grace_s)

    runner.stop_signal.watch_children()
    return on_signals(_STOP_SIGNALS, stop, replace=True)


def _prepare(
    backend: ChronosBackend, schedules: Convergence, names: list[str] | str | None, *, relays: bool
) -> list[str]:
    """Create the schedules and topics, check the outbox, and return the queues to serve."""
    topics = backend.topics
    queues = _queues(backend, names)
    schedules.step()
    topics.create(topics.results)
    topics.db.topic(topics.results)  # Fail now if it is missing, and not with each task.
    for band in BANDS:
        for queue in queues:
            topics.create(topics.of(queue, band))
    if relays and backend.config.outbox:
        check_table(backend.config.database)
    return queues


def _patiently[T](prepare: Callable[[], T], wait_s: float) -> T:
    """Call `prepare`, and again for `wait_s` seconds while something that it needs is not up."""
    if not 0 <= wait_s <= _WAIT_MAX_S:
        raise CommandError(f"--wait must be from 0 to {_WAIT_MAX_S} seconds, not {wait_s:g}")
    now_ms = Seams().now_ms
    deadline_ms = now_ms() + wait_s * 1000
    startup = StartupRetry(lambda: now_ms() / 1000, wait_s or None)
    reported = None
    with on_signals(_STOP_SIGNALS, sys.exit, replace=True) if wait_s else nullcontext():
        while True:
            try:
                return prepare()
            except (ChronosError, OperationalError, TimeoutError, NotMigrated) as error:
                may_pass = isinstance(error, NotFound) or getattr(error, "retryable", True)
                if not ((may_pass and now_ms() < deadline_ms) or startup.should_retry(error)):
                    raise
                if reported is not type(error):
                    reported = type(error)
                    _log.warning("waiting to start: %s", error)
            wait([Future[None]()], _RETRY_S)


async def _run(worker: Worker, backend: ChronosBackend, wait_s: float | None) -> None:
    """Connect and run a worker.

    The setup has already reached a node, so a failure to connect now is an outage, and is retried.
    """
    config = backend.config
    async with AsyncExitStack() as stack:
        db = None
        while db is None:
            try:
                db = await stack.enter_async_context(
                    connect(
                        config.server, token=config.token, tls=config.tls, timeout=config.timeout
                    )
                )
            except ChronosError as error:
                if not error.retryable:
                    raise
                _log.warning("waiting for a node: %r", error)
                await anyio.sleep(1)
        await worker.run(db, signals=False, busy_wait=wait_s)


def _backend(alias: str) -> ChronosBackend:
    try:
        backend = project_framework().backends[alias]
    except ImproperlyConfigured as error:
        raise CommandError(f"--backend {alias}: {error}") from error
    if not isinstance(backend, ChronosBackend):
        raise CommandError(
            f"TASKS[{alias!r}]['BACKEND'] must be 'chronosdb.contrib.django.ChronosBackend',"
            f" not {type(backend).__name__}; or choose another with --backend"
        )
    return backend


def _queues(backend: ChronosBackend, given: list[str] | str | None) -> list[str]:
    """Return the queues to serve, given the values of `--queue-name`."""
    lists = [given] if isinstance(given, str) else given or ()  # `call_command` passes a str.
    names = {name.strip() for text in lists for name in text.split(",")}
    if backend.queues and (unknown := names - backend.queues - {"*"}):
        raise CommandError(
            f"no queue {min(unknown)!r} in TASKS[{backend.alias!r}]['QUEUES'];"
            f" choose from {', '.join(sorted(backend.queues))}"
        )
    # Without QUEUES, any name is allowed, so the queues are found from the existing topics.
    if "*" in names:
        names = set(backend.queues) or (names | backend.topics.queues() | {"default"}) - {"*"}
    return sorted(names or backend.queues or {"default"})


def _duration(text: str | float) -> str | float:
    """Read a bare number as seconds."""
    try:
        return float(text)
    except ValueError:
        return text
