"""Passes accepted connections to another process, as descriptors over a Unix socket."""

import array
import logging
import socket
import sys
from contextlib import suppress
from typing import Final, override

import trio

from chronosdb.node.runtime.network.streams import StreamListener, TcpStream

logger = logging.getLogger(__name__)

#: macOS can drop a socket whose sender closes it before the receiver has taken it.
_IS_RELIABLE: Final = sys.platform != "darwin"
_DESCRIPTOR_BYTES: Final = array.array("i").itemsize


async def peek(connection: TcpStream, size: int, timeout_s: float) -> bytes:
    """Return up to `size` bytes that a client has sent, and leave them to be read; b"" if none."""
    with trio.move_on_after(timeout_s), suppress(OSError):
        await trio.lowlevel.wait_readable(connection.raw_socket)
        return connection.receive_now(size, peek=True)
    return b""


class ConnectionSender:
    """One process's end of a new channel. The receiving process inherits `far_end`."""

    def __init__(self) -> None:
        self._near, self.far_end = socket.socketpair()
        self._near.setblocking(False)

    def send(self, connection: TcpStream) -> bool:
        """Pass a connection on without waiting. Return False if the receiver cannot take it."""
        if not _IS_RELIABLE:
            return False
        try:
            socket.send_fds(self._near, [b"c"], [connection.raw_socket.fileno()])
        except OSError:
            return False
        return True

    def close(self) -> None:
        """Close both ends."""
        self._near.close()
        self.far_end.close()


class ConnectionReceiver(StreamListener):
    """A listener for the connections that a `ConnectionSender` passes on."""

    def __init__(self, descriptor: int) -> None:
        self._channel = socket.socket(fileno=descriptor)
        self._channel.setblocking(False)

    @override
    async def accept(self) -> TcpStream:
        while True:
            await trio.lowlevel.checkpoint()
            try:
                return self._receive()
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._channel)
            except EOFError:  # The sender has ended, and this process ends with it.
                await trio.sleep_forever()

    @override
    def close_after_waiting(self) -> list[TcpStream]:
        waiting = []
        with suppress(OSError, EOFError), self._channel:
            self._channel.shutdown(socket.SHUT_RD)  # From now on, sending fails.
            while True:
                waiting.append(self._receive())
        return waiting

    @override
    async def aclose(self) -> None:
        self._channel.close()
        await trio.lowlevel.checkpoint()

    def _receive(self) -> TcpStream:
        """Return the next connection, or raise BlockingIOError or EOFError."""
        while True:
            data, extras, _, _ = self._channel.recvmsg(1, socket.CMSG_LEN(_DESCRIPTOR_BYTES))
            if not data:
                raise EOFError
            if extras and extras[0][2]:
                [descriptor] = array.array("i", extras[0][2])
                return TcpStream(socket.socket(fileno=descriptor))
            logger.warning("an HTTP connection was refused: too many open files")
