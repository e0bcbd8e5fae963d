"""A TCP stream for asyncio that yields to the event loop only when it must wait.

anyio's stream yields on every call and pauses the socket between reads, which adds several loop
iterations and system calls to each request.
"""

import asyncio
import os
import socket
from asyncio.trsock import TransportSocket
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, cast

import anyio
from anyio.abc import ByteStream, SocketAttribute

#: Pause reading once this many chunks (up to 256 KiB each) are buffered.
_MAX_UNREAD: Final = 4


class AsyncioStream(asyncio.Protocol, ByteStream):
    """A byte stream for one reader and one writer, created by `on_asyncio`."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._transport: asyncio.Transport
        self._unread: deque[bytes] = deque()
        #: Raised once the buffer is drained. Invariant: None while the connection is open.
        self._end: Exception | None = None
        self._writable = True
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        return {SocketAttribute.raw_socket: partial(self._transport.get_extra_info, "socket")}

    async def receive(self, max_bytes: int = 65536) -> bytes:
        while not self._unread:
            if self._end is not None:
                raise self._end
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        data = self._unread.popleft()
        if len(data) > max_bytes:
            self._unread.appendleft(data[max_bytes:])
            data = data[:max_bytes]
        self._transport.resume_reading()
        return data

    async def send(self, item: bytes) -> None:
        """Write `item` and wait until the kernel has accepted all of it."""
        if self._end is None:
            self._transport.write(item)
        while not self._writable and self._end is None:
            self._writer = asyncio.get_running_loop().create_future()
            await self._writer
        if self._end is not None:
            raise self._end

    async def send_eof(self) -> None:
        self._transport.write_eof()

    async def aclose(self) -> None:
        """Close the stream immediately, without flushing."""
        self._ended(anyio.ClosedResourceError())
        self._transport.abort()

    # ---- lending the socket ------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether the stream is open, and its reader has taken all data and waits for more."""
        return self._reader is not None and not self._reader.done()

    def lend(self) -> socket.socket:
        """Stop reading from an idle stream, and return a duplicate of its socket."""
        duplicate = self._socket.dup()
        self._transport.pause_reading()
        return duplicate

    def has_input(self) -> bool:
        """Return whether reading the lent socket would give data, its end or an error."""
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def take_back(self, unsent: bytes) -> None:
        """Resume reading, and write the bytes that the borrower could not."""
        self._transport.resume_reading()
        self._transport.write(unsent)

    # ---- called by the event loop ------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Disable write buffering, so that `send` applies backpressure immediately."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(0)

    def data_received(self, data: bytes) -> None:
        self._unread.append(data)
        if len(self._unread) >= _MAX_UNREAD:
            self._transport.pause_reading()
        _wake(self._reader)

    def eof_received(self) -> None:
        self._ended(anyio.EndOfStream())

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended(anyio.EndOfStream() if exc is None else exc)

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        _wake(self._writer)

    def _ended(self, why: Exception) -> None:
        self._end = self._end or why
        _wake(self._reader)
        _wake(self._writer)


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


async def on_asyncio(stream: ByteStream) -> ByteStream:
    """Move the socket of `stream` into an `AsyncioStream`. On trio, return `stream` itself."""
    held: object = stream.extra(SocketAttribute.raw_socket)  # noqa: S610 - not Django's extra()
    if not isinstance(held, TransportSocket):
        return stream
    loop = asyncio.get_running_loop()
    if os.name == "nt" and not isinstance(loop, asyncio.SelectorEventLoop):
        return stream  # A socket can be registered with a completion port only once.
    try:
        connected = held.dup()
    except OSError:  # Out of file descriptors: do not leak the original socket.
        await anyio.aclose_forcefully(stream)
        raise
    try:
        await anyio.aclose_forcefully(stream)
        return (await loop.create_connection(partial(AsyncioStream, connected), sock=connected))[1]
    except BaseException:
        connected.close()
        raise
