"""Relays API and dashboard requests to a machine's workers, in turn.

Where workers take over the connections (`workers_http`, `supervised.py`), the relay is only for the
timeline, and for connections that the supervisor accepted while no worker could take them.
Bodies are streamed. The worker authenticates the client and applies all limits.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio

from chronosdb.node.frontends.http import forwarded
from chronosdb.node.frontends.http.endpoint import METHODS
from chronosdb.node.frontends.http.exchange import Disconnected, Exchange, Headers, encode_head
from chronosdb.node.frontends.http.lazy import wait_for_start
from chronosdb.node.frontends.http.parsing import Unparsable, take_response_head
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.processes.ready_message import ReadyMessage
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.environment import Network
from chronosdb.node.runtime.life_cycle import LifeCycle, Stage
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.input_buffer import InputBuffer
from chronosdb.node.runtime.network.streams import Stream

_CONNECT_S: Final = 2.0
#: The limit on a silence. A worker allows less for a piece of a body and a long poll together.
_SILENCE_S: Final = 150.0
#: Well below the lowest `http_idle_timeout`, after which a worker closes a connection.
_REUSE_S: Final = 2.0
_IDLE_MAX: Final = 32
_LAST_CHUNK: Final = b"0\r\n\r\n"
_REQUEST_HEADERS: Final = (b"authorization", b"content-type", b"content-encoding", b"if-none-match")
#: Each worker collects this for itself and keeps its own history, so all viewers share one worker.
TIMELINE: Final = "/api/v1/timeline"
#: Response headers that the supervisor's own server sets.
_OWN_HEADERS: Final = (b"connection", b"date", b"server")
_BROKEN: Final = (OSError, trio.BrokenResourceError)


class Destination(Protocol):
    """A process to which requests can be relayed."""

    @property
    def name(self) -> str:
        """The name to use in errors."""

    @property
    def serving(self) -> ReadyMessage | None:
        """The addresses of the process, or None while it does not serve."""


class _Link:
    """An HTTP/1.1 connection to a worker, whose responses always state their length."""

    def __init__(self, address: str, stream: trio.abc.Stream, silences: Timeouts) -> None:
        assert isinstance(stream, Stream)
        self._silences = silences
        #: Set when the worker asks for a body that the client holds back; None for other bodies.
        self._invited: trio.Event | None = None
        self.address = address
        self.stream = stream
        self.input = InputBuffer(stream)
        self.idle_since_s = 0.0
        #: Whether the current request was written completely, and its response read completely.
        self.is_sent = self.is_answered = False

    async def relay(self, exchange: Exchange, headers: Headers) -> None:
        """Relay a request and its response, until either side finishes or disconnects."""
        self.is_sent = self.is_answered = False
        body = exchange.receive_now()
        self._invited = None
        if exchange.awaits_continue and exchange.has_more_body:
            headers[b"expect"] = b"100-continue"
            self._invited = trio.Event()
        # With the length, the worker can refuse a body that is too large before it is sent.
        length = exchange.headers.get(b"content-length")
        is_chunked = exchange.has_more_body and length is None
        if is_chunked:
            headers[b"transfer-encoding"] = b"chunked"
            body = _chunk(body)
        else:
            headers[b"content-length"] = length or b"%d" % len(body)
        line = f"{exchange.method} {exchange.path}?".encode() + exchange.query + b" HTTP/1.1"
        data = encode_head(line, headers) + body
        rest = data[self.stream.send_now(data) :]
        with exchange.scope:
            if not (rest or exchange.has_more_body):
                self.is_sent = True
                await self._download(exchange)
                return
            # A worker may refuse a request before it has read all of it.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(self._upload, exchange, rest, is_chunked=is_chunked))
                await self._download(exchange)
                nursery.cancel_scope.cancel()

    async def _upload(self, exchange: Exchange, first: bytes, *, is_chunked: bool) -> None:
        try:
            with suppress(*_BROKEN):
                await self.stream.send_all(first)
                if self._invited is not None:
                    await self._invited.wait()
                while exchange.has_more_body:
                    data = await exchange.receive()
                    self._silences.restart(exchange.scope.cancel)
                    if is_chunked:
                        data = _chunk(data) + (b"" if exchange.has_more_body else _LAST_CHUNK)
                    await self.stream.send_all(data)
                self.is_sent = True
        except Disconnected:
            exchange.abandon()

    async def _download(self, exchange: Exchange) -> None:
        source = self.input
        try:
            while (head := take_response_head(source.data)) is None or head[0] == 100:
                if head is not None and self._invited is not None:
                    self._invited.set()
                elif not await source.fill():
                    return
            status, headers = head
            stays_open = b"connection" not in headers
            for name in _OWN_HEADERS:
                headers.pop(name, None)
            length = int(headers.get(b"content-length", 0))
            await exchange.respond(status, headers, source.take(length), length)
            while exchange.unsent_bytes and (source.data or await source.fill()):
                self._silences.restart(exchange.scope.cancel)
                await exchange.send(source.take(exchange.unsent_bytes))
            self.is_answered = stays_open and not exchange.unsent_bytes
        except Unparsable:
            return
        except Disconnected:
            exchange.abandon()


def _chunk(part: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(part), part) if part else b""


class WorkerProxy:
    """An application that raises HttpError if no worker responds."""

    def __init__(
        self, workers: Sequence[Destination], network: Network, secret: bytes, life: LifeCycle
    ) -> None:
        self._life = life
        self._workers = workers
        self._turn = 0
        self._silences = Timeouts(_SILENCE_S)
        self._network = network
        self._secret = secret
        self._idle: dict[str, list[_Link]] = defaultdict(list)

    async def __call__(self, exchange: Exchange) -> None:
        """Relay one request, whose Host and Origin have been checked."""
        chosen = await self._choose(exchange)
        if chosen is None and self._life.stage is Stage.STARTING:
            await wait_for_start(self._life, exchange)
            chosen = await self._choose(exchange)
        if chosen is None:
            raise HttpError(503, "overloaded", "no worker is serving; try again")
        worker, link = chosen
        self._silences.start(exchange.scope.cancel)
        try:
            await link.relay(exchange, self._headers(exchange, link.address))
        finally:
            self._silences.stop(exchange.scope.cancel)
            idle = self._idle[worker.name]
            # After an unknown method, the worker may serve the link with its slow fallback.
            is_reusable = link.is_sent and link.is_answered and exchange.method in METHODS
            if is_reusable and len(idle) < _IDLE_MAX:
                link.idle_since_s = trio.current_time()
                idle.append(link)
            else:
                await trio.aclose_forcefully(link.stream)
        if not (exchange.status or exchange.is_abandoned):
            detail = f"worker {worker.name} did not respond; a change may still take effect"
            raise HttpError(503, "connection_lost", detail)
        exchange.route = None
        if exchange.scope.cancel_called:
            raise Disconnected

    async def _choose(self, exchange: Exchange) -> tuple[Destination, _Link] | None:
        start = 0
        if exchange.path != TIMELINE:
            self._turn = start = (self._turn + 1) % max(len(self._workers), 1)
        for worker in [*self._workers[start:], *self._workers[:start]]:
            if (link := await self._connect(worker)) is not None:
                return worker, link
        return None

    async def _connect(self, worker: Destination) -> _Link | None:
        address = None if worker.serving is None else worker.serving.http
        while idle := self._idle[worker.name]:
            link = idle.pop()
            is_fresh = trio.current_time() - link.idle_since_s < _REUSE_S
            if is_fresh and link.address == address and not link.input.has_ended:
                return link
            await trio.aclose_forcefully(link.stream)
        if address is not None:
            with trio.move_on_after(_CONNECT_S), suppress(*_BROKEN):
                stream = await self._network.open_stream(*split_address(address))
                return _Link(address, stream, self._silences)
        return None

    def _headers(self, exchange: Exchange, address: str) -> Headers:
        given = exchange.headers
        remote = exchange.remote
        claim = forwarded.describe_client(remote.address, remote.certificate_name, self._secret)
        passed: Headers = {name: given[name] for name in _REQUEST_HEADERS if name in given}
        # The supervisor's own port waits for the caller, so an idle link must not hold up a stop.
        return {b"host": address.encode(), b"prefer": b"wait=0", forwarded.HEADER: claim, **passed}
