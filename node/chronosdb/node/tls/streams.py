"""TLS over the node's byte streams."""

import logging
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from operator import call
from typing import Final, final, override

import trio

from chronosdb.common.tls import TlsSession, is_tls
from chronosdb.node.runtime.loop.poller import Defer
from chronosdb.node.runtime.network.streams import Receiver, Stream
from chronosdb.wire.errors import TlsError

logger = logging.getLogger(__name__)

_READ_BYTES: Final = 64 * 1024
#: The time that a refused client gets to read the reason.
_LINGER_S: Final = 1.0


@final
class TlsStream(Stream):
    """An encrypted connection. After `handshake`, one task may send, and one receive."""

    def __init__(self, transport: trio.abc.HalfCloseableStream, session: TlsSession) -> None:
        self._transport = transport
        self._send_now = transport.send_now if isinstance(transport, Stream) else lambda _data: 0
        self._session = session
        #: Records that `send_now` could not finish, and the length of the data that they carry.
        #: Encryption cannot be undone, so `send_all` sends them in place of that data.
        self._unsent = b""
        self._encrypted_bytes = 0
        #: Whether a `send_all` is running or was interrupted, possibly inside a record.
        self._sending = False

    async def handshake(self) -> None:
        """Run the handshake. Raise TlsError, or trio.BrokenResourceError if the stream ends."""
        while not self._session.handshake():
            await self._transport.send_all(self._session.data_to_send())
            data = await self._transport.receive_some(_READ_BYTES)
            if not data:
                raise trio.BrokenResourceError("the connection closed during the TLS handshake")
            self._session.receive_data(data)
        await self._transport.send_all(self._session.data_to_send())

    @override
    def certificate_name(self) -> str | None:
        return self._session.certificate_name()

    @override
    def discard_unsent_on_close(self) -> None:
        if isinstance(self._transport, Stream):
            self._transport.discard_unsent_on_close()

    @override
    def limit_bursts(self) -> None:
        if isinstance(self._transport, Stream):
            self._transport.limit_bursts()

    @override
    def limit_packets(self) -> None:
        if isinstance(self._transport, Stream):
            self._transport.limit_packets()

    @override
    def has_input(self) -> bool:
        transport = self._transport
        return self._session.has_input or (isinstance(transport, Stream) and transport.has_input())

    @override
    def send_now(self, data: bytes | memoryview) -> int:
        if self._unsent:
            return 0
        try:
            records = self._session.encrypt(data)
        except TlsError:
            return 0
        self._unsent = records[self._send_now(records) :]
        if not self._unsent:
            return len(data)
        self._encrypted_bytes = len(data)
        return 0

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        assert len(data) >= self._encrypted_bytes, "the rest of send_now's data must come first"
        try:
            records = self._session.encrypt(memoryview(data)[self._encrypted_bytes :])
        except TlsError as error:
            raise trio.BrokenResourceError(error.message) from None
        records = self._unsent + records
        self._unsent = b""
        self._encrypted_bytes = 0
        self._sending = True
        await self._transport.send_all(records)
        self._sending = False

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self._transport.wait_send_all_might_not_block()

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return decrypted data, without a checkpoint if some is left from the previous read.

        An end without TLS's closing alert is no error: all protocols delimit their requests.
        """
        session = self._session
        max_bytes = max_bytes or _READ_BYTES
        try:
            while not (data := session.read(max_bytes)) and not session.ended:
                if not (records := await self._transport.receive_some(max_bytes)):
                    break
                session.receive_data(records)
        except TlsError as error:
            raise trio.BrokenResourceError(error.message) from None
        return data

    @override
    async def receive_while(self, receiver: Receiver, defer: Defer = call) -> bool:
        assert isinstance(self._transport, Stream), "the transport must support this too"
        session = self._session
        wants_more = True

        def pass_on() -> bool:
            nonlocal wants_more
            while wants_more and (data := session.read(_READ_BYTES)):
                wants_more = receiver(data)
            return wants_more and not session.ended

        def decrypt(records: bytes | bytearray | memoryview) -> bool:
            session.receive_data(bytes(records))
            return pass_on()

        try:
            if pass_on():
                await self._transport.receive_while(decrypt, defer)
        except TlsError as error:
            raise trio.BrokenResourceError(error.message) from None
        return not wants_more

    @override
    def start_receiving(self, receiver: Receiver) -> None:
        assert isinstance(self._transport, Stream), "the transport must support this too"
        session = self._session

        def pass_on() -> bool:
            try:
                while data := session.read(_READ_BYTES):
                    if not receiver(data):
                        return False
                if not session.ended:
                    return True
            except TlsError as error:
                logger.debug("a TLS connection broke: %s", error.message)
            receiver(b"")
            return False

        def decrypt(records: bytes | bytearray | memoryview) -> bool:
            if not records:
                return receiver(b"")
            session.receive_data(bytes(records))
            return pass_on()

        if pass_on():
            self._transport.start_receiving(decrypt)

    @override
    async def send_eof(self) -> None:
        self._announce_end()
        await self._transport.send_eof()

    @override
    async def aclose(self) -> None:
        self._announce_end()
        await self._transport.aclose()

    def _announce_end(self) -> None:
        if not self._sending and not self._unsent:
            self._send_now(self._session.close())


@dataclass(frozen=True, slots=True)
class Acceptor:
    """The TLS state that all of a node's accepted connections share."""

    #: Returns the context with the current certificate.
    context: Callable[[], ssl.SSLContext]
    allow_plaintext: bool
    #: The open connections that do not use TLS.
    plaintext: set[Stream] = field(default_factory=set)


