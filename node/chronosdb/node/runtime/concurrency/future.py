"""A minimal future, for awaiting callback-based operations."""

from collections.abc import Callable

import trio

from chronosdb.wire.errors import ChronosError


class Future[T]:
    """A value that is set once, by any code on the event loop, and can be awaited."""

    def __init__(self) -> None:
        self._values: list[T] = []
        self._ready = trio.Event()

    def set(self, value: T) -> None:
        """Set the value and wake the waiting task."""
        assert not self._values
        self._values.append(value)
        self._ready.set()

    @property
    def is_set(self) -> bool:
        """Whether the value has been set."""
        return self._ready.is_set()

    async def get(self) -> T:
        """Wait for the value and return it."""
        await self._ready.wait()
        return self._values[0]


async def await_callback[T](start: Callable[[Callable[[T | ChronosError], None]], None]) -> T:
    """Start a callback-based operation and await its result; raise the result if it is an error."""
    reply = Future[T | ChronosError]()
    start(reply.set)
    outcome = await reply.get()
    if isinstance(outcome, ChronosError):
        try:
            raise outcome
        finally:
            del outcome, reply  # The error's traceback refers to this frame.
    return outcome
