"""Application processes, such as workers and web servers, that use a node."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from textwrap import dedent
from typing import Self

import trio

from chronosdb.client import connect
from tests.process.conftest import StartNode

PRELUDE = """
import contextlib, gc, os, sys, threading, time
from chronosdb.client import ConnectionLost
from chronosdb.client.sync import connect
address = sys.argv[1].replace("127.0.0.1", "localhost")
db = connect(address)
db.create_topic("t")
"""


class Program:
    """A script of this environment, which is killed with its children when the block ends."""

    def __init__(
        self,
        directory: Path,
        server: str,
        script: str,
        *arguments: str,
        wrapper: tuple[str, ...] = (),
    ) -> None:
        self._home = tempfile.TemporaryDirectory()
        self._output = Path(self._home.name, "output")
        home = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), self._home.name)
        with self._output.open("ab") as output:
            self.process = subprocess.Popen(
                [*wrapper, Path(sys.executable).with_name(script), *arguments],
                cwd=directory,
                env=os.environ | home | {"CHRONOS_SERVER": server, "PYTHONUNBUFFERED": "1"},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self._home.cleanup()

    @property
    def output(self) -> str:
        return self._output.read_text()

    async def prints(self, text: str, times: int = 1) -> None:
        with trio.move_on_after(30):
            while self.output.count(text) < times and self.process.poll() is None:  # noqa: ASYNC110
                await trio.sleep(0.02)
        assert self.output.count(text) >= times, self.output

    async def exits(self, code: int = 0) -> None:
        assert await trio.to_thread.run_sync(self.process.wait, 20) == code, self.output

    async def stop(self) -> None:
        """Send SIGTERM, and expect the exit code 0."""
        self.process.terminate()
        await self.exits()


async def run(start_node: StartNode, program: str, first: str = "") -> tuple[str, int]:
    """Run a program that must exit with 0; return its stderr and the number of pending events."""
    node = await start_node()
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c"]
    command += [first + PRELUDE + dedent(program), node.address]
    with trio.fail_after(60):
        done = await trio.run_process(command, capture_stderr=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    async with connect(node.address) as db:
        return done.stderr.decode(), await db.count_pending("t")
