"""One open connection to a node, with tasks that read, write and send keep-alive pings.

Only `run` performs I/O, unless the socket is lent to other threads; see `loan`. When the connection
is lost, all requests in flight fail.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.addresses import Address
from chronosdb.client.network.downlink import Downlink
from chronosdb.client.network.frame_queue import FrameQueue
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.loan import Loan
from chronosdb.client.network.transfers import Transfers
from chronosdb.client.runtime.errors import client_closed, stream_errors, to_error, to_failed
from chronosdb.client.runtime.seams import discard_unsent_on_close
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.client.runtime.wall_clock import WallClock
from chronosdb.wire import Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    ChronosError,
    Conflict,
    ConnectionLost,
    InvalidArgument,
    Overloaded,
    ProtocolError,
)
from chronosdb.wire.former import former_request
from chronosdb.wire.frames import LENGTH_BYTES

READ_BYTES: Final = 256 * 1024
WRITE_BYTES: Final = 256 * 1024
#: The limit on outstanding requests per connection.
MAX_IN_FLIGHT: Final = 65_536
#: Send a ping after this long without traffic in one direction.
QUIET_S: Final = 10.0
#: Close the connection after receiving nothing for this long, including QUIET_S.
DEAD_S: Final = 30.0
#: Shorter limits in a cluster, so that failover fits within the default request timeout.
CLUSTER_QUIET_S: Final = 3.0
CLUSTER_DEAD_S: Final = 7.0
#: Those of a relayed connection. If its entry node falls silent, a worker must reach that node's
#: successors within their `lease_grace`.
RELAYED_QUIET_S: Final = 1.5
RELAYED_DEAD_S: Final = 4.0
#: The ping timeout is split into several sleeps. If the application blocks the event loop during
#: one, the reader catches up during the next, and the node is not mistaken for dead.
WAITS: Final = 4
#: A ping that is this late shows that the process was frozen. A NAT may have forgotten the
#: connection meanwhile, so one without subscriptions is replaced unless the node answers as quickly.
THAWED_S: Final = 2.0
#: How long closing may wait for the last frames to be written.
FLUSH_S: Final = 0.5
#: After a loan that was unused or contended, the connection is not lent again for this long.
LOAN_PAUSE_S: Final = 0.1
#: A smaller request is not what makes a link slow.
_LARGE_REQUEST_BYTES: Final = 1024
#: The bytes that count as progress of a transfer.
_TRANSFER_BYTES: Final = 16 * 1024
#: Input that stays incomplete for this long shows a slow link.
_CRAWL_S: Final = 0.5

#: Builds a request from its request number.
RequestFactory: TypeAlias = Callable[[int], m.Message]
#: The messages that a node sends to a subscription without being asked.
Push: TypeAlias = (
    m.Deliver | m.Reclaim | m.Inquire | m.AskLeases | m.TakenBack | m.Sharing | m.KeepsHistory
)
#: Receives a subscription's deliveries; raises ProtocolError if they are invalid.
Sink: TypeAlias = Callable[[Push], None]

#: Receives a replay stream's messages; raises ProtocolError if they are invalid.
ReplaySink: TypeAlias = Callable[[m.Replayed | m.ReplayEnd], None]

#: The request number of a `Failed` that applies to the whole connection.
_NO_REQUEST: Final = 0


class Connection:
    """An established connection to a node. It sends and receives only while `run` is running."""

    def __init__(
        self,
        stream: ByteStream,
        session: Session,
        welcome: m.Welcome,
        now_ms: Callable[[], int],
        clock: WallClock | None = None,
    ) -> None:
        self.welcome = welcome
        #: The address that was dialled; None in tests.
        self.dialled: Address | None = None
        self.lost = anyio.Event()
        self.closed_by_client = False
        #: Called with the name of a topic whose leaders changed.
        self.on_leaders_changed: Callable[[str], None] = lambda _topic: None
        #: The pool replaces this with the one that all of the client's connections share.
        self.transfers = Transfers()
        self.downlink = Downlink()
        #: The bytes of large messages that `transfers` has not been told of.
        self._transferred = 0
        self._now_s = loop_clock()
        self._stream = stream
        self._session = session
        self._now_ms = now_ms
        #: Gets the node's time from each keep-alive ping.
        self._clock = clock
        self._outgoing = FrameQueue()
        self._sinks: dict[int, Sink] = {}
        #: For each key of `_sinks`, a function that queues the requests to leave its group.
        self._leavers: dict[int, Callable[[], object]] = {}
        #: Whether a write is unfinished, so that the stream may end inside a frame.
        self._writing = False
        #: The callbacks to call when the current write has finished.
        self._after_write: list[Callable[[], None]] = []
        #: Invariant: holds exactly the open replay streams; empty once the connection is lost.
        self._replays: dict[int, ReplaySink] = {}
        self._last_request = _NO_REQUEST
        #: Invariant: holds exactly the outstanding requests; empty once the connection is lost.
        self._pending: dict[int, ResponseFuture] = {}
        #: Why the connection is lost. Invariant: set once, together with `lost`.
        self._loss: ConnectionLost | None = None
        #: The event loop time at which `welcome` arrived.
        self.opened_s = anyio.current_time()
        self._received_s = self._sent_s = self.opened_s
        #: When the message that is arriving began to.
        self._arriving_s = self.opened_s
        #: Until when the node's last sign of life lets events start; see `consuming/starts.py`.
        self.fresh_until_s = self.opened_s
        #: While set, the reader gets no data, and the writer ends the loan before it writes.
        self._loan: Loan | None = None
        self._next_loan_s = self.opened_s
        #: The latest keep-alive ping.
        self._probe: ResponseFuture | None = None
        #: The client's wall clock when that ping was sent.
        self._probed_ms = 0
        standalone = not welcome.address
        self._quiet_s = QUIET_S if standalone else CLUSTER_QUIET_S
        self._dead_s = DEAD_S if standalone else CLUSTER_DEAD_S
        if welcome.relayed_by:
            self._quiet_s = RELAYED_QUIET_S
            self._dead_s = RELAYED_DEAD_S

    @property
    def received_s(self) -> float:
        """The event loop time at which data was last received."""
        return self._received_s

    @property
    def busy(self) -> bool:
        """Whether the connection has outstanding requests, subscriptions or replays."""
        probing = self._probe is not None and not self._probe.resolved
        return bool(len(self._pending) > probing or self._sinks or self._replays)

    # ---- synchronous state changes -----------------------------------------------------------

    def send_request(self, make_request: RequestFactory) -> ResponseFuture:
        """Queue a request and return its response future, which fails if the connection is lost.

        Raises:
            InvalidArgument: the message exceeds the node's frame size limit.
        """
        reply, accepted = self._register()
        if accepted:
            try:
                self._outgoing.push(self._encode_request(reply, make_request))
            except BaseException:
                del self._pending[reply.request]
                raise
        return reply

    async def call[R: m.Message](self, request: m.Request[R]) -> R:
        """Send a request once, and return its response; see `ResponseFuture.wait`."""
        return await self.send_request(request.numbered).wait(request.expected())

    def send_deferred(self, make_request: RequestFactory) -> ResponseFuture:
        """Queue a request that is built only when it is sent, and return its response future."""
        reply, accepted = self._register()
        if accepted:
            self._outgoing.push(partial(self._encode_late, reply, make_request))
        return reply

    def send_one_way(self, make: Callable[[], m.Message]) -> None:
        """Queue a message that gets no response. Do nothing if the connection is lost.

        The callback `make` builds the message just before it is sent.
        """
        if self._loss is None:
            self._outgoing.push(lambda: self._encode(make()))

    def after_write(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the message that is being built has been written to the socket.

        This is for use inside the `make` function of `send_one_way`.
        """
        self._after_write.append(callback)

    def bind(self, subscription: int, sink: Sink, leave: Callable[[], object]) -> None:
        """Register the callback `sink` to receive the events delivered for a subscription id.

        `leave` is called if the client closes or is cancelled while the subscription is open.
        """
        assert subscription not in self._sinks, "the subscription id is already in use"
        self._sinks[subscription] = sink
        self._leavers[subscription] = leave
        if self.welcome.relayed_by and len(self._sinks) == 1:
            # A node pauses deliveries through a silent relay only if the client has pinged before.
            self.send_request(m.Ping)

    def unbind(self, subscription: int) -> None:
        """Discard further deliveries for `subscription`."""
        self._sinks.pop(subscription, None)
        self._leavers.pop(subscription, None)

    def bind_replay(self, stream: int, sink: ReplaySink) -> None:
        """Register a callback for the messages of one replay (a stream of stored events).

        If the connection is lost, the callback receives a ReplayEnd message.
        """
        assert stream not in self._replays, "the stream id is already in use"
        self._replays[stream] = sink

    def unbind_replay(self, stream: int) -> None:
        """Discard further messages for the replay with the id `stream`."""
        self._replays.pop(stream, None)

    def loss(self) -> ConnectionLost:
        """Return the error that ended the connection. Call this only after the connection ended."""
        assert self._loss is not None, "the connection is open"
        return self._loss

    def lend(self) -> Loan | None:
        """Lend the socket to other threads until the event loop needs it again.

        Return None if the connection is in use or cannot be lent now.
        """
        in_use = self._pending or self._sinks or self._replays or self._loan or self._loss
        if in_use or anyio.current_time() < self._next_loan_s:
            return None
        if self._outgoing.is_idle and not self._session.has_input:
            recall = partial(self._outgoing.push, b"")
            self._loan = Loan.of(self._stream, self._next_request(), self._encode, recall)
        return self._loan

    def _next_request(self) -> int:
        self._last_request = self._last_request % (2**32 - 1) + 1
        return self._last_request

    def _register(self) -> tuple[ResponseFuture, bool]:
        """Create the future of a new request, and return it with whether to send the request.

        If the connection is lost or has too many requests in flight, the future has already failed.
        """
        reply = ResponseFuture(self._next_request(), self._now_s())
        if self._loss is not None:
            reply.resolve(to_failed(self._loss))
        elif len(self._pending) >= MAX_IN_FLIGHT or reply.request in self._pending:
            reply.resolve(
                to_failed(Overloaded(f"too many requests in flight (limit {MAX_IN_FLIGHT})"))
            )
        else:
            self._pending[reply.request] = reply
            return reply, True
        return reply, False

    def _encode(self, message: m.Message) -> bytes:
        if message.level > self.welcome.feature_level:
            if (former := former_request(message)) is None:
                raise Conflict(
                    f"{message.feature} needs feature level {message.level}, which this node does"
                    " not support: upgrade ChronosDB on the nodes",
                    details={"feature_level": message.level},
                )
            message = former
        data = self._session.send(message)
        if len(data) - LENGTH_BYTES > self.welcome.max_frame_bytes:
            raise InvalidArgument(
                f"the request is {len(data) - LENGTH_BYTES} bytes; this node takes at most"
                f" {self.welcome.max_frame_bytes}"
            )
        return data

    def _encode_request(self, reply: ResponseFuture, make_request: RequestFactory) -> bytes:
        data = self._encode(make_request(reply.request))
        reply.nbytes = len(data)
        return data

    def _encode_late(self, reply: ResponseFuture, make_request: RequestFactory) -> bytes:
        """Build and encode a deferred request. On an error, fail its future and return no bytes."""
        try:
            return self._encode_request(reply, make_request)
        except ChronosError as error:
            self._resolve(reply.request, to_failed(error))
            return b""

    def _lose(self, error: ChronosError) -> None:
        """Mark the connection as lost, and fail its requests and replays.

        Only the first call counts.
        """
        if self._loss is not None:
            return
        # Only requests in flight see a protocol error. Later ones get a retryable ConnectionLost.
        self._loss = error if isinstance(error, ConnectionLost) else ConnectionLost(error.message)
        pending, self._pending = self._pending, {}
        for reply in pending.values():
            reply.resolve(to_failed(error))
        self._sinks.clear()
        self._leavers.clear()
        replays, self._replays = self._replays, {}
        for stream, sink in replays.items():
            sink(m.ReplayEnd(stream, error.code, error.message, error.retryable, error.details))
        self.lost.set()

    # ---- I/O: the tasks of `run` -------------------------------------------------------------

    async def run(self) -> None:
        """Read and write until the connection is lost; `loss()` then returns the cause."""
        try:
            async with anyio.create_task_group() as tasks:
                for pump in (self._read, self._write, self._keep_alive):
                    tasks.start_soon(self._until_lost, pump, tasks.cancel_scope)
        except anyio.get_cancelled_exc_class():
            await self._write_after_cancellation()
            raise
        finally:
            self._outgoing.abandon()
            self._lose(client_closed())
            if self._loan is not None:
                self._loan.close(self.loss())
            await anyio.aclose_forcefully(self._stream)

    async def close(self, error: ConnectionLost | None = None) -> None:
        """Tell the node that the client is closing; flush output for up to FLUSH_S seconds.

        Outstanding requests fail with `error`, which defaults to "the client is closed".
        """
        if self._loss is not None:
            return
        self.closed_by_client = True
        if self._pending and anyio.current_time() > self._received_s + FLUSH_S:
            discard_unsent_on_close(self._stream)
        self._leave_groups()
        queued = self._outgoing.take_nowait()
        self._outgoing.push(queued + self._session.send(m.Closing("the client is done")))
        self._lose(error or client_closed())
        with anyio.move_on_after(FLUSH_S, shield=True):
            await self._outgoing.idle()

    async def discard(self, error: ConnectionLost) -> None:
        """Close a connection whose reader and writer tasks were never started."""
        self._lose(error)
        await anyio.aclose_forcefully(self._stream)

    def _leave_groups(self) -> None:
        """Queue the requests that end each open subscription.

        After a mere disconnect, the node would assume that the consumer had crashed.
        """
        for leave in list(self._leavers.values()):
            leave()

    async def _write_after_cancellation(self) -> None:
        """Send the last acks and releases after `run` was cancelled together with the consumers.

        Do nothing if a write was interrupted, because the stream may then end inside a frame.
        """
        if self._writing or self._loan or (self._loss is not None and not self.closed_by_client):
            return
        self._leave_groups()
        data = self._outgoing.take_nowait()
        self._lose(client_closed())
        if data:
            with (
                anyio.move_on_after(FLUSH_S, shield=True),
                suppress(ConnectionLost),
                stream_errors("sending"),
            ):
                await self._stream.send(data)

    async def _until_lost(
        self, pump: Callable[[], Awaitable[None]], scope: anyio.CancelScope
    ) -> None:
        try:
            await pump()
        except ChronosError as error:
            self._lose(error)
            scope.cancel()

    async def _read(self) -> None:
        with stream_errors("waiting for the node"):
            while True:
                self._dispatch_received()
                waiting_s = self._now_s()
                data = await self._stream.receive(READ_BYTES)
                self._note_read(len(data), waiting_s)
                self._session.receive_data(data)

    def _note_read(self, nbytes: int, waiting_s: float) -> None:
        """Measure the link by a read that has waited since `waiting_s`."""
        self._received_s = now_s = self._now_s()
        if not (is_continued := self._session.has_input):
            self._arriving_s = now_s
        elif now_s > self._arriving_s + _CRAWL_S and now_s < waiting_s + _CRAWL_S:
            self.transfers.crawled_s = now_s
        if is_continued or nbytes >= _TRANSFER_BYTES:
            self._transferred += nbytes
            self.downlink.note_read(nbytes, now_s - waiting_s if is_continued else 0)

    async def _write(self) -> None:
        with stream_errors("sending"):
            while True:
                data = await self._outgoing.take(WRITE_BYTES)
                self._writing = True
                if self._loan is not None:
                    await self._end_loan(self._loan)
                await self._stream.send(data)
                self._writing = False
                self._sent_s = anyio.current_time()
                while self._after_write:
                    self._after_write.pop(0)()

    async def _end_loan(self, loan: Loan) -> None:
        """Take the socket back from other threads, with any request that they left unfinished."""
        unread = await loan.end()
        self._loan = None
        if not loan.paid_off:
            self._next_loan_s = anyio.current_time() + LOAN_PAUSE_S
        if self._loss is not None:
            loan.close(self._loss)
            return
        if loan.unfinished:
            self._pending[loan.reply.request] = loan.reply
        self._session.receive_data(unread)
        self._dispatch_received()

    async def _keep_alive(self) -> None:
        """Ping the node when the connection is quiet, and raise ConnectionLost if it stays silent.

        A ping is also sent when the client's clock needs to be compared with the node's again.
        """
        while True:
            requested_s = anyio.current_time()
            quiet_s = min(self._received_s, self._sent_s) + self._quiet_s
            if requested_s < quiet_s and not (self._clock and self._clock.wants_reading):
                await anyio.sleep_until(quiet_s)
                continue
            self._probed_ms = self._clock.own_ms() if self._clock else 0
            self._probe = self.send_request(m.Ping)
            has_thawed = requested_s > self._received_s + self._quiet_s + THAWED_S
            is_cheap = not (self._sinks or self._replays)
            patience_s = THAWED_S if has_thawed and is_cheap else self._dead_s - self._quiet_s
            for _ in range(WAITS):
                await anyio.sleep(patience_s / WAITS)
                if self._received_s >= requested_s:
                    break
            else:
                discard_unsent_on_close(self._stream)
                silent_s = self._quiet_s + patience_s
                raise ConnectionLost(
                    f"the connection timed out: no data from the node for {silent_s:.0f} s"
                )

    def _dispatch_received(self) -> None:
        while (message := self._session.next_message()) is not None:
            self._arriving_s = self._received_s
            self._dispatch(message)

    def _dispatch(self, message: m.Message) -> None:
        """Pass a received message to the subscription, replay or request that it belongs to."""
        match message:
            case (
                m.Deliver()
                | m.Reclaim()
                | m.Inquire()
                | m.AskLeases()
                | m.TakenBack()
                | m.Sharing()
                | m.KeepsHistory()
            ):
                # Deliveries that arrive after unsubscribing are dropped and redelivered.
                if sink := self._sinks.get(message.subscription):
                    sink(message)
            case m.Replayed() | m.ReplayEnd():
                # Messages can still arrive after a replay is closed.
                if replay := self._replays.get(message.stream):
                    replay(message)
            case m.LeadersChanged():
                self.on_leaders_changed(message.topic)
            case m.Ping():
                self._answer_ping(message)
            case m.Closing():
                raise ConnectionLost(f"the node is closing the connection: {message.reason}")
            case m.Failed(request=request) if request == _NO_REQUEST:
                raise to_error(message)
            case m.Answer():
                self._resolve(message.request, message)

    def _answer_ping(self, ping: m.Ping) -> None:
        # A node pings once a second while a request is arriving.
        if any(one.nbytes >= _TRANSFER_BYTES for one in self._pending.values()):
            self.transfers.crawled_s = self._received_s
        self.send_one_way(partial(m.Pong, ping.request, self._now_ms()))

    def _resolve(self, request: int, response: m.Answer) -> None:
        reply = self._pending.pop(request, None)
        if reply is None:
            raise ProtocolError(f"the node responded to unknown request {request}")
        if reply is self._probe and self._clock and isinstance(response, m.Pong):
            self._clock.compare(response.server_ms, self._probed_ms, self.welcome.max_clock_skew_ms)
        if reply.sent_s is not None and not (type(response) is m.Failed and response.retryable):
            self._note_answer(reply.sent_s, reply.nbytes)
        reply.resolve(response)

    def _note_answer(self, sent_s: float, request_bytes: int) -> None:
        if 0 <= (took_s := self._received_s - sent_s) < self.downlink.round_trip_s:
            self.downlink.round_trip_s = took_s
        if request_bytes >= _LARGE_REQUEST_BYTES:
            self._transferred += request_bytes
        if self._transferred >= _TRANSFER_BYTES:
            self._transferred = 0
            self.transfers.note_answer(sent_s, self._received_s)
