"""Everything nondeterministic that a node touches, behind one frozen object.

The clock, disk, key-value store, network, threads and randomness all come from here; a lint check
forbids direct access. Replacing them runs a whole node in-process under virtual time.
"""

import faulthandler
import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Final, Protocol, override

import trio

from chronosdb import wal
from chronosdb.client.runtime.names import DENIED_KEEP_S, NODE_NAMES, Names
from chronosdb.client.runtime.race import Race
from chronosdb.node.runtime.clocks.clock import Clock, system_clock
from chronosdb.node.runtime.disk.async_fsync import OnEnded
from chronosdb.node.runtime.disk.disk_watch import DiskWatch, WatchedDisk
from chronosdb.node.runtime.disk.threads import WorkerThreads
from chronosdb.node.runtime.disk.watched_views import WatchedViews
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.node.runtime.network.streams import Stream, TcpListener, TcpStream, open_listeners
from chronosdb.node.runtime.scheduling.admission import Admission
from chronosdb.node.runtime.scheduling.forwarding_hold import ForwardingHold
from chronosdb.node.runtime.scheduling.heavy_work import HeavyWork
from chronosdb.raft import LATEST_LEVEL
from chronosdb.wal import Disk, KeyValue
from chronosdb.wal.disk import File

logger = logging.getLogger(__name__)


#: How long an answer of `resolve` stands in for a slow lookup. Unlike a peer, a user's host may not
#: prove who it is, so an old address must not be used for long.
_ANSWER_KEEP_S: Final = 120.0

Listeners = Sequence[trio.abc.Listener[Stream]]


