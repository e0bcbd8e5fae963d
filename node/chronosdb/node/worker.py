"""A worker process: a node that labels its log lines and exits with its supervisor.

Only the supervisor runs `python -m chronosdb.node.worker`. Standard input is a pipe that is never
written to. The worker prints one line on standard output when it is ready, and then heartbeats
from its event loop.
"""

import fcntl
import os
import select
import signal
import sys
from contextlib import suppress
from functools import partial

import msgspec
import trio

from chronosdb.node.app.node import StartedNode
from chronosdb.node.configuration.config import Config, node_command
from chronosdb.node.main import run_service
from chronosdb.node.processes.link import LINK_DECODER, LINK_VARIABLE
from chronosdb.node.processes.ready_message import HEARTBEAT, HEARTBEAT_S, ReadyMessage
from chronosdb.node.processes.supervised import SupervisedNode
from chronosdb.node.runtime.disk.threads import start_daemon
from chronosdb.node.runtime.resources import gc_tuning


class _Announcement:
    def started(self, value: StartedNode | None = None) -> None:
        assert value is not None
        gc_tuning.freeze_heap()
        line = msgspec.json.encode(ReadyMessage(value.address, value.http))
        sys.stdout.buffer.write(line + b"\n")
        sys.stdout.buffer.flush()
        trio.lowlevel.spawn_system_task(_send_heartbeats, sys.stdout.fileno())


async def _send_heartbeats(pipe: int) -> None:
    with suppress(trio.BrokenResourceError):  # The supervisor is gone.
        async with trio.lowlevel.FdStream(os.dup(pipe)) as stream:
            while True:
                await trio.sleep(HEARTBEAT_S)
                await stream.send_all(HEARTBEAT)


def _report(news: bytes) -> None:
    with suppress(OSError):  # The supervisor is gone, or does not read.
        sys.stdout.buffer.write(news)
        sys.stdout.buffer.flush()


def main() -> None:
    """Run a worker process."""
    exit_on_pipe_close(sys.stdin.fileno())
    node_command(_run)()


def exit_on_pipe_close(pipe: int) -> None:
    """Have the kernel terminate this process when the other end of `pipe` closes.

    The exit is immediate: acknowledged writes are on disk, and the next supervisor needs the ports
    and directories. An unhandled signal works even if the event loop is stuck. PR_SET_PDEATHSIG is
    unsuitable because it tracks the parent thread rather than the parent process. macOS and the
    BSDs ignore SIGIO by default, so a thread watches the pipe as well.
    """
    start_daemon("supervisor pipe", lambda: _exit_at_end(pipe))
    signal.signal(signal.SIGIO, signal.SIG_DFL)
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    flags = fcntl.fcntl(pipe, fcntl.F_GETFL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, flags | os.O_ASYNC)


def _exit_at_end(pipe: int) -> None:
    select.select([pipe], [], [])  # Nothing is ever written, so readable means closed.
    os.kill(os.getpid(), signal.SIGKILL)


def _run(config: Config) -> None:
    link = LINK_DECODER.decode(os.environ[LINK_VARIABLE])
    node = partial(SupervisedNode, config, link, _report)
    run_service(config, node, _Announcement(), worker=config.node_id)


if __name__ == "__main__":
    main()
