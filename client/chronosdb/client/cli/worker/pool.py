"""The parent of worker processes, for `--processes`, `--http` and `--reload`.

It never imports the application, so it answers probes and signals whatever the handlers do. A child
reports its status over a pipe, and drains when told to or when the parent is gone.
"""

import logging
import math
import multiprocessing
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from chronosdb.client import WorkerStatus
from chronosdb.client.cli.context import App
from chronosdb.client.cli.exits import Exit, outcome
from chronosdb.client.cli.worker.monitoring import Snapshot, Totals, serving
from chronosdb.client.cli.worker.process import (
    STOP_SIGNALS,
    Options,
    WorkerProcess,
    configure_logging,
)
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.worker.signals import on_signals
from chronosdb.wire.text import printable

if TYPE_CHECKING:
    # On Windows, a pipe is no `Connection`.
    from multiprocessing.connection import _ConnectionBase

_POLL_S: Final = 0.1
#: The delay before a failed process is replaced, and before one that could not even start.
_RESTART_S: Final = 1.0
_RETRY_S: Final = 5.0
#: A process may be silent for this much longer than its longest timeout and still be healthy.
_SILENCE_S: Final = 5.0
#: The exit code after SIGKILL, which Windows' `signal` module lacks.
_KILLED: Final = -9


@dataclass(slots=True)
class _Child:
    process: BaseProcess
    pipe: _ConnectionBase[Any, Any]
    started: bool = False
    status: WorkerStatus = field(default_factory=WorkerStatus)
    totals: Totals = field(default_factory=Totals)
    reported_s: float = 0.0
    #: The most urgent request to stop that it was sent; see `WorkerProcess.stop`.
    urgency: int = 0

    @property
    def healthy(self) -> bool:
        silent_s = time.monotonic() - self.reported_s
        return self.status.healthy and silent_s < self.status.timeout_s + _SILENCE_S

    def stop(self, urgency: int) -> None:
        if urgency > 2:
            self.process.kill()
        elif urgency > self.urgency:
            with suppress(OSError):
                self.pipe.send(urgency)
        self.urgency = max(self.urgency, urgency)

    def read(self) -> None:
        with suppress(EOFError, OSError):
            while self.pipe.poll():
                self.started, self.status, self.totals = self.pipe.recv()
                self.reported_s = time.monotonic()


