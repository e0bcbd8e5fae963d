"""The least that a client can connect to over a real socket."""

from anyio.abc import SocketStream

from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from tests.client.fake_node import welcome


async def serve(stream: SocketStream) -> None:
    """Serve Hello and Ping only."""
    session = Session(Role.SERVER)
    async with stream:
        async for data in stream:
            session.receive_data(data)
            while (message := session.next_message()) is not None:
                if isinstance(message, m.Hello):
                    await stream.send(session.send(welcome(server_ms=0)))
                elif isinstance(message, m.Ping):
                    await stream.send(session.send(m.Pong(message.request, 0)))
