"""Supervision of one worker process: start, restart after an exit or a hang, and stop."""

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from math import inf
from typing import Final

import msgspec
import trio

from chronosdb.node.configuration.setting_sources import PREFIX
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.processes.link import LINK_VARIABLE, SupervisorLink
from chronosdb.node.processes.orders import Exited, Order, OrderSender
from chronosdb.node.processes.ready_message import (
    DRAINED,
    HEARTBEAT_S,
    MAJORITY,
    NO_MAJORITY,
    READY_DECODER,
    ReadyMessage,
)
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.network.socket_passing import ConnectionSender
from chronosdb.node.runtime.network.streams import TcpStream
from chronosdb.wire.messages import Problem

logger = logging.getLogger(__name__)

#: -P keeps the working directory off the import path.
_COMMAND: Final = (sys.executable, "-P", "-m", "chronosdb.node.worker")
_LINE_BYTES: Final = 4096
#: The restart delay doubles after each run shorter than _STABLE_S.
_PAUSE_MIN_S: Final = 0.05
_PAUSE_MAX_S: Final = 30.0
_STABLE_S: Final = 10.0
#: Time allowed beyond a worker's `shutdown_timeout` before it is killed.
_GRACE_S: Final = 5.0
#: A serving worker is killed after this many heartbeats in a row are missing.
_MISSED_MAX: Final = 30
_EXIT_BAD_CONFIG: Final = 2
#: The exit code of a worker that its cluster refuses for good.
EXIT_REMOVED: Final = 3
#: A worker that has missed more heartbeats than this gets no new HTTP connections.
_MISSED_WHILE_RESPONSIVE: Final = 2
#: The shell's exit code for a command that cannot be executed.
_NOT_STARTED: Final = 126


class WorkerFailed(Exception):
    """A worker failed to start or to stop cleanly; its log gives the reason."""


class WorkerRemoved(WorkerFailed):
    """The cluster refuses a worker for good, so a restart would not help."""


