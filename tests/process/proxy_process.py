"""Run the peer proxies in a separate process.

The load generator can block for 100 ms at a time, which would delay peer traffic and expire node
leases. The process reads JSON commands from stdin and exits at EOF.
"""

import os
import subprocess
import sys
from functools import partial
from typing import Final

import msgspec
import trio

from tests.process.cluster_network import Cables

_COMMAND: Final = (sys.executable, "-m", "tests.process.proxy_process")
#: The reply that confirms a proxy is listening.
_DONE: Final = b"\n"


class CableProcess:
    """A handle that controls the peer proxies in a subprocess."""

    def __init__(self) -> None:
        self._process: trio.Process | None = None

    async def run(self, nursery: trio.Nursery) -> None:
        """Start the process; it ends with `nursery`."""
        run = partial(trio.run_process, stdin=subprocess.PIPE, stdout=subprocess.PIPE, check=False)
        self._process = await nursery.start(run, _COMMAND)

    def use_tls(self, ca: str, cert: str, key: str) -> None:
        self._order("tls", ca, cert, key)

    def cut(self, sender: str, receiver: str) -> None:
        self._order("cut", sender, receiver)

    def mend(self) -> None:
        self._order("mend")

    async def forward(self, node: str, listen: int, port: int) -> None:
        """Start a proxy from port `listen` to the node's `port`."""
        self._order("forward", node, listen, port)
        assert self._process is not None
        assert self._process.stdout is not None
        assert await self._process.stdout.receive_some(1) == _DONE, "the proxy process exited"

    def _order(self, *words: str | int) -> None:
        assert self._process is not None
        assert isinstance(self._process.stdin, trio.lowlevel.FdStream)
        # A line is far smaller than the pipe buffer, so the write is atomic and does not block.
        os.write(self._process.stdin.fileno(), msgspec.json.encode(words) + b"\n")


async def _serve_commands() -> None:
    cables = Cables()
    orders = b""
    async with trio.open_nursery() as nursery:
        async for some in trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())):
            *lines, orders = (orders + some).split(b"\n")
            for line in lines:
                match msgspec.json.decode(line):
                    case ["cut", sender, receiver]:
                        cables.cut(sender, receiver)
                    case ["tls", ca, cert, key]:
                        cables.use_tls(ca, cert, key)
                    case ["mend"]:
                        cables.mend()
                    case ["forward", node, listen, port]:
                        await nursery.start(cables.forward, node, listen, port)
                        os.write(sys.stdout.fileno(), _DONE)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(_serve_commands)
