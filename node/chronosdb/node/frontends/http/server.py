"""The HTTP listener: accepts connections up to a limit, and runs their TLS handshakes."""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Final, TypeAlias

import trio

from chronosdb.node.frontends.http.connection import Connection, Port
from chronosdb.node.frontends.http.exchange import App, Remote, preferred_wait_s
from chronosdb.node.frontends.http.pacing import Decision, FirstPublish, HttpAdmission
from chronosdb.node.frontends.http.parsing import Unparsable
from chronosdb.node.frontends.http.traffic import CHECK_S
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import address_in_errors
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.socket_passing import peek
from chronosdb.node.runtime.network.streams import (
    Stream,
    StreamListener,
    TcpListener,
    TcpStream,
    open_listeners,
)
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.tls.streams import AcceptedStream, Acceptor, TlsStream

logger = logging.getLogger(__name__)

_HANDSHAKE_S: Final = 5.0
#: That time passes in steps, so that a stall of the node costs a client only one of them.
_HANDSHAKE_STEPS: Final = 10
_ACCEPT_PAUSE_S: Final = 0.1
#: How long a connection to a stopping node may be idle. A client that uses it meanwhile is told that
#: it closes, whereas an unannounced close can cross a request.
_LAST_IDLE_S: Final = 1.0
#: How long a proxy gets to use up its pool of connections, if other nodes serve meanwhile.
_POOL_S: Final = 3.0
_TASK_NAME: Final = "HTTP connection"
#: Eight times the limit on requests in progress.
_CONNECTIONS_MAX: Final = 32_768
_TLS_REQUIRED: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"this port requires TLS; use https://\n"
)

#: Passes a new connection to another process, or returns False to have it served here.
HandOver: TypeAlias = Callable[[TcpStream], Awaitable[bool]]


