"""Everything nondeterministic that a node touches, behind one frozen object.

Clock, disk, view store, network, threads and randomness come from here and from nowhere else (lint
forbids going round). Replace them, and a whole node runs inside one process under virtual time.
"""

from __future__ import annotations

import faulthandler
import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar, TypeVarTuple

import trio
from typing_extensions import override

from chronosdb.node.runtime.alarm import Alarm
from chronosdb.node.runtime.clock import Clock
from chronosdb.node.runtime.streams import Stream, TcpListener, open_listeners
from chronosdb.node.runtime.threads import WorkerThreads
from chronosdb.raft import LATEST_LEVEL
from chronosdb.wal import Disk, KeyValue, LevelKV, OsDisk

logger = logging.getLogger(__name__)

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

Listeners = Sequence[trio.abc.Listener[Stream]]


class Threads(Protocol):
    """Runs blocking work (a write and its fsync, a LevelDB batch) beside the event loop."""

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """`function(*args)`; not abandoned on cancellation, since the disk does not stop either."""
        ...


class Network(Protocol):
    """Opens sockets: those that listen, and, to other nodes, those that dial."""

    async def listen(self, host: str, port: int) -> Listeners:
        """Raises OSError when the address cannot be had."""
        ...

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        """Raises OSError when nobody answers there."""
        ...


@contextmanager
def address_in_errors(address: str) -> Iterator[None]:
    """Lets an OSError say which address cannot be had; the system's own message does not."""
    try:
        yield
    except* OSError as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        assert isinstance(error, OSError)
        raise OSError(
            f"cannot listen on {address}: {error.strerror or error}; choose another address, or"
            " stop what uses it"
        ) from None


def bound_address(listener: object, configured: str) -> str:
    """Where a listener really listens: where the port is 0 the system chose one."""
    return listener.address if isinstance(listener, TcpListener) else configured


def advertised_address(listener: object, configured: str) -> str:
    """Return the configured host with the bound port: a name may resolve differently after a restart."""
    host, _, _ = configured.rpartition(":")
    _, _, port = bound_address(listener, configured).rpartition(":")
    return f"{host}:{port}"


class TcpNetwork(Network):
    """Real sockets."""

    @override
    async def listen(self, host: str, port: int) -> Listeners:
        return [TcpListener(one) for one in await open_listeners(host, port)]

    @override
    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        try:
            return await trio.open_tcp_stream(host, port)
        except (UnicodeError, OverflowError) as error:
            # Not even asked for: "n4..lan" is no name, nor is 10**20 a port.
            raise OSError(f"{host!r} and {port} cannot be dialled: {error}") from error


def _open_level_kv(path: str, write_buffer_bytes: int) -> KeyValue:
    store = LevelKV.open_or_rebuild(path, write_buffer_bytes=write_buffer_bytes)
    if store.rebuilt:
        logger.warning("the views in %s were damaged; they are rebuilt from the logs", path)
    return store


@contextmanager
def _record_crashes(path: str) -> Iterator[None]:
    """Send faulthandler's report to a file that only a killed process leaves behind."""
    with ExitStack() as stack:
        with suppress(OSError):  # The report then goes to standard error.
            faulthandler.enable(stack.enter_context(Path(path).open("wb")))
            stack.callback(_stop_recording_crashes, path)
        yield


def _stop_recording_crashes(path: str) -> None:
    faulthandler.enable()
    with suppress(OSError):
        Path(path).unlink()


@dataclass(frozen=True, slots=True)
class Environment:
    """The world as a node sees it. The defaults are the real one."""

    clock: Clock = field(default_factory=lambda: Clock(alarm=Alarm()))
    disk: Disk = field(default_factory=OsDisk)
    threads: Threads = field(default_factory=WorkerThreads)
    network: Network = field(default_factory=TcpNetwork)
    #: The highest feature level that the node supports; a lower one stands in for an older version.
    supported_level: int = field(default=LATEST_LEVEL, kw_only=True)
    #: Jitter and new ids; a seeded one makes a run repeatable.
    random: random.Random = field(default_factory=random.SystemRandom)
    #: (path, write buffer bytes) → the view store; damaged files are replaced by an empty store.
    open_views: Callable[[str, int], KeyValue] = _open_level_kv
    #: Removes the view store at a path.
    discard_views: Callable[[str], None] = LevelKV.destroy
    #: Inside this context, a fatal signal such as SIGBUS leaves a report in the file at a path.
    record_crashes: Callable[[str], AbstractContextManager[object]] = _record_crashes
