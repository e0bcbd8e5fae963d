"""`manage.py chronos_worker`."""

from __future__ import annotations

import logging
import os
import platform
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from typing import Any

import anyio
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections
from typing_extensions import override

from chronosdb.client import ChronosError, Client, Worker, WorkerStuck, connect, sync
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.cancelling import cancel_async_tasks
from chronosdb.contrib.django.convergence import Convergence
from chronosdb.contrib.django.frameworks import project_framework
from chronosdb.contrib.django.runner import Runner
from chronosdb.contrib.django.topics import BANDS, GROUP
from chronosdb.contrib.outbox.relay import PROBE_TIMEOUT_S, Relay
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table


class Command(BaseCommand):
    """Runs a `Worker` with one handler for each queue and priority band."""

    help = (
        "Run tasks from ChronosDB. SIGTERM or Ctrl-C lets running tasks finish;"
        " a second signal returns them to their queue."
    )

    _runner: Runner | None = None

    @override
    def run_from_argv(self, argv: list[str]) -> None:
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
            help="Time after which a task counts as crashed, and is repeated. Default: %(default)s.",
        )
        add(
            "--async-cancel",
            action="store_true",
            help="Cancel an async task that exceeds --grace or --timeout, or that is stopped and"
            " has not called current_event().",
        )
        add("--no-relay", action="store_true", help="Leave the outbox to other processes.")

    @override
    def handle(self, *_args: Any, **options: Any) -> None:
        """Create the topics, register a handler for each, and run the worker until it stops."""
        backend = _backend(options["backend"])
        _configure_logging(options["verbosity"])
        worker_id = f"{platform.node()[:48]}:{os.getpid()}"
        self._runner = runner = Runner(backend, worker_id)
        topics = backend.topics

        @asynccontextmanager
        async def lifespan(_db: Client) -> AsyncIterator[None]:
            with _stopped_by_signals(worker):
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
            if options.get("async_cancel"):
                worker.middleware(cancel_async_tasks)
            queues = _queues(backend, options["queue_name"])
            schedules = Convergence(backend)
            schedules.step()
            topics.create(topics.results)
            topics.db.topic(topics.results)  # Fail now if it is missing, and not with each task.
            for band in BANDS:
                for queue in queues:
                    topics.create(topic := topics.of(queue, band))
                    mode = topics.modes.get(topic)
                    register = worker.handler(
                        topic, group=GROUP, mode=mode, priority=band, **limits
                    )
                    register(runner.run_task)
            relays = backend.config.outbox and not options["no_relay"]
            with schedules.running(), _relaying(backend) if relays else nullcontext():
                anyio.run(_run, worker, backend)
        except (ChronosError, ImproperlyConfigured, WorkerStuck) as error:
            raise CommandError(error) from error


async def _run(worker: Worker, backend: ChronosBackend) -> None:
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
                logging.getLogger("chronosdb.worker").warning("waiting for a node: %r", error)
                await anyio.sleep(1)
        await worker.run(db, signals=False)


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


def _configure_logging(verbosity: int) -> None:
    """Log tasks and failures to stderr, unless the project configures logging itself."""
    if settings.LOGGING or logging.getLogger().handlers:
        return
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    # With DEBUG, Django's own loggers print already.
    own = () if settings.DEBUG else ("django.tasks", "django.dispatch")
    for name in ("chronosdb", "django_tasks", *own):
        logging.getLogger(name).addHandler(handler)
        logging.getLogger(name).setLevel(logging.INFO if verbosity else logging.WARNING)


@contextmanager
def _stopped_by_signals(worker: Worker) -> Iterator[None]:
    """Stop the worker on SIGTERM or SIGINT: with its grace period at first, then at once."""
    graces = iter([None])

    def stop(*_signal: object) -> None:
        worker.stop(next(graces, 0))

    previous = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def _relaying(backend: ChronosBackend) -> Iterator[None]:
    """Relay the outbox in a thread, which has its own SQL connection."""

    @contextmanager
    def open_table() -> Iterator[Table]:
        connection = connections[backend.config.database]
        try:
            yield Table(adapt(connection))
        finally:
            connection.close()

    with open_table() as table:
        if not table.exists():
            raise CommandError("the outbox table is missing: run `manage.py migrate`")
    config = backend.config
    owners = [one.topics for one in backend.sharing_outbox() if one.config.server == config.server]

    def prepare(topic: str) -> None:
        for topics in owners:
            topics.create(topic)

    probe = sync.connect(
        config.server, token=config.token, tls=config.tls, timeout=PROBE_TIMEOUT_S, lazy=True
    )
    relay = Relay(backend.topics.db, open_table, prepare, probe)
    with ThreadPoolExecutor(1, "chronosdb-outbox") as pool:
        pool.submit(relay.run)
        try:
            yield
        finally:
            relay.stop()
