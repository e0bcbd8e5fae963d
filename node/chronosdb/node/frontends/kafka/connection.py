"""One Kafka connection: framing, response order, backpressure and timeouts."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from chronosdb.node.api.service import Service
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.call import Api
from chronosdb.node.frontends.kafka.dispatch import Dispatcher
from chronosdb.node.frontends.kafka.login import Login
from chronosdb.node.frontends.kafka.primitives import INT32
from chronosdb.node.frontends.native.intake import Intake
from chronosdb.node.frontends.native.output_queue import OutputQueue
from chronosdb.node.runtime.budget import Share
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.gc_tuning import drop_frames
from chronosdb.node.runtime.signal import Signal
from chronosdb.node.runtime.streams import Stream
from chronosdb.wire.errors import ChronosError, Overloaded, ProtocolError
from chronosdb.wire.limits import MAX_FRAME_BYTES, MAX_HANDSHAKE_FRAME_BYTES

logger = logging.getLogger(__name__)

_READ_BYTES: Final = 256 * 1024
#: Requests that await a response. An idempotent producer sends at most five at a time.
_UNANSWERED: Final = 8
#: Kafka's default for connections.max.idle.ms. Kafka clients send no pings.
_IDLE_S: Final = 600.0
#: The time that remaining requests and responses get when either side ends the connection.
_CLOSE_S: Final = 2.0


@dataclass(slots=True)
class _Slot:
    """A request's place in the order of responses."""

    #: What the request takes of the node's input budget.
    request_bytes: int
    frame: bytes | None = None


class Connection:
    """The server side of one Kafka connection."""

    def __init__(
        self,
        stream: Stream,
        service: Service,
        apis: Mapping[int, Api],
        config: Config,
        env: Environment,
    ) -> None:
        self._stream = stream
        self._host = stream.remote_host()
        self._scope = trio.CancelScope()
        self._login = Login(service, stream, self._scope.cancel)
        self._dispatcher = Dispatcher(apis, self._login, self._host, config, env)
        self._is_cut_off = service.is_cut_off
        self._slots: deque[_Slot] = deque()
        self._progress = Signal()
        self._input = service.input
        self._output = service.output
        self._intake = Intake(service.input, self._scope.cancel)
        self._outgoing = OutputQueue(stream, service.output, self._scope.cancel, self._progress.set)
        #: The responses that wait for an earlier one.
        self._early = Share(service.output, self._scope.cancel)
        self._handshake_until_s = trio.current_time() + config.handshake_timeout_ms / 1000

    async def run(self) -> None:
        """Serve the client until either side closes."""
        sender, receiver = trio.open_memory_channel[bytes](0)
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read, sender)
                    nursery.start_soon(self._handle, receiver, nursery)
                    # Trio leaves a reference cycle if the body of a nursery raises.
                    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                        await self._outgoing.pump(self._progress.set)
                    self._scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError) as broken:
            drop_frames(broken)
            logger.debug("a Kafka connection broke or timed out")
        except* ChronosError as group:
            logger.info("closed a Kafka connection from %s: %s", self._host, group.exceptions[0])
            drop_frames(group)
        finally:
            self._intake.close()
            self._early.close()
            self._input.used -= sum(slot.request_bytes for slot in self._slots)
            self._slots.clear()
            self._login.close()

    async def _read(self, frames: trio.MemorySendChannel[bytes]) -> None:
        """Read frames in a separate task, so that a disconnect also ends a waiting request."""
        buffer = bytearray()
        while data := await self._stream.receive_some(_READ_BYTES):
            buffer += data
            while len(buffer) >= 4 and len(buffer) >= (end := 4 + self._frame_size(buffer)):
                frame = bytes(memoryview(buffer)[4:end])
                del buffer[:end]
                await frames.send(frame)
                self._intake.resize(0)
                del frame
            size = self._frame_size(buffer) if len(buffer) >= 4 else 0
            self._intake.note_progress(len(buffer))
            if not self._intake.may_continue(size):
                await self._intake.reserve(size)
        frames.close()
        self._scope.deadline = trio.current_time() + _CLOSE_S

    def _frame_size(self, buffer: bytearray) -> int:
        size: int = INT32.unpack_from(buffer)[0]
        unknown = self._login.is_required and self._stream.certificate_name() is None
        limit = MAX_HANDSHAKE_FRAME_BYTES if unknown else MAX_FRAME_BYTES
        if buffer.startswith(b"\x16\x03"):
            raise ProtocolError("the client uses TLS, but this node has no tls_cert")
        if not 0 <= size <= limit:
            raise ProtocolError(f"a request has {size} bytes, and the limit is {limit}")
        return size

    async def _handle(self, frames: trio.MemoryReceiveChannel[bytes], tasks: trio.Nursery) -> None:
        deadline_s = self._handshake_until_s
        while not self._login.failed:
            with trio.fail_at(deadline_s):
                while self._is_overloaded():
                    await self._progress.wait()
                if (frame := await anext(frames, None)) is None:
                    break
            if self._is_cut_off():
                # After any error code, clients would ask this node again for its stale metadata.
                raise Overloaded("this node is cut off from the majority of its cluster")
            response = await self._dispatcher.handle(frame)
            self._slots.append(slot := _Slot(len(frame)))
            self._input.used += slot.request_bytes
            if callable(response):
                tasks.start_soon(self._finish, slot, response)
            else:
                self._respond(slot, response)
            del frame, response  # An idle connection must not hold their memory.
            if not self._login.is_required:
                deadline_s = trio.current_time() + _IDLE_S
        self._scope.deadline = trio.current_time() + _CLOSE_S
        while self._slots:
            await self._progress.wait()
        self._outgoing.close()

    def _is_overloaded(self) -> bool:
        if self._input.is_tight and sum(slot.request_bytes for slot in self._slots) > _READ_BYTES:
            return True
        if self._output.is_tight and self._outgoing.is_backed_up:
            return True
        return len(self._slots) >= _UNANSWERED or self._outgoing.overfull

    async def _finish(self, slot: _Slot, rest: Callable[[], Awaitable[bytes]]) -> None:
        self._respond(slot, await rest())

    def _respond(self, slot: _Slot, frame: bytes) -> None:
        slot.frame = frame
        while self._slots and (ready := self._slots[0].frame) is not None:
            self._input.used -= self._slots.popleft().request_bytes
            if ready:
                self._outgoing.hold(ready)
                self._outgoing.flush()
        self._early.resize(sum(len(slot.frame or b"") for slot in self._slots))
        self._progress.set()
