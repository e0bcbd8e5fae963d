"""A connected pair of streams."""

import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.testing

from chronosdb.node.runtime.environment import TcpNetwork, bound_address
from chronosdb.node.runtime.network.streams import Stream, TcpStream


@asynccontextmanager
async def connection() -> AsyncIterator[tuple[Stream, trio.abc.HalfCloseableStream]]:
    """Yield the server and client ends of a TCP connection."""
    network = TcpNetwork()
    [listener] = await network.listen("127.0.0.1", 0)
    host, _, port = bound_address(listener, "").rpartition(":")
    with trio.fail_after(10):
        async with (
            listener,
            await network.open_stream(host, int(port)) as client,
            await listener.accept() as served,
        ):
            yield served, client


def packets_sent(stream: TcpStream) -> int:
    """Return `tcpi_data_segs_out` of Linux's `struct tcp_info`."""
    info = stream.raw_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
    return struct.unpack_from("=I", info, 156)[0]
