"""The `chronos-node` entry point: logging, signals and exit codes.

Exit codes: 0 after a requested stop; 1 if the node failed to start or failed while running (the
last line on standard error gives the reason); 2 for invalid configuration.
"""

import ctypes
import faulthandler
import logging
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import click
import trio

from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.client.runtime.standard_streams import open_closed_streams
from chronosdb.node.app.node import Node, StartedNode
from chronosdb.node.configuration.config import Config, ConfigError, node_command
from chronosdb.node.datadir.location import check_not_nested, check_writable
from chronosdb.node.datadir.new_store import create_store
from chronosdb.node.datadir.worker_identity import has_workers_identity
from chronosdb.node.monitoring import log_output
from chronosdb.node.partition.views.state import UnknownRecord
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.node.processes.process import EXIT_REMOVED, WorkerFailed
from chronosdb.node.processes.supervisor import Ready, Supervisor
from chronosdb.node.runtime.disk.threads import shorten_switch_interval
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.loop import driver
from chronosdb.node.runtime.resources import gc_tuning, open_files
from chronosdb.node.runtime.resources.heap_watch import HeapWatch
from chronosdb.node.runtime.systemd import Notifier
from chronosdb.raft import RaftError
from chronosdb.wal import LogClosed, OsDisk, WalError

logger = logging.getLogger(__name__)

#: Signals that request a graceful stop. Repeating them is harmless.
_STOP = (signal.SIGTERM, signal.SIGINT)

#: Errors reported by their message only. Any other error is a bug and prints a traceback.
_EXPECTED_ERRORS = (
    WalError,
    RaftError,
    ConfigError,
    RemovedFromCluster,
    UnknownRecord,
    WorkerFailed,
    OSError,
)


def main() -> None:
    """Run the `chronos-node` command."""
    open_closed_streams()
    node_command(run, initialize)()


def run(config: Config) -> None:
    """Run a node, or a supervisor of workers, until a stop signal arrives."""

    def service() -> Runnable:
        check_not_nested(OsDisk(), config.data_dir)
        check_writable(config.data_dir)
        several = config.workers > 1 or has_workers_identity(OsDisk(), config.data_dir)
        return Supervisor(config) if several else Node(config)

    run_service(config, service, _Announcement())


def initialize(config: Config) -> None:
    """Create an empty store. Exit the process on failure."""
    try:
        check_not_nested(OsDisk(), config.data_dir)
        check_writable(config.data_dir)
        trio.run(_create_store, config)
    except _EXPECTED_ERRORS as error:
        click.echo("\n".join(_last_words(error, "")), err=True)
        sys.exit(_exit_code(error, ""))
    click.echo(f"created an empty store in {config.data_dir}")


async def _create_store(config: Config) -> None:
    await trio.lowlevel.checkpoint()
    create_store(Environment(), config)


class Runnable(Protocol):
    """A node or supervisor that reports when it has started and runs until stopped."""

    async def run(self, task_status: trio.TaskStatus[Any]) -> None:
        """Serve until stopped."""
        ...

    def stop(self) -> None:
        """Begin a graceful stop."""
        ...


def run_service(
    config: Config,
    make: Callable[[], Runnable],
    announcement: trio.TaskStatus[Any],
    worker: str = "",
) -> None:
    """Run a node or supervisor until a stop signal arrives. Exit the process on failure.

    `worker` is the worker process's name. It labels log lines, since workers share standard error.
    """
    faulthandler.enable()  # Print a traceback if native code crashes.
    if config.tls_cert:
        # Renewal hooks send SIGHUP by convention. The node notices changed files by itself.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    gc_tuning.collect_rarely()
    gc_tuning.share_one_arena()
    shorten_switch_interval()
    with log_output.to_standard_error(config, worker) as log:
        open_files.raise_limit()
        try:
            with _record_signals() as early:
                driver.run(lambda: _run(make, announcement, early))
        except Exception as error:  # noqa: BLE001 - Python's own report would block on a full pipe
            log.write("\n".join(_last_words(error, worker)))
            sys.exit(_exit_code(error, worker))
    gc_tuning.freeze_heap()  # The collections at exit would take seconds with many partitions.


def _exit_code(error: Exception, worker: str) -> int:
    leaves = list(leaf_exceptions(error))
    if worker and any(isinstance(leaf, RemovedFromCluster) for leaf in leaves):
        return EXIT_REMOVED
    return 2 if all(isinstance(leaf, ConfigError) for leaf in leaves) else 1


def _last_words(error: Exception, worker: str) -> Iterator[str]:
    leaves = list(leaf_exceptions(error))
    # No fault of the disk or the settings makes a node use a log that it has closed.
    if any(isinstance(one, LogClosed) or not isinstance(one, _EXPECTED_ERRORS) for one in leaves):
        yield "".join(traceback.format_exception(error)).rstrip()
        return
    for leaf in leaves:
        cause = f" ({leaf.__cause__})" if leaf.__cause__ is not None else ""
        prefix = f"{worker}: " if worker else ""
        yield f"chronos-node: {prefix}error: {leaf}{cause}"
        yield from getattr(leaf, "__notes__", ())


@contextmanager
def _record_signals() -> Iterator[list[int]]:
    """Record the stop signals that arrive while trio is not handling signals.

    A signal before startup must still stop the node. A repeated signal during exit must not change
    the exit code: trio passes undelivered signals to this handler, which only records them.
    """
    noted: list[int] = []
    for number in _STOP:
        signal.signal(number, lambda received, _frame: noted.append(received))
    try:
        yield noted
    finally:
        for number in _STOP:
            # Unlike a handler, this lasts through exit. libc goes first, because Python prints a
            # traceback for a signal that arrives while `signal.signal` is switching.
            ctypes.CDLL(None).signal(number, ctypes.c_void_p(signal.SIG_IGN))
            signal.signal(number, signal.SIG_IGN)


async def _run(
    make: Callable[[], Runnable], announcement: trio.TaskStatus[Any], early: list[int]
) -> None:
    try:
        service = make()
        systemd = Notifier(os.environ)
        async with trio.open_nursery() as nursery:
            await nursery.start(_stop_on_signal, service, systemd, early)
            nursery.start_soon(systemd.run_watchdog)
            nursery.start_soon(HeapWatch().run)
            await service.run(_Notifying(announcement, systemd))
            nursery.cancel_scope.cancel()
    finally:
        # trio closes its wakeup socket before it unregisters it. A signal in between would be
        # written to the closed descriptor.
        signal.set_wakeup_fd(-1)


async def _stop_on_signal(
    service: Runnable, systemd: Notifier, early: list[int], task_status: trio.TaskStatus[None]
) -> None:
    def stop(received: int) -> None:
        logger.info("stopping on %s (signal received)", signal.Signals(received).name)
        systemd.send("STOPPING=1")
        service.stop()

    with trio.open_signal_receiver(*_STOP) as signals:
        for received in early:
            stop(received)
        task_status.started()
        async for received in signals:
            stop(received)


class _Notifying:
    """Announces that the service has started, and then tells systemd."""

    def __init__(self, announcement: trio.TaskStatus[Any], systemd: Notifier) -> None:
        self._announcement = announcement
        self._systemd = systemd

    def started(self, value: object = None) -> None:
        self._announcement.started(value)
        self._systemd.send("READY=1")


class _Announcement:
    """Prints the node's address on standard output once the node is ready."""

    def started(self, value: StartedNode | Ready | None = None) -> None:
        assert value is not None
        gc_tuning.freeze_heap()
        click.echo(f"chronos-node {value.name} ready on {value.address}")