class Pool:
    """Keeps `size` worker processes running. A sole process is not replaced, except to reload."""

    def __init__(self, app: App, options: Options, size: int, *, reload: bool) -> None:
        self._app = app
        self._options = options
        self._size = size
        self._reload = reload
        self._children: list[_Child] = []
        #: When to start each missing process.
        self._vacancies = [0.0] * size
        #: The counts of the processes that have ended.
        self._totals = Totals()
        self._restarts = 0
        #: Held to change the children or totals, and by the HTTP threads to read them.
        self._lock = threading.Lock()
        self._changed = threading.Event()
        self._signals = 0
        #: Set once the pool stops for a reason of its own.
        self._code: int | None = None

    def run(self, http: str | None) -> int:
        """Run until a signal or a failure has ended all processes, and return the exit code."""
        configure_logging(self._app, self._options)
        with (
            on_signals(STOP_SIGNALS, self._on_signal, replace=True),
            nullcontext() if http is None else serving(http, self._snapshot),
            _watching(self._changed) if self._reload else nullcontext(),
        ):
            while self._children or not self._urgency:
                self._step()
        return Exit.INTERRUPTED if self._signals > 2 else self._code or Exit.OK

    @property
    def _urgency(self) -> int:
        return max(self._signals, self._code is not None)

    def _on_signal(self) -> None:
        self._signals += 1

    def _step(self) -> None:
        if reloading := self._changed.is_set():
            self._changed.clear()
            log.info("a file has changed: reloading")
            self._vacancies = [0.0] * len(self._vacancies)
        for child in self._children:
            child.stop(max(self._urgency, reloading))
        while self._vacancies and min(self._vacancies) <= time.monotonic() and not self._urgency:
            self._vacancies.remove(min(self._vacancies))
            self._start()
        if self._children:
            wait([child.process.sentinel for child in self._children], _POLL_S)
        else:
            time.sleep(_POLL_S)
        with self._lock:
            for child in self._children.copy():
                code = child.process.exitcode
                child.read()
                if code is not None:
                    self._children.remove(child)
                    self._ended(child, code)

    def _start(self) -> None:
        context = multiprocessing.get_context("spawn")
        app = self._app
        ours, theirs = context.Pipe()
        shared = app.server, app.timeout_s, app.json, app.credentials
        process = context.Process(target=_run_child, args=(shared, self._options, theirs))
        process.start()
        theirs.close()
        with self._lock:
            self._children.append(_Child(process, ours))

    def _ended(self, child: _Child, code: int) -> None:
        child.pipe.close()
        self._totals.add(child.totals)
        # A signal to the whole process group ends a child that is still importing.
        if code and (child.started or not self._signals):
            how = f"exited with {code}" if code > 0 else f"was killed by signal {-code}"
            log.error("worker process %s %s", child.process.pid, how)
        else:
            code = Exit.OK
        # A kill from outside can come before a child's first report, and is no failure to start.
        failed = code not in {0, _KILLED} and not child.started
        hopeless = failed and not any(one.started for one in self._children)
        if self._urgency or (not self._reload and (self._size == 1 or hopeless)):
            self._code = self._code or (code if code >= 0 else Exit.ERROR)
        elif not code or child.urgency:
            self._vacate(0.0)
        elif self._reload and not child.started:
            log.info("waiting for a file to change")
            self._vacate(math.inf)
        else:
            self._vacate(_RESTART_S if child.started else _RETRY_S)

    def _vacate(self, delay_s: float) -> None:
        self._restarts += 1
        self._vacancies.append(time.monotonic() + delay_s)

    def _snapshot(self) -> Snapshot:
        with self._lock:
            totals = Totals()
            for part in (self._totals, *(child.totals for child in self._children)):
                totals.add(part)
            healthy = sum(child.healthy for child in self._children)
            lost = sum(child.status.lost_threads for child in self._children)
            return Snapshot(totals, healthy, lost, self._restarts)


@contextmanager
def _watching(changed: threading.Event) -> Iterator[None]:
    """Set `changed` whenever a Python file below the current folder changes."""
    import watchfiles  # noqa: PLC0415 - an optional dependency

    def watch() -> None:
        for _ in watchfiles.watch(
            Path.cwd(),
            watch_filter=watchfiles.PythonFilter(),
            stop_event=done,
            ignore_permission_denied=True,
        ):
            changed.set()

    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    done = threading.Event()
    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _run_child(shared: tuple[Any, ...], options: Options, pipe: Connection) -> None:
    try:
        _serve(WorkerProcess(App(*shared), options), pipe)
    except BaseException as error:  # noqa: BLE001 - reported as `chronos` does
        code, message = outcome(error)
        if message:
            sys.stderr.write(f"error: {printable(message)}\n")
        sys.exit(code)


def _serve(process: WorkerProcess, pipe: Connection) -> None:
    totals = Totals()

    def report(status: WorkerStatus) -> None:
        with suppress(OSError):
            pipe.send((process.started, status, totals))

    def obey() -> None:
        with suppress(EOFError, OSError):
            while True:
                process.stop(pipe.recv())
        process.stop(1)

    # Terminals and systemd signal the parent too, so only the parent counts signals.
    process.on_signal = lambda: process.stop(1)
    process.on_status = report
    process.on_call = totals.record
    threading.Thread(target=obey, daemon=True).start()
    try:
        process.run()
    finally:
        report(WorkerStatus())