class Threads(Protocol):
    """Runs blocking work, such as an fsync or a LevelDB batch, off the event loop."""

    async def run[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function(*args)` in a thread and wait for it to finish, even if cancelled."""
        ...

    async def run_urgent[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `function` as `run` does, but ahead of the calls that wait for a thread."""
        ...

    def start_commit(self, write: Callable[[], None], done: OnEnded, *, block: bool) -> None:
        """Run `write` in a thread, one at a time, and then call `done` on the event loop.

        With `block`, the event loop waits a few milliseconds for the thread. If the write ends
        within that time, `done` is called before this returns.
        """
        ...

    def loop_cpu_s(self) -> float:
        """Return the CPU time that the event loop's thread has used."""
        ...

    def process_cpu_s(self) -> float:
        """Return the CPU time that all threads have used."""
        ...

    def can_start_sync(self) -> bool:
        """Tell whether a file can be synced without a thread."""
        ...

    def start_sync(self, file: File, done: OnEnded) -> bool:
        """Begin an fdatasync without a thread, and call `done` on the event loop when it has ended.

        One such sync runs at a time. Return False if it could not be started.
        """
        ...

    def read_on_loop(self, read: Callable[[], None]) -> None:
        """Run `read` for code on the event loop, which blocks for it only briefly.

        Raises:
            ReadNeeded: the read is slow. Awaiting the exception's `read` completes it.
        """
        ...


class Network(Protocol):
    """Opens listening sockets and outgoing connections."""

    async def listen(self, host: str, port: int) -> Listeners:
        """Listen on an address; raise OSError if it cannot be bound."""
        ...

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        """Connect to an address, or raise OSError: ConnectionRefusedError if its port is closed."""
        ...

    async def resolve(self, host: str) -> list[str]:
        """Return a host's IP addresses, the preferred one first; raise OSError if it has none."""
        ...


@contextmanager
def address_in_errors(address: str) -> Iterator[None]:
    """Add the address to an OSError raised while binding; the system's message omits it."""
    try:
        yield
    except* OSError as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        assert isinstance(error, OSError)
        raise OSError(
            f"cannot listen on {address}: {error.strerror or error}; choose another address, or"
            " stop the process that uses it"
        ) from None


def bound_address(listener: object, configured: str) -> str:
    """Return a listener's actual address, including the port that the system chose for port 0."""
    return listener.address if isinstance(listener, TcpListener) else configured


def advertised_address(listener: object, configured: str) -> str:
    """Return the address to advertise: the configured host, unresolved, with the bound port."""
    host, _, _ = configured.rpartition(":")
    _, _, port = bound_address(listener, configured).rpartition(":")
    return f"{host}:{port}"


class TcpNetwork(Network):
    """The network implementation that uses real TCP sockets."""

    def __init__(self) -> None:
        #: Apart from the nodes' names, so that stalled lookups of users' hosts cannot hold those up.
        self._names = Names(_ANSWER_KEEP_S)

    @override
    async def listen(self, host: str, port: int) -> Listeners:
        return [TcpListener(listener) for listener in await open_listeners(host, port)]

    @override
    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        # Peers prove their identity, so a name's former address is safe to try.
        addresses = await NODE_NAMES.look_up(host).addresses(denied_keep_s=DENIED_KEEP_S)
        return await open_first(_open_tcp, addresses, port)

    @override
    async def resolve(self, host: str) -> list[str]:
        return await self._names.look_up(host).addresses()


async def open_first(
    open_stream: Callable[[str, int], Awaitable[trio.abc.HalfCloseableStream]],
    addresses: Sequence[str],
    port: int,
) -> trio.abc.HalfCloseableStream:
    """Connect to the first of a host's IP addresses that answers, or raise OSError."""
    race: Race[trio.abc.HalfCloseableStream, OSError] = Race(
        OSError, trio.aclose_forcefully, itemgetter(-1)
    )
    return await race.staggered([partial(open_stream, address, port) for address in addresses])


async def _open_tcp(address: str, port: int) -> TcpStream:
    try:
        stream = TcpStream(await trio.open_tcp_stream(address, port))
    except OverflowError as error:
        raise OSError(f"cannot connect to host {address!r}, port {port}: {error}") from error
    except OSError as error:
        # trio wraps the error of each attempt, and here there is one.
        cause = error.__cause__
        if isinstance(cause, ExceptionGroup) and cause.subgroup(ConnectionRefusedError):
            raise ConnectionRefusedError(str(error)) from error
        raise
    stream.redial = partial(_open_tcp, address, port)
    return stream


# `wal` imports OsDisk and LevelKV on first use, which must not happen when this module is imported.
def _os_disk() -> Disk:
    return wal.OsDisk()


def _destroy_level_kv(path: str) -> None:
    wal.LevelKV.destroy(path)


def _open_level_kv(path: str, write_buffer_bytes: int) -> KeyValue:
    store = wal.LevelKV.open_or_rebuild(path, write_buffer_bytes=write_buffer_bytes)
    if store.rebuilt:
        logger.warning(
            "the LevelDB indexes in %s were corrupt; they are rebuilt from the logs", path
        )
    return store


@contextmanager
def _record_crashes(path: str) -> Iterator[None]:
    """Write the traceback of a fatal signal to the file `path`, which a normal exit deletes."""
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
    """A node's access to the outside world. The defaults are the real implementations."""

    clock: Clock = field(default_factory=system_clock)
    disk: Disk = field(default_factory=_os_disk)
    threads: Threads = field(default_factory=WorkerThreads)
    network: Network = field(default_factory=TcpNetwork)
    #: The highest supported feature level; tests lower it to imitate an older version.
    supported_level: int = field(default=LATEST_LEVEL, kw_only=True)
    #: The source of jitter and new ids; seed it to make a run repeatable.
    random: random.Random = field(default_factory=random.SystemRandom)
    #: Opens the view store, given a path and write buffer size; a corrupt store is emptied.
    open_views: Callable[[str, int], KeyValue] = _open_level_kv
    #: Removes the view store at a path.
    discard_views: Callable[[str], None] = _destroy_level_kv
    #: Inside this context, a fatal signal such as SIGBUS leaves a report in the file at a path.
    record_crashes: Callable[[str], AbstractContextManager[object]] = _record_crashes
    #: Times the writes to `disk`. It sees them only in an environment that `watched` has returned.
    disk_watch: DiskWatch = field(default_factory=DiskWatch, kw_only=True)
    #: Schedules heavy work on `threads`.
    heavy: HeavyWork = field(init=False)
    #: Paces the new work of all entrances.
    admission: Admission = field(init=False, default_factory=Admission)
    #: Slows the HTTP entrance down when other nodes are slow.
    forwarding: ForwardingHold = field(init=False)
    #: Whether the process is starting, serving or stopping.
    life: LifeCycle = field(init=False, default_factory=LifeCycle)

    def __post_init__(self) -> None:
        object.__setattr__(self, "heavy", HeavyWork(self.threads))
        object.__setattr__(self, "forwarding", ForwardingHold(self.admission))

    def watched(self) -> Environment:
        """Return this environment with a new `disk_watch`, which sees every write to the disk."""
        watch = DiskWatch(self.threads.read_on_loop)

        def open_views(path: str, write_buffer_bytes: int) -> KeyValue:
            return WatchedViews(self.open_views(path, write_buffer_bytes), watch)

        disk = WatchedDisk(self.disk, watch)
        return replace(self, disk=disk, open_views=open_views, disk_watch=watch)
