"""Pipelined requests over a plain blocking socket."""

import select
import socket
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from bench.errors import BenchError

RECEIVE_BYTES: Final = 1 << 20
TIMEOUT_S: Final = 60.0

#: Takes received bytes and returns the number of events that they acknowledge.
Count: TypeAlias = Callable[[bytes], int]


def dial(port: int) -> socket.socket:
    """Connect to a loopback port, or raise OSError."""
    wire = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S)
    wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return wire


def receive(wire: socket.socket) -> bytes:
    """Receive the available bytes, blocking until there are some.

    Raises:
        BenchError: the server closed the connection.
        TimeoutError: the socket timed out.
    """
    data = wire.recv(RECEIVE_BYTES)
    if not data:
        raise BenchError("the server closed the connection")
    return data


def pipeline(
    wire: socket.socket, requests: Iterable[tuple[bytes, int]], count: Count, window: int
) -> None:
    """Send (request, expected acks) pairs with at most `window` acks outstanding.

    Responses are read while sending, to avoid a deadlock when the server's send buffer is full.
    """
    owed = 0
    for data, acks in requests:
        while owed and owed + acks > window:
            owed -= count(receive(wire))
        owed += acks - _send(wire, data, count)
    while owed > 0:
        owed -= count(receive(wire))


def _send(wire: socket.socket, data: bytes, count: Count) -> int:
    """Send all of `data` and return the number of acks received meanwhile."""
    acked = 0
    rest = memoryview(data)
    while rest:
        readable, writable, _ = select.select([wire], [wire], [], TIMEOUT_S)
        if readable:
            acked += count(receive(wire))
        if writable:
            rest = rest[wire.send(rest) :]
    return acked


class Lines:
    """A counter of response lines, each of which must start with `good`."""

    def __init__(self, good: bytes) -> None:
        self._good = good
        self._rest = b""

    def __call__(self, data: bytes) -> int:
        """Count the lines that `data` completes; raise BenchError on an unexpected line."""
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        for line in lines:
            if not line.startswith(self._good):
                raise BenchError(f"server error: {line[:200].decode(errors='replace')}")
        return len(lines)
