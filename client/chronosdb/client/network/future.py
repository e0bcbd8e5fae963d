"""The answer to one request, before and after it has come."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import anyio

from chronosdb.client.runtime.errors import to_error
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.messages import Answer, Failed

R = TypeVar("R")


class ResponseFuture:
    """One request's answer; any number of tasks may wait for it, and one callback.

    Invariant: resolved at most once, by the node's answer or by the loss of the connection.
    """

    __slots__ = ("_answer", "_arrived", "_then", "request")

    def __init__(self, request: int) -> None:
        self.request = request
        self._answer: Answer | None = None
        #: Made when somebody waits: most answers are for a callback, or there before anybody asks.
        self._arrived: anyio.Event | None = None
        self._then: Callable[[Answer], None] | None = None

    def resolve(self, answer: Answer) -> None:
        """Give the answer to all who wait."""
        assert self._answer is None, "a request has one answer"
        self._answer = answer
        if self._arrived is not None:
            self._arrived.set()
        if self._then is not None:
            self._then(answer)

    def then(self, callback: Callable[[Answer], None]) -> None:
        """Have `callback` called with the answer: at once if it is there, else by who resolves it."""
        assert self._then is None, "one callback"
        self._then = callback
        if self._answer is not None:
            callback(self._answer)

    @property
    def resolved(self) -> bool:
        """Whether the answer is there."""
        return self._answer is not None

    async def wait(self, expected: type[R]) -> R:
        """The answer, once it is there.

        Raises:
            ChronosError: the request failed.
            ProtocolError: the node answered with a message of another type.
        """
        if self._answer is None:
            self._arrived = self._arrived or anyio.Event()
            await self._arrived.wait()
        if isinstance(self._answer, Failed):
            raise to_error(self._answer)
        if not isinstance(self._answer, expected):
            raise ProtocolError(
                f"the node answered {type(self._answer).__name__} where {expected.__name__} belongs"
            )
        return self._answer