class Server:
    """Serves an application on one port."""

    def __init__(
        self,
        app: App,
        tls: Acceptor | None,
        idle_timeout_ms: int,
        output: Budget,
        clock: Clock,
        *,
        hand_over: HandOver | None = None,
        pacing: HttpAdmission | None = None,
        is_shared: bool = False,
    ) -> None:
        """`is_shared` says that other processes serve further connections of the same port."""
        self._is_shared = is_shared
        idle = Timeouts(idle_timeout_ms / 1000)
        self._port = Port(app, output, idle, clock.system_ms, pacing)
        self._pacing = pacing
        self._tls = tls
        self._hand_over = hand_over
        self._connections = 0
        #: The connections that are past their handshakes, as an ordered set.
        self._served: dict[Connection, None] = {}
        #: Those of them whose clients allow a wait, and may not know yet that the port is draining;
        #: when that began; and when the last one found out.
        self._kept: set[Connection] = set()
        self._drained_s = self._last_told_s = 0.0
        self._one_ended = Signal()
        #: Each listener's wait for connections, and the event that it has closed.
        self._accepting: dict[trio.CancelScope, trio.Event] = {}
        self._steps = Timeouts(_HANDSHAKE_S / _HANDSHAKE_STEPS)

    async def listen(
        self, address: str, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled, and report the bound address through `task_status`.

        Raises:
            OSError: the address cannot be bound.
        """
        listeners = [TcpListener(one) for one in await open_listeners(*split_address(address))]
        task_status.started(listeners[0].address)
        await self.run(listeners)

    async def start(self, nursery: trio.Nursery, address: object) -> str:
        """Run `listen` in a nursery, and return the bound address. An OSError names the address."""
        with address_in_errors(str(address)):
            bound: str = await nursery.start(self.listen, str(address))
        return bound

    async def run(self, listeners: Sequence[StreamListener]) -> None:
        """Serve the connections of some listeners, until cancelled."""
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(self._accept, listener, nursery)

    async def serve(
        self, stream: Stream, scheme: str = "http", *, is_admitted: bool = False
    ) -> None:
        """Serve the requests on a stream, of which the first may have had its turn already.

        The caller closes the stream.
        """
        remote = Remote(scheme, stream.remote_host(), stream.certificate_name())
        connection = Connection(self._port, stream, remote)
        connection.is_admitted = is_admitted
        self._served[connection] = None
        try:
            try:
                return await connection.run()
            except Unparsable:
                # Most nodes never need Hypercorn, and save its import.
                from chronosdb.node.frontends.http import fallback  # noqa: PLC0415
            return await fallback.serve(connection)
        finally:
            del self._served[connection]
            if connection in self._kept:
                self._kept.remove(connection)
                self._last_told_s = trio.current_time()
            self._one_ended.set()

    def drain(self) -> None:
        """Go on serving, but close each connection after its next response."""
        self._port.draining.set()
        self._kept = {one for one in self._served if preferred_wait_s(one.prefer)}
        self._drained_s = self._last_told_s = trio.current_time()

    def _end_idle(self) -> None:
        self._port.idle.shorten(_LAST_IDLE_S)
        self._port.ending_idle.set()

    async def close(self, *, in_cluster: bool) -> None:
        """Close the port after `drain`, and wait until the requests are answered.

        During a drain, a proxy reaches for the idle connections in its pool, so a close is likely to
        cross a request. In a cluster, they stay open for as long as that goes on. A standalone node
        closes them first, as nobody else serves its clients during its stop. A port that is quiet
        closes them at once, and so does any port if their clients have sent `Prefer: wait=0`.

        If the wait is cancelled, so are the handlers, which then respond with an error.
        """
        try:
            if not in_cluster:
                self._end_idle()
            with trio.move_on_at(self._drained_s + (_POOL_S if in_cluster else _LAST_IDLE_S)):
                await self._wait_for_kept(in_cluster=in_cluster)
            self._end_idle()
            for accepting, closed in self._accepting.items():
                accepting.cancel()
                await closed.wait()
            self._port.closed.set()
            for connection in self._served:
                connection.end_if_idle()
            await self._wait_for_requests()
        finally:
            for connection in self._served:
                connection.scope.cancel()

    async def _wait_for_kept(self, *, in_cluster: bool) -> None:
        """Wait for as long as clients are likely to use the connections that they have kept."""
        while self._kept:
            quiet_s = self._port.traffic.quiet_s(in_cluster=in_cluster)
            if in_cluster and self._is_shared:
                quiet_s = inf  # A proxy's busy connections may all be with the other processes.
            until_s = min(quiet_s, self._last_told_s + _LAST_IDLE_S)
            if trio.current_time() >= until_s:
                return
            with trio.move_on_at(until_s):
                await self._one_ended.wait()

    async def _wait_for_requests(self) -> None:
        """Wait for the connections of a closed port, and end the transfers that have stalled."""
        # One that is silent before its handshake, or sends a refused body, gets no longer.
        until_s = trio.current_time() + _LAST_IDLE_S

        def is_done() -> bool:
            is_late = trio.current_time() >= until_s
            return (is_late or not self._connections) and all(c.is_dropping for c in self._served)

        while not is_done():
            self._port.traffic.end_stalled()
            with trio.move_on_after(CHECK_S):
                while not is_done():
                    await self._one_ended.wait()

    async def _accept(self, listener: StreamListener, nursery: trio.Nursery) -> None:
        #: The connections that wait at the gate.
        held = set[FirstPublish]()
        decided = partial(self._end_wait, held, nursery)

        def begin(stream: TcpStream) -> None:
            if ticket := self._begin(stream, nursery, decided):
                held.add(ticket)

        accepting = trio.CancelScope()
        closed = self._accepting[accepting] = trio.Event()
        try:
            async with listener:
                with accepting:
                    while True:
                        try:
                            begin(await listener.accept())
                        except OSError as error:
                            logger.warning("cannot accept an HTTP connection: %s", error)
                            await trio.sleep(_ACCEPT_PAUSE_S)
                for stream in listener.close_after_waiting():
                    begin(stream)
            closed.set()
            await trio.sleep_forever()  # Those at the gate keep their places.
        finally:
            while held:
                self._close(held.pop().stream)

    def _begin(
        self, stream: TcpStream, nursery: trio.Nursery, decided: Callable[[FirstPublish], None]
    ) -> FirstPublish | None:
        """Serve or refuse a new connection, or queue it and return its ticket."""
        pacing = self._pacing
        remote = Remote("http", stream.remote_host(), None)
        publish = pacing.first_publish(stream) if pacing and not self._tls else None
        decision = pacing.decide(publish, remote) if pacing and publish else None
        if pacing and publish and decision is Decision.REFUSE:
            pacing.close(publish, stream)
        elif pacing and self._tls and pacing.handshakes.refuses_connection(stream):
            stream.close()
        elif refusal := self._refusal(stream):
            logger.warning("an HTTP connection was refused: %s", refusal)
            stream.close()
        else:
            self._connections += 1
            if pacing and publish and decision is Decision.WAIT:
                pacing.queue(publish, remote, ticket := FirstPublish(publish, stream, decided))
                return ticket
            serve = partial(self._run_connection, is_admitted=decision is Decision.SERVE)
            nursery.start_soon(serve, stream, name=_TASK_NAME)
        return None

    def _end_wait(
        self, held: set[FirstPublish], nursery: trio.Nursery, ticket: FirstPublish
    ) -> None:
        if ticket not in held:
            return  # The listener has closed.
        held.remove(ticket)
        if ticket.is_admitted:
            serve = partial(self._run_connection, is_admitted=True)
            nursery.start_soon(serve, ticket.stream, name=_TASK_NAME)
        else:
            assert self._pacing is not None
            self._pacing.count_abandoned(ticket.publish)
            self._close(ticket.stream)

    def _close(self, stream: TcpStream) -> None:
        self._connections -= 1
        self._one_ended.set()
        stream.close()

    def _refusal(self, stream: TcpStream) -> str:
        if stream.uses_reserved_descriptor(monitoring=True):
            return "too many open files"
        return f"{self._connections} are open" if self._connections >= _CONNECTIONS_MAX else ""

    async def _run_connection(self, stream: TcpStream, *, is_admitted: bool = False) -> None:
        try:
            if self._hand_over is not None and await self._hand_over(stream):
                return
            if self._tls:
                await self._serve_tls(stream, self._tls)
            else:
                await self.serve(stream, is_admitted=is_admitted)
        except* trio.BrokenResourceError:
            logger.debug("an HTTP connection broke")
        except* Exception as errors:  # noqa: BLE001 - keep serving other clients
            logger.warning("closing an HTTP connection after an unexpected error: %r", errors)
        finally:
            self._close(stream)

    async def _serve_tls(self, transport: TcpStream, tls: Acceptor) -> None:
        if self._pacing is not None:
            # The work comes with the client's first message, so its turn must not come earlier.
            if not transport.has_input():
                await peek(transport, 1, _HANDSHAKE_S)
            gate = self._pacing.handshakes
            if not (transport.has_input() and await gate.admit_connection(transport)):
                return
        async with AcceptedStream(transport, tls, _TLS_REQUIRED) as stream:
            with self._steps.move_on_after(_HANDSHAKE_STEPS) as timeout:
                is_encrypted = isinstance(await stream.handshake(), TlsStream)
            if not timeout.cancelled_caught:
                await self.serve(stream, "https" if is_encrypted else "http")
