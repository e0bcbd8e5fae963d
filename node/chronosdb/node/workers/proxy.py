"""Relays API and dashboard requests to a machine's workers, in turn.

Where workers take over the connections (`workers_http`, `supervised.py`), the relay is only for the
timeline, and for connections that the supervisor accepted while no worker could take them.
Bodies are streamed. The worker authenticates the client and applies all limits.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol

import h11
import trio

from chronosdb.node.frontends.http import forwarded
from chronosdb.node.frontends.http.asgi import Receive, Scope, Send
from chronosdb.node.frontends.http.credentials import credentials_of
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.environment import Network
from chronosdb.node.workers.ready_message import ReadyMessage

_CONNECT_S: Final = 2.0
#: Longer than a worker allows for a request's body and a long poll together.
_EXCHANGE_S: Final = 150.0
#: Well below the lowest `http_idle_timeout`, after which a worker closes a connection.
_REUSE_S: Final = 2.0
_IDLE_MAX: Final = 32
_CHUNK_BYTES: Final = 65_536
_REQUEST_HEADERS: Final = {b"authorization", b"content-type", b"content-encoding", b"if-none-match"}
#: Each worker collects this for itself and keeps its own history, so all viewers share one worker.
TIMELINE: Final = "/api/v1/timeline"
#: Response headers that the supervisor's own server sets.
_OWN_HEADERS: Final = {b"connection", b"transfer-encoding", b"date", b"server"}
_BROKEN: Final = (OSError, trio.BrokenResourceError, h11.ProtocolError)


class Destination(Protocol):
    """A process to which requests can be relayed."""

    @property
    def name(self) -> str:
        """The name to use in errors."""

    @property
    def serving(self) -> ReadyMessage | None:
        """The addresses of the process, or None while it does not serve."""


class _Link:
    """An HTTP/1.1 connection to a worker."""

    def __init__(self, address: str, stream: trio.abc.Stream) -> None:
        self.address = address
        self.stream = stream
        self.http = h11.Connection(h11.CLIENT)
        self.idle_since_s = 0.0
        #: Whether the current request was written completely, and its response has begun.
        self.sent = self.responding = False

    async def exchange(self, request: h11.Request, receive: Receive, send: Send) -> None:
        """Relay a request and its response, until either side finishes or disconnects."""
        self.sent = self.responding = False
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = _EXCHANGE_S
            nursery.start_soon(self._upload, request, receive, nursery.cancel_scope)
            with suppress(*_BROKEN):
                await self._download(send)
            nursery.cancel_scope.cancel()

    async def _upload(self, head: h11.Request, receive: Receive, scope: trio.CancelScope) -> None:
        with suppress(*_BROKEN):  # A worker may refuse a request before it has read all of it.
            await self.stream.send_all(self.http.send(head))
            while (message := await receive())["type"] == "http.request":
                if body := message.get("body"):
                    await self.stream.send_all(self.http.send(h11.Data(body)))
                if not message.get("more_body"):
                    await self.stream.send_all(self.http.send(h11.EndOfMessage()))
                    self.sent = True
            scope.cancel()

    async def _download(self, send: Send) -> None:
        while True:
            match event := self.http.next_event():
                case h11.NEED_DATA:
                    self.http.receive_data(bytes(await self.stream.receive_some(_CHUNK_BYTES)))
                case h11.Response(status_code=code):
                    self.responding = True
                    headers = [pair for pair in event.headers if pair[0] not in _OWN_HEADERS]
                    await send({"type": "http.response.start", "status": code, "headers": headers})
                case h11.Data(data=data):
                    await send({"type": "http.response.body", "body": data, "more_body": True})
                case h11.EndOfMessage():
                    await send({"type": "http.response.body"})
                    return
                case _:
                    return


class WorkerProxy:
    """An ASGI application that raises HttpError if no worker responds."""

    def __init__(self, workers: Sequence[Destination], network: Network, secret: bytes) -> None:
        self._workers = workers
        self._turn = 0
        self._network = network
        self._secret = secret
        self._idle: dict[str, list[_Link]] = defaultdict(list)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Relay one request, whose Host and Origin have been checked."""
        start = 0
        if scope["path"] != TIMELINE:
            self._turn = start = (self._turn + 1) % max(len(self._workers), 1)
        for worker in [*self._workers[start:], *self._workers[:start]]:
            if (link := await self._connect(worker)) is not None:
                break
        else:
            raise HttpError(503, "overloaded", "no worker is serving; try again")
        try:
            await link.exchange(self._request(scope, link.address), receive, send)
        finally:
            idle = self._idle[worker.name]
            if link.sent and set(link.http.states.values()) == {h11.DONE} and len(idle) < _IDLE_MAX:
                link.http.start_next_cycle()
                link.idle_since_s = trio.current_time()
                idle.append(link)
            else:
                await trio.aclose_forcefully(link.stream)
        if not link.responding:
            detail = f"worker {worker.name} did not respond; a change may still take effect"
            raise HttpError(503, "connection_lost", detail)

    async def _connect(self, worker: Destination) -> _Link | None:
        address = None if worker.serving is None else worker.serving.http
        while idle := self._idle[worker.name]:
            link = idle.pop()
            if link.address == address and trio.current_time() - link.idle_since_s < _REUSE_S:
                return link
            await trio.aclose_forcefully(link.stream)
        if address is not None:
            with trio.move_on_after(_CONNECT_S), suppress(*_BROKEN):
                return _Link(address, await self._network.open_stream(*split_address(address)))
        return None

    def _request(self, scope: Scope, address: str) -> h11.Request:
        headers = [
            (b"host", address.encode()),
            (b"transfer-encoding", b"chunked"),
            (forwarded.HEADER, forwarded.describe_client(credentials_of(scope), self._secret)),
            *(pair for pair in scope["headers"] if pair[0] in _REQUEST_HEADERS),
        ]
        target = scope["raw_path"] + b"?" + scope["query_string"]
        return h11.Request(method=scope["method"], target=target, headers=headers)
