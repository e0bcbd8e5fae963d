"""A real `chronos-node`, in a process of its own."""

import os
import selectors
import subprocess
import sys
import sysconfig
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import IO, Final, Self

from bench.errors import BenchError
from bench.host import free_ports, resident_bytes

START_S_MAX: Final = 600.0
STOP_S_MAX: Final = 60.0

#: Precedes the address in the line that a node prints when it is ready.
_READY: Final = b" ready on "
_USUAL_OPTIONS: Final = ("--listen", "127.0.0.1:0", "--http", "off", "--log-level", "warning")


class NodeProcess:
    """A node process on `directory`, with default settings except for ports and log level.

    As a context manager, it kills the node on exit.
    """

    def __init__(
        self,
        directory: Path,
        options: Sequence[str] = (),
        shift_ms: int = 0,
        checkout: Path | None = None,
    ) -> None:
        """Start the node with additional `options`, and wait until it is ready.

        With `checkout`, run the node that is installed in its `.venv`.

        Raises:
            BenchError: the node exited or was not ready within `START_S_MAX`.
        """
        #: How far the wall clock of the node is ahead of the real one.
        self.shift_ms = shift_ms
        self._checkout = checkout
        self._errors = directory / "stderr.txt"
        self.data_dir = directory / "data"
        #: The node's flags, which the commands that work on its directory also take.
        self.settings = ["--data-dir", str(self.data_dir), *_USUAL_OPTIONS, *options]
        self.start()

    def start(self, *options: str) -> None:
        """Start the node, on the same address as before, and with `options` for this once."""
        started_s = time.monotonic()
        command = [*_program(self.shift_ms, self._checkout), *self.settings, *options]
        with self._errors.open("ab") as errors:
            self._process = subprocess.Popen(command, stdout=-1, stderr=errors)
        try:
            #: HOST:PORT for clients.
            self.address = self._await_address()
        except BaseException:
            self.kill()
            raise
        #: Time from process start until the node was ready.
        self.ready_s = time.monotonic() - started_s
        self.settings += ["--listen", self.address]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.kill()

    def check_running(self) -> None:
        """Raise BenchError, with the end of its log, if the node has exited."""
        if (code := self._process.poll()) is not None:
            raise BenchError(f"the node exited with {code}: {self._stderr_tail()}")

    def stop(self) -> float:
        """Stop the node with SIGTERM and return the seconds it took.

        Raises:
            BenchError: the node did not stop in time, or exited with an error.
        """
        started_s = time.monotonic()
        self._process.terminate()
        try:
            code = self._process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            raise BenchError(f"the node did not stop within {STOP_S_MAX:g} s") from None
        finally:
            self.kill()  # This also closes the pipe, which the next `start` replaces.
        if code != 0:
            raise BenchError(f"the node exited with {code}: {self._stderr_tail()}")
        return time.monotonic() - started_s

    def kill(self) -> None:
        """Kill the node with SIGKILL if it is still running."""
        workers = self.worker_pids() if self._process.poll() is None else []
        self._process.kill()
        self._process.wait()
        # Workers end with their supervisor, but write to the directory until then.
        while any(map(resident_bytes, workers)):
            time.sleep(0.01)
        assert self._process.stdout is not None, "stdout is a pipe"
        self._process.stdout.close()

    @property
    def pid(self) -> int:
        """The node's process id."""
        return self._process.pid

    def cpu_s(self) -> float:
        """Return the CPU time used so far by all of the node's threads."""
        return cpu_s(self._process.pid)

    def cpu_s_by_process(self) -> list[float]:
        """Return the CPU time used so far by this process, and then by each of its workers."""
        return [cpu_s(pid) for pid in (self.pid, *self.worker_pids())]

    def worker_pids(self) -> list[int]:
        """Return the process ids of the node's workers; there are none without `--workers`."""
        children = Path(f"/proc/{self.pid}/task").glob("*/children")
        return sorted(int(pid) for path in children for pid in path.read_text().split())

    def wait_until_idle(self, timeout_s: float = 30) -> None:
        """Wait for the work that follows a start, such as filling the timing wheel."""
        for _ in range(int(timeout_s / 0.3)):
            before_s = self.cpu_s()
            time.sleep(0.3)
            if self.cpu_s() - before_s < 0.03:
                return

    def rss_bytes(self) -> int:
        """Return the node's current resident memory."""
        return resident_bytes(self.pid)

    def peak_rss_bytes(self) -> int:
        """Return the most memory that was resident since the start."""
        return resident_bytes(self.pid, "VmHWM")

    def open_files(self) -> int:
        """Return the number of the node's files and connections."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))  # noqa: PTH208 - paths are slow to build

    def io_counters(self) -> dict[str, int]:
        """Return the counters of /proc/PID/io by name."""
        lines = Path(f"/proc/{self.pid}/io").read_text().splitlines()
        return {name: int(value) for name, value in (line.split(":") for line in lines)}

    def log_text(self) -> str:
        """Return the node's standard error."""
        return self._errors.read_text(errors="replace")

    def _await_address(self) -> str:
        output = self._process.stdout
        assert output is not None, "stdout is a pipe"
        deadline_s = time.monotonic() + START_S_MAX
        while line := _line_before(output, deadline_s):
            if _READY in line:
                return line.partition(_READY)[2].strip().decode()
        raise BenchError(f"the node did not start: {self._stderr_tail()}")

    def _stderr_tail(self) -> str:
        lines = self.log_text().splitlines()
        return " / ".join(lines[-3:]) or "it wrote nothing to standard error"


def worker_options(workers: int) -> list[str]:
    """Return the options of a standalone node with this many workers, on free ports."""
    if workers == 1:
        return []
    peers = f"127.0.0.1:{free_ports(workers)[0]}"
    return ["--workers", str(workers), "--workers-port", "0", "--peer-listen", peers]


def addresses(nodes: Sequence[NodeProcess]) -> str:
    """Return the nodes' addresses as `connect` takes them."""
    return ",".join(node.address for node in nodes)


def cpu_s(pid: int) -> float:
    """Return a process's CPU time over all threads, with microsecond resolution.

    Linux derives the id of a process's CPU clock from its pid; Python lacks clock_getcpuclockid(3).
    /proc/PID/stat has only 10 ms resolution.
    """
    return time.clock_gettime(~pid << 3 | 2)


def _program(shift_ms: int, checkout: Path | None) -> list[str]:
    if checkout is not None:
        assert not shift_ms, "only this checkout's clock can be shifted"
        return [str(checkout / ".venv/bin/chronos-node")]
    if shift_ms:
        script = Path(__file__).with_name("shifted_node.py")
        return [sys.executable, "-P", str(script), str(shift_ms)]
    return [str(Path(sysconfig.get_path("scripts")) / "chronos-node")]


def _line_before(output: IO[bytes], deadline_s: float) -> bytes:
    """Read the next line, or return b"" at the deadline."""
    with selectors.DefaultSelector() as selector:
        selector.register(output, selectors.EVENT_READ)
        ready = selector.select(max(0.0, deadline_s - time.monotonic()))
    return output.readline() if ready else b""
