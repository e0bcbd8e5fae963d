"""One process of `chronos worker`: it loads the application, connects and runs its handlers."""

import faulthandler
import logging
import os
import pkgutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, runtime_checkable

import anyio
import click

from chronosdb.client import CallReport, ChronosError, Client, Worker, WorkerStatus, WorkerStuck
from chronosdb.client.cli.context import App
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.output import json_line
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.runtime.log_queue import print_error, stderr_handler
from chronosdb.client.worker.signals import TERMINATION, on_signals
from chronosdb.client.worker.startup_retry import StartupRetry
from chronosdb.wire.text import printable
from chronosdb.wire.times import format_time

STOP_SIGNALS: Final = (*TERMINATION, signal.SIGINT)
#: The time between status checks, once the worker is ready and before.
_CHECK_S: Final = 1.0
_STARTING_S: Final = 0.05
_RECONNECT_S: Final = 0.5
#: A process ends if it is stuck for this much longer than its longest timeout.
_WATCHDOG_MARGIN_S: Final = 30.0
_STDERR: Final = 2


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `chronos worker` that apply to each process."""

    target: str
    grace_s: float | None
    backend: str
    log_level: str
    wait_s: float
    max_events: int | None
    tasks: tuple[str, ...] = ()
    concurrency: int | None = None


@runtime_checkable
class _Tasks(Protocol):
    """A `chronosdb.tasks.Tasks`, which is a layer above this package."""

    def task(self) -> object: ...
    def worker(self, only: Iterable[str], *, concurrency: int | None) -> Worker: ...


class WorkerProcess:
    """Runs the application's worker in this process."""

    def __init__(self, app: App, options: Options) -> None:
        self._app = app
        self._options = options
        stderr_handler()  # From now on, reporting an error cannot block.
        self._worker = _load(options)
        configure_logging(app, options)
        #: 1 after a request to drain, and 2 after one to end the grace period.
        self._urgency = 0
        #: Whether the worker has joined its groups.
        self.started = False
        self.on_signal: Callable[[], None] = lambda: self.stop(self._urgency + 1)
        self.on_status: Callable[[WorkerStatus], None] = lambda _status: None
        self.on_call: Callable[[CallReport], None] | None = None

    def stop(self, urgency: int) -> None:
        """Drain (1), end the grace period (2), or exit at once (3). Safe in any thread."""
        if urgency > 2:  # The event loop is blocked, or the application's cleanup hangs.
            os._exit(Exit.INTERRUPTED)
        self._urgency = max(self._urgency, urgency)
        self._worker.stop(self._options.grace_s if self._urgency == 1 else 0)

    def run(self) -> None:
        """Handle events until stopped. Raises ChronosError or Failure."""
        deadline_s = time.monotonic() + self._options.wait_s
        startup = StartupRetry(time.monotonic, self._options.wait_s or None)
        reported = ""
        with on_signals(STOP_SIGNALS, self.on_signal, replace=True):
            while not self._urgency:
                try:
                    self._app.run(self._run, backend=self._options.backend)
                except ChronosError as error:
                    transient = error.retryable or error.code == "not_found"
                    may_wait = transient and time.monotonic() < deadline_s
                    if self.started or not (may_wait or startup.should_retry(error)):
                        raise
                    if reported != error.code:
                        reported = error.code
                        log.info("waiting to start: %s", error)
                    time.sleep(_RECONNECT_S)
                else:
                    return

    async def _run(self, db: Client) -> None:
        try:
            async with background_tasks() as tasks:
                tasks.start_soon(self._watch)
                await self._worker.run(
                    db,
                    signals=False,
                    max_events=self._options.max_events,
                    on_call=self.on_call,
                    busy_wait=0,  # `run` tries again, and reports that once.
                    on_ready=self._note_start,
                )
        except ChronosError:
            raise
        except WorkerStuck as error:
            raise Failure(str(error)) from None
        except Exception as error:
            print_error(traceback.format_exc().rstrip())
            raise Failure(f"the worker failed: {error!r}") from error
        finally:
            faulthandler.cancel_dump_traceback_later()

    def _note_start(self) -> None:
        """Report the start before any job, whose crash would otherwise look like a failure to start."""
        self.started = True
        self.on_status(self._worker.status())

    async def _watch(self) -> None:
        """Report the status, and keep the watchdog from ending the process while it works.

        The watchdog needs neither the event loop nor the GIL. It prints every thread's stack.
        """
        was_stuck = False
        while True:
            status = self._worker.status()
            limit_s = status.timeout_s + _WATCHDOG_MARGIN_S
            if not status.ready:
                faulthandler.cancel_dump_traceback_later()
                if self._urgency:  # It came before there was a worker to stop.
                    self.stop(self._urgency)
            elif not status.stuck:
                faulthandler.dump_traceback_later(limit_s, exit=True, file=_STDERR)
            elif not was_stuck:
                log.error("a call ignores its timeout; unless it ends, exiting in %g s", limit_s)
            was_stuck = status.stuck
            self.on_status(status)
            await anyio.sleep(_CHECK_S if status.ready else _STARTING_S)


def configure_logging(app: App, options: Options) -> None:
    """Log to stderr, unless the application has configured logging."""
    handler = stderr_handler()
    handler.setFormatter(_Formatter(json=app.json))
    logging.basicConfig(level=options.log_level.upper(), handlers=[handler])


def _load(options: Options) -> Worker:
    target = options.target
    module, _, name = target.partition(":")
    if module.endswith(".py") or not all(map(str.isidentifier, module.split("."))):
        raise click.UsageError(
            f"{target!r} is not MODULE:NAME; for shop/app.py, use shop.app:worker"
        )
    sys.path.insert(0, str(Path.cwd()))
    try:
        found = pkgutil.resolve_name(f"{module}:")
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise click.UsageError(
                f"no module {module!r} in {Path.cwd()} or on the Python path"
            ) from None
        print_error(traceback.format_exc().rstrip())
        raise Failure(f"importing {module} failed: {error!r}") from error
    defined = vars(found)
    name = name or "worker"
    for part in name.split("."):
        found = getattr(found, part, None)
    if isinstance(found, _Tasks):
        return found.worker(options.tasks, concurrency=options.concurrency)
    if not isinstance(found, Worker):
        # `isinstance` would evaluate lazy objects, such as Django's settings.
        usable = [key for key, one in defined.items() if issubclass(type(one), Worker | _Tasks)]
        choices = " or ".join(f"{module}:{key}" for key in usable)
        remedy = f"use {choices}" if usable else f"add `{name} = Worker()`, or name its Tasks"
        raise click.UsageError(f"{module} has no Worker named {name!r}; {remedy}")
    if options.tasks or options.concurrency:
        raise click.UsageError(f"--task and --concurrency need a Tasks, and {target} is a Worker")
    return found


class _Formatter(logging.Formatter):
    """A log format in which text from events cannot pose as a record or control a terminal."""

    def __init__(self, *, json: bool) -> None:
        super().__init__()
        self._json = json

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        fields = {
            "time": format_time(int(record.created * 1000)),
            "level": record.levelname.lower(),
            "logger": record.name,
        }
        if self._json:
            return json_line(fields | {"message": text})
        return " ".join([*fields.values(), "\n  ".join(map(printable, text.split("\n")))])
