"""Request/response calls between peers, over one connection per direction.

A response can be lost with its connection, so a failed request has an unknown outcome and must be
safe to retry. The caller sets the deadline.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Final, TypeAlias

import msgspec
import trio
from msgspec import Meta

from chronosdb.node.peers.frames import BadFrame, Channel
from chronosdb.node.peers.peers import Peers
from chronosdb.node.runtime.future import Future
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.wire.unreadable import UNREADABLE

#: The limit on concurrent requests from one peer.
_IN_FLIGHT_MAX: Final = 512

_Number: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class RpcFailed(Exception):
    """No response was received. The peer may or may not have executed the request."""


class _Request(msgspec.Struct, frozen=True, array_like=True, tag=0):
    number: _Number
    method: str
    body: bytes


class _Response(msgspec.Struct, frozen=True, array_like=True, tag=1):
    number: _Number
    ok: bool
    body: bytes


Method: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]
_DECODER: msgspec.msgpack.Decoder[_Request | _Response] = msgspec.msgpack.Decoder(
    _Request | _Response
)


class RpcEndpoint:
    """Sends requests to peers and serves their requests."""

    def __init__(self, peers: Peers, random: RandomSource) -> None:
        self._peers = peers
        self._methods: dict[str, Method] = {}
        # Start at random, so that responses to a previous incarnation match no request.
        self._last = random.getrandbits(62)
        #: Request number -> (peer, response). The response is None if a connection was lost.
        self._waiting: dict[int, tuple[str, Future[_Response | None]]] = {}
        #: The number of requests being served, per peer.
        self._in_flight: dict[str, int] = {}
        self._nursery: trio.Nursery | None = None
        peers.handle(Channel.CALLS, self._receive)
        peers.watch(lambda _: None, self._lost)
        # Responses sent before the peer reconnected may have been lost.
        peers.watch_inbound(self._lost)

    def serve(self, name: str, method: Method) -> None:
        """Register `method(peer, body)` as the handler of requests called `name`."""
        self._methods[name] = method

    async def request(self, peer: str, method: str, body: bytes) -> bytes:
        """Call a method on a peer and return its response.

        Raises:
            RpcFailed: the peer is unreachable or rejected the request, or a connection was lost.
        """
        self._last += 1
        number, future = self._last, Future[_Response | None]()
        request = msgspec.msgpack.encode(_Request(number, method, body))
        if not self._peers.send(peer, Channel.CALLS, request):
            raise RpcFailed(f"peer {peer} cannot be reached")
        self._waiting[number] = (peer, future)
        try:
            response = await future.get()
        finally:
            self._waiting.pop(number, None)
        if response is None or not response.ok:
            raise RpcFailed(f"peer {peer} did not answer")
        return response.body

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve requests, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await trio.sleep_forever()

    def _receive(self, peer: str, body: bytes) -> None:
        try:
            message = _DECODER.decode(body)
        except UNREADABLE as error:
            raise BadFrame(f"malformed RPC message: {error}") from None
        if isinstance(message, _Request):
            self._accept(peer, message)
        else:
            self._settle(peer, message)

    def _accept(self, peer: str, request: _Request) -> None:
        busy = self._in_flight.get(peer, 0)
        known = request.method in self._methods
        if self._nursery is None or busy >= _IN_FLIGHT_MAX or not known:
            self._send(peer, _Response(request.number, ok=False, body=b""))
            return
        self._in_flight[peer] = busy + 1
        self._nursery.start_soon(self._respond, peer, request)

    async def _respond(self, peer: str, request: _Request) -> None:
        try:
            body = await self._methods[request.method](peer, request.body)
        finally:
            self._in_flight[peer] -= 1
        self._send(peer, _Response(request.number, ok=True, body=body))

    def _send(self, peer: str, response: _Response) -> None:
        self._peers.send(peer, Channel.CALLS, msgspec.msgpack.encode(response))

    def _settle(self, peer: str, response: _Response) -> None:
        target, future = self._waiting.get(response.number, ("", None))
        if future is not None and target == peer:
            del self._waiting[response.number]
            future.set(response)

    def _lost(self, peer: str) -> None:
        """Fail the pending requests to `peer` without waiting for their deadlines."""
        for number in [n for n, (target, _) in self._waiting.items() if target == peer]:
            _, future = self._waiting.pop(number)
            future.set(None)
