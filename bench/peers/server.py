"""Process management for the server of a compared system."""

import os
import pwd
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from bench.errors import BenchError
from bench.peers.peer import Peer

START_S_MAX: Final = 120.0
STOP_S_MAX: Final = 60.0
POLL_S: Final = 0.005

#: The working directory for companion processes run with `python -m`.
ROOT: Final = Path(__file__).parents[2]


class Server:
    """One peer's server on a directory of its own; `stop` or `kill` ends it."""

    def __init__(self, peer: Peer, home: Path) -> None:
        self._peer = peer
        self._home = home
        self._process: subprocess.Popen[bytes] | None = None
        self._helper: subprocess.Popen[bytes] | None = None

    def start(self, *, durable: bool) -> float:
        """Start the server on its directory and return the seconds until it was ready.

        Raises:
            BenchError: the server exited or was not ready within `START_S_MAX`.
        """
        started_s = time.monotonic()
        with (self._home / "log.txt").open("ab") as log:
            self._process = subprocess.Popen(
                self._peer.command(self._home, durable=durable),
                cwd=self._home,
                stdout=log,
                stderr=log,
                **as_owner(self._peer),
            )
        while not self._serves():
            if self._process.poll() is not None or time.monotonic() > started_s + START_S_MAX:
                self.kill()
                words = (self._home / "log.txt").read_text(errors="replace")[-500:]
                raise BenchError(f"{self._peer.name} did not start: {words}")
            time.sleep(POLL_S)
        took_s = time.monotonic() - started_s
        if (helper := self._peer.helper()) is not None:
            self._helper = subprocess.Popen(helper, cwd=ROOT)
        return took_s

    def stop(self) -> None:
        """Stop the server cleanly, or kill it after `STOP_S_MAX`."""
        assert self._process is not None, "the server was not started"
        self._end_helper()
        # SIGINT is PostgreSQL's fast shutdown, and a clean shutdown for the other systems.
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        """Kill the server and its descendants if they are still running."""
        self._end_helper()
        if self._process is None:
            return
        if self._process.poll() is None:
            for pid in reversed(_process_tree(self._process.pid)):
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
        self._process.wait()

    def rss_bytes(self) -> int:
        """Return the resident memory of all server processes, counting shared pages once."""
        assert self._process is not None, "the server was not started"
        total = 0
        for pid in _process_tree(self._process.pid):
            try:
                rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            except OSError:
                continue  # The process has exited.
            total += int(rollup.partition("\nPss:")[2].split()[0]) * 1024
        return total

    def cpu_s(self) -> float:
        """Return the CPU time used so far by all server processes, also those that have ended."""
        assert self._process is not None, "the server was not started"
        ticks = 0
        for pid in _process_tree(self._process.pid):
            with suppress(OSError):  # The process has exited.
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                ticks += sum(map(int, fields[11:15]))  # Its own times, and its reaped children's.
        return ticks / os.sysconf("SC_CLK_TCK")

    def _end_helper(self) -> None:
        if self._helper is not None:
            self._helper.kill()
            self._helper.wait()

    def _serves(self) -> bool:
        try:
            self._peer.ping()
        except OSError, BenchError:
            return False
        return True


def as_owner(peer: Peer) -> dict[str, Any]:
    """Return the subprocess arguments that run a program as the peer's required user."""
    name = peer.owner()
    return {} if name is None else {"user": name, "group": pwd.getpwnam(name).pw_gid}


def _process_tree(pid: int) -> list[int]:
    """Return the ids of a process and its descendants, ancestors first."""
    parents: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        parents.setdefault(int(fields[1]), []).append(int(stat.parent.name))
    found = [pid]
    for one in found:
        found.extend(parents.get(one, []))
    return found
