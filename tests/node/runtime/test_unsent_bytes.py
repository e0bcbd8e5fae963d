"""The kernel holds few unsent bytes, so that a write's timeout measures the reader's progress."""

import socket

import trio

from chronosdb.node.runtime.network.streams import TcpListener

TCP_NOTSENT_LOWAT = 25


async def test_a_listener_limits_unsent_bytes_on_every_build_of_python():
    [opened] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with TcpListener(opened)._socket as listening:
        assert listening.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == 16 * 1024
