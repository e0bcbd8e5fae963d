"""The cables between nodes in a process of their own.

Whoever loads the nodes is busy for a tenth of a second at a time; what they say to each other must not
wait for that, or leases run out that nobody has struck at. Orders come in as lines of JSON; when they end,
so does the process.
"""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from typing import Final

import msgspec
import trio

from tests.process.cluster_network import Cables

_COMMAND: Final = (sys.executable, "-m", "tests.process.proxy_process")
#: Says that a port is listened on.
_DONE: Final = b"\n"


class CableProcess:
    """As `Cables`, from outside."""

    def __init__(self) -> None:
        self._process: trio.Process | None = None

    async def run(self, nursery: trio.Nursery) -> None:
        """Start the process; it ends with `nursery`."""
        run = partial(trio.run_process, stdin=subprocess.PIPE, stdout=subprocess.PIPE, check=False)
        self._process = await nursery.start(run, _COMMAND)

    def cut(self, sender: str, receiver: str) -> None:
        self._order("cut", sender, receiver)

    def mend(self) -> None:
        self._order("mend")

    async def forward(self, node: str, listen: int, port: int) -> None:
        """Carry what is said to `node` from now on; see `Cables.forward`."""
        self._order("forward", node, listen, port)
        assert self._process is not None
        assert self._process.stdout is not None
        assert await self._process.stdout.receive_some(1) == _DONE, "the cables' process ended"

    def _order(self, *words: str | int) -> None:
        assert self._process is not None
        assert isinstance(self._process.stdin, trio.lowlevel.FdStream)
        # A line is far smaller than a pipe: this neither waits nor writes a part.
        os.write(self._process.stdin.fileno(), msgspec.json.encode(words) + b"\n")


async def _obey() -> None:
    cables, orders = Cables(), b""
    async with trio.open_nursery() as nursery:
        async for some in trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())):
            *lines, orders = (orders + some).split(b"\n")
            for line in lines:
                match msgspec.json.decode(line):
                    case ["cut", sender, receiver]:
                        cables.cut(sender, receiver)
                    case ["mend"]:
                        cables.mend()
                    case ["forward", node, listen, port]:
                        await nursery.start(cables.forward, node, listen, port)
                        os.write(sys.stdout.fileno(), _DONE)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(_obey)
