"""The loan of an idle connection to other threads, which then do its I/O themselves.

Passing a request to the event loop's thread, and its response back, costs more than the request
itself. So the loop may stop reading an idle connection and lend its socket to one thread at a time,
the *borrower*. A borrower handles only the usual case: a prompt response that is not an error. In
any other case it ends the loan and leaves its request to the loop, as if the loop had sent it.

No lock is taken, so that a signal handler can interrupt a borrower anywhere.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.tls import TlsStream
from chronosdb.client.runtime.asyncio_stream import AsyncioStream
from chronosdb.client.runtime.errors import stream_errors, to_failed
from chronosdb.client.runtime.seams import drop_in_forks
from chronosdb.client.runtime.threads import loop_scheduler
from chronosdb.common.tls import TlsSession
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost
from chronosdb.wire.frames import LENGTH_BYTES
from chronosdb.wire.unreadable import UNREADABLE

#: How long a borrower waits for its response, and so how long it can hold up other requests.
BORROW_S: Final = 0.01
#: If a borrower keeps the socket for this long after it is recalled, as when a signal handler has
#: stopped that thread, the loop gives up the connection.
RECALL_S: Final = 1.0
#: How often the loop checks whether the node has sent something between requests, such as a
#: Closing.
CHECK_S: Final = 0.1
_READ_BYTES: Final = 4096
#: More than the plaintext of the records that one read can complete.
_TLS_READ_BYTES: Final = 64 * 1024


class Loan:
    """A connection's socket while its event loop does not use it.

    Invariant: only the thread that has popped the item of `_token` uses the socket, the TLS session
    and the fields that describe an unfinished request. `list.pop` is atomic, so it serves as a lock
    that never blocks.
    """

    def __init__(
        self,
        stream: AsyncioStream,
        tls: TlsSession | None,
        request: int,
        encode: Callable[[m.Message], bytes],
        recall: Callable[[], None],
    ) -> None:
        #: The future of an unfinished request. All borrowers use its request number.
        self.reply = ResponseFuture(request)
        #: Whether a borrower left its request to the loop.
        self.unfinished = False
        #: Once set, no further request is sent.
        self.is_ending = False
        self._stream = stream
        self._tls = tls
        self._encode = encode
        self._recall = recall
        # A duplicate, so that the loop never closes a descriptor that a borrower is using.
        self._socket = stream.lend()
        self._socket.settimeout(BORROW_S)
        drop_in_forks(self, self._socket)
        self._token = [True]
        self._closed = self._used = self._contended = False
        self._unsent = self._unread = b""
        self._failure: BaseException | None = None
        self._returned = anyio.Event()
        self._schedule = loop_scheduler()
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    @classmethod
    def of(
        cls,
        stream: ByteStream,
        request: int,
        encode: Callable[[m.Message], bytes],
        recall: Callable[[], None],
    ) -> Self | None:
        """Lend `stream` if that is possible. `recall` must make the loop call `end` soon."""
        tls = None
        if isinstance(stream, TlsStream):
            tls = stream.session
            stream = stream.transport
        if isinstance(stream, AsyncioStream) and stream.is_idle:
            with suppress(OSError):  # Out of file descriptors.
                return cls(stream, tls, request, encode, recall)
        return None

    @property
    def paid_off(self) -> bool:
        """Whether the loan has served a request, and no thread has found the socket in use.

        If several threads publish at once, batching on the event loop serves them better.
        """
        return self._used and not self._contended

    # ---- in any thread -----------------------------------------------------------------------

    def call[R: m.Answer](self, request: m.Request[R]) -> R | ResponseFuture | None:
        """Send a request that has the number of `reply`, and return its response.

        Return None if nothing was sent. Return `reply` if the loop must finish the request.
        """
        try:
            data = self._encode(request)
        except ChronosError:
            return None  # The loop reports the error.
        if not self._take():
            return None
        try:
            if self.is_ending:
                return None
            self.unfinished = True
            expected: type[R] = request.response
            response = self._exchange(data)
            if isinstance(response, expected) and response.request == self.reply.request:
                self.unfinished = False
                self._used = True
                self._unread = b""
                return response
        except TimeoutError as error:
            # The kernel's timeout has an errno, and means that the connection has failed. Our own
            # has none, and only means that the response is slow.
            self._failure = error if error.errno else None
        except (OSError, ChronosError) as error:
            self._failure = error
        except BaseException:
            self._failure = ConnectionLost("a thread was interrupted while using the connection")
            raise
        finally:
            self._give_back()
        return self.reply

    def _exchange(self, data: bytes) -> m.Message | None:
        """Send a frame, and return the next message if it arrives whole and alone."""
        tls = self._tls
        self._unsent = data if tls is None else tls.encrypt(data)
        self._unsent = self._unsent[self._socket.send(self._unsent) :]
        if self._unsent:
            return None
        data = self._socket.recv(_READ_BYTES)
        if tls is not None:
            tls.receive_data(data)
            data = tls.read(_TLS_READ_BYTES)
        self._unread = data
        if int.from_bytes(data[:LENGTH_BYTES], "big") != len(data) - LENGTH_BYTES:
            return None
        try:
            return m.decode_from_server(data[LENGTH_BYTES:])
        except UNREADABLE:
            return None

    def _take(self) -> bool:
        """Try to take the exclusive use of the socket, without waiting."""
        try:
            return self._token.pop()
        except IndexError:
            self._contended = True
            return False

    def _give_back(self) -> None:
        """Give up the use of the socket, and wake the event loop if the loan must end."""
        if self.unfinished or self._failure:
            self.is_ending = True
        self._token.append(True)
        if self._closed:
            self._close_socket()
        elif self.is_ending:
            self._schedule(self._on_return)

    def _close_socket(self) -> None:
        if self._take():
            self._socket.close()

    # ---- on the event loop -------------------------------------------------------------------

    async def end(self) -> bytes:
        """Take the socket back, and return any bytes that a borrower has read but not handled.

        Raises:
            ChronosError: the connection is unusable.
        """
        self.is_ending = True
        with anyio.move_on_after(RECALL_S) as waiting:
            while not self._take():
                self._returned = anyio.Event()
                await self._returned.wait()
        if waiting.cancelled_caught:
            raise ConnectionLost(f"a thread stopped for {RECALL_S:g} s while using the connection")
        self._timer.cancel()
        self._socket.close()
        with stream_errors("waiting for the node"):
            if self._failure is not None:
                raise self._failure
        self._stream.take_back(self._unsent)
        return self._unread

    def close(self, error: ChronosError) -> None:
        """End the loan of a lost connection, failing an unfinished request with `error`."""
        self.is_ending = self._closed = True
        self._timer.cancel()
        self._close_socket()
        self.reply.resolve(to_failed(error))

    def _on_return(self) -> None:
        self._returned.set()
        self._recall()

    def _check(self) -> None:
        """End the loan if the node has sent something while no borrower is reading."""
        if self._stream.has_input() and self._token:
            self._recall()
        else:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)
