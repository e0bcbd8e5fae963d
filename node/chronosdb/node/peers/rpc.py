"""Request/response calls between peers, over one link per direction.

A response can be lost with its connection, so a failed request has an unknown outcome and must be
safe to retry. The caller sets the deadline. A small call may overtake a large one.

Small requests that come in large numbers can be *bundled*: those of one turn share a frame, and so
do their responses. Each is still served and answered by itself.
"""

import operator
from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import Annotated, Final, TypeAlias

import msgspec
import trio
from msgspec import Meta

from chronosdb.node.peers.frames import BadFrame, Channel
from chronosdb.node.peers.peers import Peers
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.node.runtime.scheduling.agenda import Work
from chronosdb.wire.unreadable import UNREADABLE

#: The limit on concurrent requests from one peer.
_IN_FLIGHT_MAX: Final = 512
#: The most messages in a bundle, and the largest body that waits for others.
_BUNDLE_MAX: Final = 64
_BUNDLED_BYTES: Final = 16 * 1024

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


class _Bundle(msgspec.Struct, frozen=True, array_like=True, tag=2):
    messages: Annotated[list[_Request | _Response], Meta(max_length=_BUNDLE_MAX)]


Method: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]
#: Sends the body of a response. It must be called exactly once.
Respond: TypeAlias = Callable[[bytes], None]
Handler: TypeAlias = Callable[[str, bytes, Respond], None]
#: Receives the body of a response, or None if there will be none.
OnResponse: TypeAlias = Callable[[bytes | None], None]
_encode: Final = msgspec.msgpack.Encoder().encode
_DECODER: msgspec.msgpack.Decoder[_Request | _Response | _Bundle] = msgspec.msgpack.Decoder(
    _Request | _Response | _Bundle
)


class RpcEndpoint:
    """Sends requests to peers and serves their requests."""

    def __init__(
        self, peers: Peers, random: RandomSource, soon: Callable[[Work], None] = operator.call
    ) -> None:
        """`soon` calls back at the end of the present turn, when the bundles are to leave."""
        self._soon = soon
        self._timeouts = cache(Timeouts)
        self._bundles: dict[str, list[_Request | _Response]] = {}
        self._peers = peers
        self._methods: dict[str, Handler] = {}
        # Start at random, so that responses to a previous incarnation match no request.
        self._last = random.getrandbits(62)
        #: The peer and the callback of each unanswered request, by its number.
        self._waiting: dict[int, tuple[str, OnResponse]] = {}
        #: The number of requests being served, per peer.
        self._in_flight: dict[str, int] = {}
        self._nursery: trio.Nursery | None = None
        peers.handle(Channel.CALLS, self._receive)
        self.watch_losses(self._lost)

    def watch_losses(self, on_lost: Callable[[str], None]) -> None:
        """Call `on_lost` with a peer's name whenever messages to or from it may have been lost."""
        self._peers.watch(lambda _: None, on_lost)
        self._peers.watch_inbound(on_lost)

    def serve(self, name: str, method: Method) -> None:
        """Register `method(peer, body)` as the handler of requests called `name`."""

        async def run(peer: str, body: bytes, respond: Respond) -> None:
            respond(await method(peer, body))

        def start(peer: str, body: bytes, respond: Respond) -> None:
            assert self._nursery is not None
            self._nursery.start_soon(run, peer, body, respond)

        self._methods[name] = start

    def serve_without_task(self, name: str, handler: Handler) -> None:
        """Register `handler(peer, body, respond)`, which is called as each request arrives."""
        self._methods[name] = handler

    def call(self, peer: str, method: str, body: bytes, on_response: OnResponse) -> int | None:
        """Send a request and return its number, or None if the peer cannot be reached."""
        self._last += 1
        if not self._peers.send(peer, Channel.CALLS, _encode(_Request(self._last, method, body))):
            return None
        self._waiting[self._last] = (peer, on_response)
        return self._last

    def abandon(self, number: int) -> None:
        """Stop waiting for a response, and tell the request's callback that there is none."""
        if (waiting := self._waiting.pop(number, None)) is not None:
            waiting[1](None)

    async def request(self, peer: str, method: str, body: bytes) -> bytes:
        """Call a method on a peer and return its response.

        Raises:
            RpcFailed: the peer is unreachable or rejected the request, or a connection was lost.
        """
        future = Future[bytes | None]()
        if (number := self.call(peer, method, body, future.set)) is None:
            raise RpcFailed(f"peer {peer} cannot be reached")
        try:
            response = await future.get()
        finally:
            self._waiting.pop(number, None)
        if response is None:
            raise RpcFailed(f"peer {peer} did not answer")
        return response

    async def request_bundled(
        self, peer: str, method: str, body: bytes, timeout_s: float
    ) -> bytes | None:
        """Like `request`, in a bundle. Return None on a timeout, which should have few values."""
        self._last = number = self._last + 1

        def submit(on_response: OnResponse) -> None:
            self._waiting[number] = (peer, on_response)
            self._add_to_bundle(peer, _Request(number, method, body))

        try:
            outcome = await self._timeouts(timeout_s).wait(submit)
        finally:
            self._waiting.pop(number, None)
        if outcome == [None]:
            raise RpcFailed(f"peer {peer} cannot be reached, or did not answer")
        return outcome[0] if outcome else None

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
        elif isinstance(message, _Response):
            self._settle(peer, message)
        else:
            for one in message.messages:
                if isinstance(one, _Request):
                    self._accept(peer, one, bundled=True)
                else:
                    self._settle(peer, one)

    def _accept(self, peer: str, request: _Request, *, bundled: bool = False) -> None:
        busy = self._in_flight.get(peer, 0)
        known = request.method in self._methods
        if self._nursery is None or busy >= _IN_FLIGHT_MAX or not known:
            self._send(peer, _Response(request.number, ok=False, body=b""))
            return
        self._in_flight[peer] = busy + 1
        respond = partial(self._respond, peer, request.number, bundled)
        self._methods[request.method](peer, request.body, respond)

    def _respond(self, peer: str, number: int, bundled: bool, body: bytes) -> None:
        self._in_flight[peer] -= 1
        send = self._add_to_bundle if bundled else self._send
        send(peer, _Response(number, ok=True, body=body))

    def _add_to_bundle(self, peer: str, message: _Request | _Response) -> None:
        if len(message.body) > _BUNDLED_BYTES:
            self._send_bundle(peer, [message])
            return
        bundle = self._bundles.setdefault(peer, [])
        bundle.append(message)
        if len(bundle) == _BUNDLE_MAX:
            self._send_bundles()
        elif len(bundle) == 1:
            self._soon(self._send_bundles)

    def _send_bundles(self) -> None:
        while self._bundles:
            self._send_bundle(*self._bundles.popitem())

    def _send_bundle(self, peer: str, messages: list[_Request | _Response]) -> None:
        if not self._peers.send(peer, Channel.CALLS, _encode(_Bundle(messages))):
            for one in messages:
                if isinstance(one, _Request):
                    self.abandon(one.number)

    def _send(self, peer: str, response: _Response) -> None:
        self._peers.send(peer, Channel.CALLS, _encode(response))

    def _settle(self, peer: str, response: _Response) -> None:
        target, on_response = self._waiting.get(response.number, ("", None))
        if on_response is not None and target == peer:
            del self._waiting[response.number]
            on_response(response.body if response.ok else None)

    def _lost(self, peer: str) -> None:
        """Fail the pending requests to `peer` without waiting for their deadlines."""
        for number in [n for n, (target, _) in self._waiting.items() if target == peer]:
            self.abandon(number)