@final
class AcceptedStream(Stream):
    """A connection to a TLS port. A plaintext client is sent `refusal`, unless it is allowed.

    The first read or write runs the handshake, so the server's own connection limit and handshake
    timeout apply to it. Other reads and writes fail until it has succeeded.
    """

    def __init__(self, transport: Stream, acceptor: Acceptor, refusal: bytes) -> None:
        self._transport = transport
        self._acceptor = acceptor
        self._refusal = refusal
        self._started = False
        #: The stream that carries the data; None until the handshake has succeeded.
        self._stream: Stream | None = None
        #: The byte that showed the connection to be plaintext, until it is read.
        self._first = b""

    async def handshake(self) -> Stream:
        """Return the TlsStream, or the transport if it is plaintext; else BrokenResourceError."""
        if not self._started:
            self._started = True
            self._stream = await self._negotiate()
        if self._stream is None:
            raise trio.BrokenResourceError("the TLS handshake did not complete")
        return self._stream

    async def _negotiate(self) -> Stream | None:
        remote = self.remote_host() or "a client"
        first = bytes(await self._transport.receive_some(1))
        if is_tls(first):
            session = TlsSession(self._acceptor.context(), remote)
            session.receive_data(first)
            stream = TlsStream(self._transport, session)
            try:
                await stream.handshake()
            except TlsError as error:
                await self._refuse(error.message, session.data_to_send())
                return None
            return stream
        if self._acceptor.allow_plaintext:
            self._first = first
            self._acceptor.plaintext.add(self)
            return self._transport
        if first:
            await self._refuse(f"{remote} sent plaintext to a TLS port", self._refusal)
        return None

    async def _refuse(self, reason: str, response: bytes) -> None:
        logger.info("refused a connection: %s", reason)
        with trio.move_on_after(_LINGER_S), suppress(trio.BrokenResourceError):
            await self._transport.send_all(response)
            await self._transport.send_eof()
            # Closing with unread data would reset the connection, which can lose the response.
            while await self._transport.receive_some(_READ_BYTES):
                pass

    @override
    def send_now(self, data: bytes | memoryview) -> int:
        return 0 if self._stream is None else self._stream.send_now(data)

    @override
    def has_remote_closed(self) -> bool:
        return self._transport.has_remote_closed()

    @override
    def uses_reserved_descriptor(self) -> bool:
        return self._transport.uses_reserved_descriptor()

    @override
    def remote_host(self) -> str:
        return self._transport.remote_host()

    @override
    def host_answers(self) -> bool | None:
        return self._transport.host_answers()

    @override
    def transferred_bytes(self) -> int:
        return self._transport.transferred_bytes()

    @override
    def certificate_name(self) -> str | None:
        return None if self._stream is None else self._stream.certificate_name()

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await (self._stream or await self.handshake()).send_all(data)

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self._transport.wait_send_all_might_not_block()

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        stream = self._stream or await self.handshake()
        first, self._first = self._first, b""
        return first or await stream.receive_some(max_bytes)

    @override
    async def receive_while(self, receiver: Receiver, defer: Defer = call) -> bool:
        stream = self._stream or await self.handshake()
        first, self._first = self._first, b""
        if first and not receiver(first):
            return True
        return await stream.receive_while(receiver, defer)

    @override
    def start_receiving(self, receiver: Receiver) -> None:
        assert self._stream is not None, "the handshake must come first"
        first, self._first = self._first, b""
        if not first or receiver(first):
            self._stream.start_receiving(receiver)

    @override
    async def send_eof(self) -> None:
        await (self._stream or self._transport).send_eof()

    @override
    async def aclose(self) -> None:
        self._acceptor.plaintext.discard(self)
        await (self._stream or self._transport).aclose()


@final
class TlsListener(trio.abc.Listener[Stream]):
    """A listener that wraps each connection in an `AcceptedStream`."""

    def __init__(
        self, listener: trio.abc.Listener[Stream], acceptor: Acceptor, refusal: bytes
    ) -> None:
        self._listener = listener
        self._acceptor = acceptor
        self._refusal = refusal

    @override
    async def accept(self) -> Stream:
        return AcceptedStream(await self._listener.accept(), self._acceptor, self._refusal)

    @override
    async def aclose(self) -> None:
        await self._listener.aclose()
