"""The client over real TCP sockets."""

import socket

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketListener, SocketStream

from chronosdb.client import ChronosError, ConnectionLost, connect
from chronosdb.client.network import connection
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from tests.client.fake_node import welcome
from tests.client.greeter import serve


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_client_reaches_a_node_over_tcp(backend: str) -> None:
    async def check() -> None:
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        port = listener.extra(SocketAttribute.local_port)
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, serve)
            async with connect(f"127.0.0.1:{port}") as db:
                assert await db.ping() > 0
            tasks.cancel_scope.cancel()

    anyio.run(check, backend=backend)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_closed_port_raises_connection_lost(backend: str) -> None:
    async def check() -> None:
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        port = listener.extra(SocketAttribute.local_port)
        await listener.aclose()
        with pytest.raises(ConnectionLost, match=f"connecting to 127.0.0.1:{port}"):
            async with connect(f"127.0.0.1:{port}"):
                raise AssertionError("not reached")

    anyio.run(check, backend=backend)


@pytest.mark.long
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_every_address_of_a_name_is_tried(backend, monkeypatch):
    """The first address accepts but never responds, the second refuses, and the third works."""

    system = socket.getaddrinfo

    def resolve(host, *args, **options):
        if host != "nodes.test":
            return system(host, *args, **options)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (f"127.0.0.{n}", 0)) for n in (3, 2, 1)]

    async def check():
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        port = listener.extra(SocketAttribute.local_port)
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, serve)
            with socket.create_server(("127.0.0.3", port)):
                async with connect(f"nodes.test:{port}") as db:
                    assert await db.ping() > 0
            tasks.cancel_scope.cancel()
        with pytest.raises(ConnectionLost, match=f"connecting to nodes.test:{port}"):
            await connect(f"nodes.test:{port}").__aenter__()

    anyio.run(check, backend=backend)


async def read_to_the_end(stream: SocketStream) -> None:
    while True:
        await stream.receive()


@pytest.mark.long
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("dead_s", [0.1, 60])
def test_abandoned_connection_discards_unsent_data(
    backend: str, dead_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the kernel could deliver a stale request after a network partition heals."""
    monkeypatch.setattr(connection, "QUIET_S", 0.05)
    monkeypatch.setattr(connection, "DEAD_S", dead_s)

    async def check() -> None:
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
        port = listener.extra(SocketAttribute.local_port)
        given_up = anyio.Event()
        taken_back = anyio.Event()

        async def fall_silent() -> None:
            [first] = listener.listeners
            assert isinstance(first, SocketListener)
            stream = await first.accept()  # Ignore the client's reconnects.
            session = Session(Role.SERVER)
            session.receive_data(await stream.receive())
            assert isinstance(session.next_message(), m.Hello)
            await stream.send(session.send(welcome(server_ms=0)))
            await given_up.wait()
            async with stream:
                # Expect a reset rather than a clean EOF.
                with pytest.raises(anyio.BrokenResourceError):
                    await read_to_the_end(stream)
            taken_back.set()

        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(fall_silent)
            async with connect(f"127.0.0.1:{port}", timeout=0.6) as db:
                with pytest.raises(ChronosError):
                    await db.delete_topic("t")
            given_up.set()
            await taken_back.wait()
            tasks.cancel_scope.cancel()

    anyio.run(check, backend=backend)
