"""The client's sources of nondeterminism: clock, randomness and network.

Tests inject their own `Seams` and stream factory. Sleeps and deadlines use the event loop's clock,
which tests can make virtual.
"""

import os
import random
import socket
import struct
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller
from threading import get_ident
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

import anyio
from anyio.abc import ByteStream, SocketAttribute

from chronosdb.client.runtime.asyncio_stream import on_asyncio

#: Opens a stream to (host, port); raises OSError when it cannot.
StreamFactory: TypeAlias = Callable[[str, int], Awaitable[ByteStream]]

#: The error numbers with which a resolver says that a name has no address.
UNKNOWN_NAME: Final = frozenset(
    {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)}
)

#: Returns the id of the current thread.
this_thread: Final[Callable[[], int]] = get_ident

#: The sockets that this process has opened to nodes.
_sockets: Final[WeakKeyDictionary[object, socket.socket]] = WeakKeyDictionary()


def _system_now_ms() -> int:
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Read the monotonic clock. Unlike the event loop's, any thread may read it."""
    return time.monotonic_ns() // 1_000_000


def system_uncounted_s() -> float:
    """Return the wall clock's lead over the monotonic clock."""
    return time.time() - time.monotonic()


def _this_process() -> tuple[str, int]:
    return socket.gethostname(), os.getpid()


@dataclass(frozen=True, slots=True)
class Seams:
    """The client's clock and random sources, replaceable in tests."""

    #: The wall clock, epoch ms: for `after=` and for the time part of new message ids.
    now_ms: Callable[[], int] = _system_now_ms
    #: n random bytes: for new message ids.
    random_bytes: Callable[[int], bytes] = os.urandom
    #: A float in [0, 1): jitter of back-off.
    unit: Callable[[], float] = random.random
    #: Waits until a handler's thread sets the event. Tests replace it, to keep virtual time from
    #: advancing meanwhile.
    wait_for_thread: Callable[[anyio.Event], Awaitable[None]] = methodcaller("wait")
    #: The host name and process id that a group member reports.
    process: Callable[[], tuple[str, int]] = _this_process
    #: Grows by the time that the monotonic clock misses, as it does while the machine is suspended.
    uncounted_s: Callable[[], float] = system_uncounted_s
    #: Timers of the same moment arrive one after another, so an idle worker waits this long for a
    #: more urgent one. It must be 0 if virtual time stops at an event's due time.
    gather_s: float = 0.003


def resolve_host(host: str) -> list[str]:
    """Return the IP addresses of `host`, in the system's order of preference. This blocks."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    # A link-local IPv6 address is usable only with the number of its interface.
    hosts = (f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else str(at[0]) for *_, at in found)
    return list(dict.fromkeys(hosts))


async def open_tcp(host: str, port: int) -> ByteStream:
    """Open a TCP connection, trying every IPv6 and IPv4 address of `host`."""
    stream = await on_asyncio(await anyio.connect_tcp(host, port))
    drop_in_forks(stream, stream.extra(SocketAttribute.raw_socket))  # noqa: S610 - not Django's
    return stream


def drop_in_forks(owner: object, connected: socket.socket) -> None:
    """Have forked children drop their copy of a socket, for as long as `owner` exists."""
    _sockets[owner] = connected


def _drop_inherited_sockets() -> None:
    """Give up a forked child's share of its parent's connections.

    Otherwise a node would not notice the parent's death while the child lives. The descriptors are
    replaced, not closed, because the inherited socket objects still own their numbers.
    """
    for inherited in list(_sockets.values()):
        with suppress(OSError), socket.socket() as placeholder:
            if inherited.fileno() >= 0:
                os.dup2(placeholder.fileno(), inherited.fileno(), inheritable=False)
    _sockets.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork.
    os.register_at_fork(after_in_child=_drop_inherited_sockets)


def discard_unsent_on_close(stream: ByteStream) -> None:
    """Make closing `stream` discard data that the peer has not received.

    Otherwise the kernel retransmits for minutes. After a network partition heals, a stale request
    could then delete a topic that has since been recreated.
    """
    held = stream.extra(SocketAttribute.raw_socket, None)  # noqa: S610 - not Django's extra()
    if held is not None:
        with suppress(OSError):  # It is closed already.
            held.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
