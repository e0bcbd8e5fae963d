"""Where everything nondeterministic enters the client: clock, randomness, network.

A test hands in its own `Seams` and stream factory; nothing else in the client knows the difference.
Waits and deadlines use the event loop's clock, which a test can make virtual.
"""

from __future__ import annotations

import ipaddress
import os
import random
import socket
import struct
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from threading import get_ident
from typing import Final, TypeAlias

import anyio
from anyio.abc import ByteStream, SocketAttribute

from chronosdb.client.runtime.asyncio_stream import on_asyncio

#: Opens a stream to (host, port); raises OSError when it cannot.
StreamFactory: TypeAlias = Callable[[str, int], Awaitable[ByteStream]]

#: Returns the IP addresses of a host; raises OSError when it cannot.
Resolver: TypeAlias = Callable[[str], Awaitable[list[str]]]

#: Which thread asks.
this_thread: Final[Callable[[], int]] = get_ident


def _system_now_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class Seams:
    """The client's sources of time and chance."""

    #: The wall clock, epoch ms: for `after=` and for the time part of new message ids.
    now_ms: Callable[[], int] = _system_now_ms
    #: n random bytes: for new message ids.
    random_bytes: Callable[[int], bytes] = os.urandom
    #: A float in [0, 1): jitter of back-off.
    unit: Callable[[], float] = random.random


async def resolve_host(host: str) -> list[str]:
    """Return the IP addresses of `host`, in the system's order of preference."""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    found = await anyio.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(address[0] for *_, address in found))


async def open_tcp(host: str, port: int) -> ByteStream:
    """A TCP connection; tries every address of `host`, IPv6 and IPv4."""
    return await on_asyncio(await anyio.connect_tcp(host, port))


def discard_unsent_on_close(stream: ByteStream) -> None:
    """Let closing `stream` take back what it has sent and its peer has not got.

    Otherwise the system goes on sending it, for minutes: once a network is mended, a topic would be deleted
    that was deleted by way of another node, and made anew, long ago.
    """
    held = stream.extra(SocketAttribute.raw_socket, None)  # noqa: S610 - this is not Django's
    if held is not None:
        with suppress(OSError):  # It is closed already.
            held.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
