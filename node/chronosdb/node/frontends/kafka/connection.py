"""One Kafka connection: framing, response order, backpressure and timeouts.

A request begins in `_received`, a callback that runs when data arrives. A usual Produce needs no
more than that, and is answered from the callback of its commit. Whatever must wait is left to the
handling task, and no later request begins until then. Reading goes on meanwhile, up to the end of
the next request, so that a disconnect ends a long poll.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import chain
from math import inf
from typing import Final

import trio

from chronosdb.node.api.base_session import Work
from chronosdb.node.api.service import Service
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.call import Api
from chronosdb.node.frontends.kafka.dispatch import Dispatcher
from chronosdb.node.frontends.kafka.login import Login
from chronosdb.node.frontends.kafka.primitives import INT32
from chronosdb.node.frontends.kafka.responses import Responses
from chronosdb.node.frontends.native.intake import Intake
from chronosdb.node.frontends.native.output_queue import OutputQueue
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.wire.errors import ChronosError, Overloaded, ProtocolError
from chronosdb.wire.limits import MAX_FRAME_BYTES, MAX_HANDSHAKE_FRAME_BYTES

logger = logging.getLogger(__name__)

#: The limit on a connection's unanswered requests while the node's input budget is tight.
_TIGHT_BYTES: Final = 256 * 1024
#: Requests that await a response. An idempotent producer sends at most five at a time.
_UNANSWERED: Final = 8
#: Kafka's default for connections.max.idle.ms. Kafka clients send no pings.
_IDLE_S: Final = 600.0
#: The time that remaining requests and responses get when either side ends the connection.
_CLOSE_S: Final = 2.0


class Connection:
    """The server side of one Kafka connection."""

    def __init__(
        self,
        stream: Stream,
        service: Service,
        apis: Mapping[int, Api],
        config: Config,
        env: Environment,
        *,
        agenda: Agenda,
    ) -> None:
        self._stream = stream
        self._host = stream.remote_host()
        self._scope = trio.CancelScope()
        self._login = Login(service, stream, self._scope.cancel)
        self._responses = Responses(self, service.input, service.output)
        self._dispatcher = Dispatcher(
            apis, self._login, self._responses, self._host, config, env=env
        )
        self._is_cut_off = service.is_cut_off
        self._agenda = agenda
        self._now_s = env.clock.now_s
        self._nursery: trio.Nursery | None = None
        self._buffer = bytearray()
        self._has_input_ended = False
        #: Whether the node is stopping, so that no further request begins.
        self._is_finishing = False
        #: What the handling task must await before the next request begins.
        self._steps: Iterator[Work] | None = None
        self._has_steps = Signal()
        #: Set when the handling task has finished its steps.
        self._handled = Signal()
        #: Set after each write.
        self._progress = Signal()
        self._input = service.input
        self._output = service.output
        self._intake = Intake(service.input, self._scope.cancel)
        self._outgoing = OutputQueue(stream, service.output, self._scope.cancel, self._progress.set)
        #: The deadline for the next request to begin.
        self._idle_at_s = self._now_s() + config.handshake_timeout_ms / 1000
        #: Whether a request has begun and has further steps. The idle timeout waits for those.
        self._is_in_request = False
        #: When `_check_times` runs next. A timer for each request would cost too much.
        self._check_at_s = inf

    async def run(self) -> None:
        """Serve the client until either side closes."""
        try:
            with self._scope:
                async with trio.open_nursery() as self._nursery:
                    self.check_times_at(self._idle_at_s)
                    self.spawn(self._read)
                    self.spawn(self._handle)
                    # Trio leaves a reference cycle if the body of a nursery raises.
                    with (
                        closing(self._responses),
                        suppress(trio.BrokenResourceError, trio.ClosedResourceError),
                    ):
                        await self._outgoing.pump(self._progress.set)
                    self._scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError) as broken:
            drop_frames(broken)
            logger.debug("a Kafka connection broke")
        except* ChronosError as group:
            self.abort(group.exceptions[0])
            drop_frames(group)
        finally:
            self._agenda.cancel(self._check_times)
            self._steps = self._nursery = None
            self._intake.close()
            self._login.close()

    def finish(self) -> None:
        """Answer the requests that have begun, and then close. A client repeats the others."""
        self._is_finishing = True
        self._dispatcher.end_wait()
        self._end_input()

    def send(self, frame: bytes) -> None:
        """Write the next response, unless it is empty."""
        if frame:
            self._outgoing.buffer(frame)
            self._outgoing.flush()
        self._progress.set()

    def abort(self, error: Exception | None = None) -> None:
        """Close the connection at once."""
        if error is not None:
            logger.info("closed a Kafka connection from %s: %s", self._host, error)
        self._scope.cancel()

    def spawn(self, work: Work) -> None:
        """Run a task that ends with the connection."""
        assert self._nursery is not None
        self._nursery.start_soon(work)

    def check_times_at(self, deadline_s: float) -> None:
        """Check the timeouts at this time at the latest."""
        if deadline_s < self._check_at_s:
            self._check_at_s = deadline_s
            self._agenda.after((deadline_s - self._now_s()) * 1000, self._check_times)

    def _check_times(self) -> None:
        now_s = self._now_s()
        self._check_at_s = inf
        idle_at_s = inf if self._is_in_request else self._idle_at_s
        if now_s < idle_at_s:
            self.check_times_at(min(self._responses.expire(now_s), idle_at_s))
        else:
            logger.debug("a Kafka connection timed out")
            self._scope.cancel()

    async def _read(self) -> None:
        """Receive data, and pause while a whole request waits or a large one has no memory."""
        while await self._stream.receive_while(self._received):
            while self._frame_end():
                await self._handled.wait()
            if not self._may_read():
                await self._intake.reserve(self._frame_size())
        self._end_input()

    def _end_input(self) -> None:
        self._has_input_ended = True
        self._has_steps.set()
        self._scope.deadline = trio.current_time() + _CLOSE_S

    def _received(self, data: bytes | bytearray | memoryview) -> bool:
        """Handle data from the client, and return False if reading must pause."""
        if self._is_finishing:
            return True  # Unread input would make the close a reset, which can destroy a response.
        self._buffer += data
        if self._steps is None:
            self._steps = self._begin_requests()
            if self._steps is not None:
                self._has_steps.set()
        return not self._buffer or (not self._frame_end() and self._may_read())

    def _may_read(self) -> bool:
        self._intake.note_progress(len(self._buffer))
        return len(self._buffer) < 4 or self._intake.may_continue(self._frame_size())

    def _frame_end(self) -> int:
        """Return where the first buffered request ends, or 0 if it is incomplete."""
        size = 0 if self._is_finishing else len(self._buffer)
        return end if size >= 4 and size >= (end := 4 + self._frame_size()) else 0

    def _frame_size(self) -> int:
        size: int = INT32.unpack_from(self._buffer)[0]
        if 0 <= size <= MAX_HANDSHAKE_FRAME_BYTES:
            return size
        unknown = self._login.is_required and self._stream.certificate_name() is None
        limit = MAX_HANDSHAKE_FRAME_BYTES if unknown else MAX_FRAME_BYTES
        if self._buffer.startswith(b"\x16\x03"):
            raise ProtocolError("the client uses TLS, but this node has no tls_cert")
        if not 0 <= size <= limit:
            raise ProtocolError(f"a request has {size} bytes, and the limit is {limit}")
        return size

    def _begin_requests(self) -> Iterator[Work] | None:
        """Handle the buffered requests until something must be awaited, and return those steps."""
        for _ in range(_UNANSWERED):
            if not (end := self._frame_end()) or self._login.failed or self._scope.cancel_called:
                return None
            if self._is_overloaded():
                return iter([self._progress.wait])
            if self._is_cut_off():
                # After any error code, clients would ask this node again for its stale metadata.
                raise Overloaded("this node is cut off from the majority of its cluster")
            steps = self._dispatcher.handle(bytes(memoryview(self._buffer)[4:end]))
            del self._buffer[:end]
            if self._intake.nbytes:
                self._intake.resize(0)
            if (first := next(steps, None)) is not None:
                self._is_in_request = True
                return chain([first], steps)
            self._restart_idle_time()
        return iter([trio.lowlevel.checkpoint])  # One read can bring thousands of requests.

    async def _handle(self) -> None:
        while not self._login.failed and (self._steps is not None or not self._has_input_ended):
            await self._has_steps.wait()
            if self._steps is not None:
                await _await_each(self._steps)
                if self._is_in_request:
                    self._restart_idle_time()
                self._steps = self._begin_requests()
                if self._steps is not None:
                    self._has_steps.set()
                self._handled.set()
        self._scope.deadline = trio.current_time() + _CLOSE_S
        while self._responses.slots:
            await self._progress.wait()
        self._outgoing.close()

    def _restart_idle_time(self) -> None:
        self._is_in_request = False
        if not self._login.is_required:
            self._idle_at_s = self._now_s() + _IDLE_S
        self.check_times_at(self._idle_at_s)

    def _is_overloaded(self) -> bool:
        if self._responses.request_bytes > _TIGHT_BYTES and self._input.is_tight:
            return True
        if self._outgoing.is_backed_up and (self._output.is_tight or self._outgoing.overfull):
            return True
        return len(self._responses.slots) >= _UNANSWERED


async def _await_each(steps: Iterator[Work]) -> None:
    for work in steps:
        await work()