class WorkerProcess:
    """Keeps one worker process running."""

    def __init__(
        self,
        name: str,
        command: Callable[[str | None], Sequence[str]],
        stop_timeout_s: float,
        link: SupervisorLink | None = None,
        is_reachable: Callable[[], bool] = lambda: True,
    ) -> None:
        self.name = name
        #: Returns the worker's flags, given its previous listen address, if any.
        self._command = command
        self._stop_timeout_s = stop_timeout_s + _GRACE_S
        self._link = link or SupervisorLink()
        self._connections: ConnectionSender | None = None
        self._orders: OrderSender | None = None
        self._problems: Sequence[Problem] = []
        #: Tells whether clients can reach the machine.
        self._is_reachable = is_reachable
        #: When the worker was told to drain, and whether it has done that or has ended.
        self._drain_began_s = inf
        self._drained = trio.Event()
        #: The heartbeats that are missing, including the one that is awaited.
        self._missed = 0
        #: None while the worker is not serving.
        self.serving: ReadyMessage | None = None
        self.restarts = 0
        #: Called when the worker has ended, and is to be restarted.
        self.on_exit: Callable[[], None] = lambda: None
        #: Whether the worker is starting and cannot reach a majority, and who is told of changes.
        self.lacks_majority = False
        self.on_majority: Callable[[], None] = lambda: None
        #: The listen address. It is kept across restarts so that clients can reconnect.
        self.address: str | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run and restart the worker until cancelled; signal startup when it is first ready.

        Raises:
            WorkerFailed: the worker exited before it ever served, or failed while stopping.
            WorkerRemoved: the worker was removed from its cluster, or has lost its directory.
            ConfigError: the worker rejected its configuration at the first start.
        """
        backoff = Backoff(_PAUSE_MIN_S, _PAUSE_MAX_S)
        code = await self._run_once(task_status)
        while True:
            if self._drain_began_s < inf:
                await trio.sleep_forever()
            if self.address is None or code == EXIT_REMOVED:
                raise _failure(self.name, code)
            self.on_exit()
            pause_s = backoff.next_s()
            logger.error(
                "process %s ended (%s); restarting it in %g s",
                self.name,
                _describe_exit(code),
                pause_s,
            )
            await trio.sleep(pause_s)
            self.restarts += 1
            began_s = trio.current_time()
            try:
                code = await self._run_once(trio.TASK_STATUS_IGNORED)
            except OSError as error:
                # Low memory or an upgrade in progress must not take down the other workers.
                logger.warning("cannot start worker process %s: %s", self.name, error)
                code = _NOT_STARTED
            if trio.current_time() - began_s > _STABLE_S:
                backoff.reset()

    def hand_over(self, connection: TcpStream) -> bool:
        """Pass an HTTP connection to the worker. Return False if it cannot take one now."""
        if self.serving is None or self._missed > _MISSED_WHILE_RESPONSIVE:
            return False
        return self._connections is not None and self._connections.send(connection)

    def report(self, problems: Sequence[Problem]) -> None:
        """Have the worker show these problems in the cluster's status, also after a restart."""
        if problems != self._problems and self._orders is not None:
            self._orders.send(list(problems))
        self._problems = problems

    def note_reachable(self) -> None:
        """Tell the worker that clients can reach its machine from now on."""
        if self._orders is not None:
            self._orders.send(Order.REACHABLE)

    def note_exit(self, other: str) -> None:
        """Tell the worker that another has ended, so that the cluster need not wait for that one."""
        if self._orders is not None and other != self.name:
            self._orders.send(Exited(other))

    async def drain(self) -> None:
        """Have the worker hand over its leaderships and finish its requests, and wait for that.

        Its partitions stay open until `run` is cancelled. It is not restarted any more.
        """
        self._drain_began_s = trio.current_time()
        if self.serving is not None and self._orders is not None:
            self._orders.send(Order.DRAIN)
            await self._drained.wait()

    async def _run_once(self, task_status: trio.TaskStatus[None]) -> int:
        """Run one process until it exits, and return its exit code."""
        with closing(ConnectionSender()) as connections, closing(OrderSender()) as orders:
            self._connections = connections
            self._orders = orders
            orders.send(list(self._problems))
            if self._is_reachable():
                orders.send(Order.REACHABLE)
            process = await self._open(connections.far_end.fileno(), orders.far_end.fileno())
            connections.far_end.close()  # Sending then fails as soon as the worker has ended.
            return await self._watch(process, task_status)

    async def _open(self, channel: int, orders: int) -> trio.Process:
        command = [*_COMMAND, *self._command(self.address)]
        link = msgspec.structs.replace(self._link, channel=channel, findings=orders)
        # Use a new process group, so Ctrl-C reaches only the supervisor, which stops the worker.
        return await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
            env=_environment(os.environ) | {LINK_VARIABLE: msgspec.json.encode(link).decode()},
            pass_fds=[channel, orders],
        )

    async def _watch(self, process: trio.Process, task_status: trio.TaskStatus[None]) -> int:
        logger.debug("started worker process %s with pid %d", self.name, process.pid)
        try:
            self.serving = await self._read_ready_message(process)
            if self.serving is not None:
                self.address = self.serving.address
                logger.info("process %s serves on %s", self.name, self.address)
                task_status.started()
                await self._kill_if_hung(process)
            return await process.wait()
        finally:
            self.serving = None
            if self._drain_began_s < inf:
                self._drained.set()
            with trio.CancelScope(shield=True):
                await self._stop(process)

    async def _read_ready_message(self, process: trio.Process) -> ReadyMessage | None:
        """Read the worker's ready message; return None if it exits or sends anything else."""
        assert process.stdout is not None
        line = b""
        while not line.endswith(b"\n"):
            chunk = await process.stdout.receive_some(_LINE_BYTES)
            self.lacks_majority = not line and chunk.endswith(NO_MAJORITY)
            self.on_majority()
            if not chunk or len(line) > _LINE_BYTES:
                return None
            line = (line + chunk).lstrip(MAJORITY + NO_MAJORITY)
        try:
            return READY_DECODER.decode(line)
        except msgspec.MsgspecError:
            return None

    async def _kill_if_hung(self, process: trio.Process) -> None:
        """Read heartbeats until the process exits, or kill it if they stop.

        Timeouts are counted, not timed, so that a pause of the whole machine kills nothing.
        """
        assert process.stdout is not None
        self._missed = 0
        while self._missed < _MISSED_MAX:
            self._missed += 1
            with trio.move_on_after(HEARTBEAT_S):
                if not (data := await process.stdout.receive_some(_LINE_BYTES)):
                    return
                if DRAINED in data:
                    self._drained.set()
                self._missed = 0
        logger.error(
            "process %s has not responded for %g s and is being killed; its data is safe",
            self.name,
            self._missed * HEARTBEAT_S,
        )
        self.serving = None
        process.kill()

    async def _stop(self, process: trio.Process) -> None:
        """Stop the process if it is running, and wait for it to exit."""
        was_running = process.returncode is None
        if was_running:
            process.terminate()
        with trio.move_on_at(min(self._drain_began_s, trio.current_time()) + self._stop_timeout_s):
            await process.wait()
        if process.returncode is None:
            logger.warning(
                "process %s did not stop in time and is being killed; its data is safe", self.name
            )
            process.kill()
        code = await process.wait()
        for pipe in (process.stdin, process.stdout):
            assert pipe is not None
            await pipe.aclose()
        was_stopped = was_running or self._drain_began_s < inf
        if was_stopped and code > 0 and code != EXIT_REMOVED:
            raise WorkerFailed(
                f"{self.name} failed while stopping: see its log output for the reason"
            )


def _failure(name: str, code: int) -> Exception:
    if code == EXIT_REMOVED:
        return WorkerRemoved(f"the cluster refuses {name}: see its log output for the reason")
    text = f"{name} did not start: see its log output for the reason"
    return ConfigError([text]) if code == _EXIT_BAD_CONFIG else WorkerFailed(text)


def _describe_exit(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without `CHRONOS_*` variables; workers get their settings as flags."""
    return {name: value for name, value in environ.items() if not name.startswith(PREFIX)}
