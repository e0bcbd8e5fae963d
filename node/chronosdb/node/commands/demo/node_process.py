"""A node subprocess that can be stopped, killed and restarted on the same address."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Self

import trio

from chronosdb.client.cli.exits import Failure
from chronosdb.node.runtime.environment import TcpNetwork, bound_address

_NODE: Final = (sys.executable, "-P", "-m", "chronosdb.node")
#: Precedes the address in the line that a node prints when it is ready.
_READY: Final = b" ready on "
_ANY_PORT: Final = "127.0.0.1:0"
_READ_BYTES: Final = 4096


class NodeDied(Failure):
    """A node exited before it was ready. `node_code` is its exit code."""

    def __init__(self, code: int, stderr: str) -> None:
        super().__init__(f"the node exited with code {code}: {stderr.strip() or 'no output'}")
        self.node_code = code


class NodeStuck(Failure):
    """A node did not become ready or exit in time, and was killed."""


class NodeProcess:
    """A restartable node process on one data directory. `async with` kills it on exit.

    The node's stderr is appended to `log`. `wrapper` is a command prefix; it must `exec` the node,
    so that signals reach the node.
    """

    def __init__(
        self,
        data_dir: Path,
        log: Path,
        options: Sequence[str] = (),
        *,
        wrapper: Sequence[str] = (),
    ) -> None:
        self.data_dir = data_dir
        self.log = log
        self.options = tuple(options)
        self.wrapper = tuple(wrapper)
        #: The client address. It is reused after a restart, so that clients can reconnect.
        self.address = _ANY_PORT
        self._process: trio.Process | None = None
        #: The offset in `log` at which the latest process's output starts.
        self._log_start = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        with trio.CancelScope(shield=True):
            await self.kill()

    @property
    def pid(self) -> int:
        """The id of the most recently started process."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the node process is running."""
        return self._process is not None and self._process.returncode is None

    async def start(self, timeout_s: float = 30.0) -> None:
        """Start the node and wait until it is ready.

        Raises:
            NodeDied: the node exited before it was ready.
            NodeStuck: the node was not ready within `timeout_s`.
        """
        await self.launch()
        with trio.move_on_after(timeout_s):
            await self.serving()
            return
        await self.kill()
        raise NodeStuck(f"the node was not ready within {timeout_s:g} s: {self.log_text().strip()}")

    async def launch(self) -> None:
        """Start the process without waiting for it to become ready."""
        assert not self.running
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self._process = await _open(self._command(), log.fileno())

    async def serving(self) -> None:
        """Wait until the launched node is ready. Raise NodeDied if it exits first."""
        assert self._process is not None
        output = self._process.stdout
        assert output is not None
        line = b""
        while not line.endswith(b"\n"):
            chunk = await output.receive_some(_READ_BYTES)
            if not chunk:
                raise NodeDied(await self._process.wait(), self.log_text())
            line += bytes(chunk)
        self.address = line.partition(_READY)[2].decode().strip()

    async def kill(self) -> None:
        """Send SIGKILL if the node is running, and wait for it to exit."""
        if self.running:
            assert self._process is not None
            self._process.kill()
            await self._process.wait()
        await self._close_stdout()

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the running node."""
        assert self._process is not None
        self._process.send_signal(number)

    async def stop(self, number: signal.Signals = signal.SIGTERM, timeout_s: float = 15.0) -> int:
        """Signal the node to stop and return its exit code. Raise NodeStuck on timeout."""
        self.send(number)
        return await self.ended(timeout_s)

    async def ended(self, timeout_s: float = 15.0) -> int:
        """Wait for the node to exit and return its exit code (-N if killed by signal N).

        Raises:
            NodeStuck: the node did not exit within `timeout_s`.
        """
        assert self._process is not None
        with trio.move_on_after(timeout_s):
            code = await self._process.wait()
            await self._close_stdout()
            return code
        await self.kill()
        raise NodeStuck(f"the node did not exit within {timeout_s:g} s: {self.log_text().strip()}")

    def log_text(self) -> str:
        """Return the stderr output of the most recently started process."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def _command(self) -> list[str]:
        places = ("--data-dir", str(self.data_dir), "--listen", self.address)
        return [*self.wrapper, *_NODE, *places, *self.options]

    async def _close_stdout(self) -> None:
        if self._process is not None and self._process.stdout is not None:
            await self._process.stdout.aclose()


async def free_address() -> str:
    """Return a loopback address whose port is free now."""
    [listener] = await TcpNetwork().listen("127.0.0.1", 0)
    async with listener:
        return bound_address(listener, _ANY_PORT)


async def _open(command: Sequence[str], stderr: int) -> trio.Process:
    start = partial(trio.lowlevel.open_process, stdout=subprocess.PIPE, stderr=stderr)
    return await start(command, stdin=subprocess.DEVNULL, env=_environment(os.environ))


def _environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` without CHRONOS_* variables, so that only flags configure the node."""
    return {name: value for name, value in environ.items() if not name.startswith("CHRONOS_")}
