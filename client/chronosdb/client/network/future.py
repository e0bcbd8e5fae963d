"""The future that holds a request's response."""

from collections.abc import Callable

import anyio

from chronosdb.client.runtime.errors import to_error
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.former import current_response
from chronosdb.wire.messages import Answer, Failed


class ResponseFuture:
    """A pending response, with any number of waiters and at most one callback.

    Invariant: resolved at most once, by the node's response or by the loss of the connection.
    """

    __slots__ = ("_arrived", "_response", "_then", "nbytes", "request", "sent_s")

    def __init__(self, request: int, sent_s: float | None = None) -> None:
        self.request = request
        #: When a connection queued the request, and its size once it is encoded.
        self.sent_s = sent_s
        self.nbytes = 0
        self._response: Answer | None = None
        #: Created lazily, because most responses never have a waiting task.
        self._arrived: anyio.Event | None = None
        self._then: Callable[[Answer], None] | None = None

    def resolve(self, response: Answer) -> None:
        """Set the response, wake the waiters and run the callback."""
        assert self._response is None, "the future is already resolved"
        self._response = response
        if self._arrived is not None:
            self._arrived.set()
        # Drop the callback, which usually refers to this future and would form a reference cycle.
        callback, self._then = self._then, None
        if callback is not None:
            callback(response)

    def then(self, callback: Callable[[Answer], None]) -> None:
        """Call `callback` with the response when it arrives, or now if it already has."""
        assert self._then is None, "the future already has a callback"
        if self._response is None:
            self._then = callback
        else:
            callback(self._response)

    @property
    def resolved(self) -> bool:
        """Whether the response has arrived."""
        return self._response is not None

    @property
    def response(self) -> Answer | None:
        """The response, if it has arrived."""
        return self._response

    async def wait[R](self, expected: type[R]) -> R:
        """Wait for the response and return it.

        Raises:
            ChronosError: the request failed.
            ProtocolError: the node answered with a message of another type.
        """
        if self._response is None:
            self._arrived = self._arrived or anyio.Event()
            await self._arrived.wait()
        if isinstance(self._response, Failed):
            raise to_error(self._response)
        if isinstance(self._response, expected):
            return self._response
        if isinstance(response := current_response(self._response), expected):
            return response
        raise ProtocolError(
            f"unexpected response from the node: {type(self._response).__name__} instead of"
            f" {expected.__name__}"
        )
