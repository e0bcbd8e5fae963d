"""ASGI types, and a wrapper that makes it safe to respond without reading a request's body."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final, TypeAlias

import trio

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

_LINGER_S: Final = 2.0


def header(scope: Scope, name: bytes) -> str:
    """Return a request header, given its lowercase name, or "" if it is absent."""
    return ", ".join(value.decode("latin-1") for key, value in scope["headers"] if key == name)


async def disconnected(receive: Receive) -> None:
    """Discard the client's input until it disconnects."""
    while (await receive())["type"] != "http.disconnect":
        pass


async def run_draining(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Run `app`, and discard any unread request body before ending the response.

    Closing a socket with unread input can lose the response. Hypercorn also waits forever to end
    a response while its queue of unread input is full.
    """
    unread = True
    complete = False

    async def tracked_receive() -> Message:
        nonlocal unread
        message = await receive()
        unread = message.get("more_body", False)
        return message

    async def unfinished_send(message: Message) -> None:
        nonlocal complete
        if message["type"] == "http.response.body":
            complete = not message.get("more_body")
            message = {**message, "more_body": True}
        await send(message)

    await app(scope, tracked_receive, unfinished_send)
    with trio.move_on_after(_LINGER_S):
        while unread:
            await tracked_receive()
    if complete:
        async with trio.open_nursery() as nursery:
            if unread:
                nursery.start_soon(disconnected, receive)
            await send({"type": "http.response.body"})
            nursery.cancel_scope.cancel()
