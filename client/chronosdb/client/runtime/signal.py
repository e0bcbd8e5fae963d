"""A reusable broadcast notification."""

from collections.abc import Callable

import anyio


def event_factory() -> Callable[[], anyio.Event]:
    """Return a constructor like `anyio.Event` that does not detect the event loop on each call."""
    return type(anyio.Event())


class Signal:
    """A notification that wakes all current waiters. It is not remembered for later ones."""

    def __init__(self) -> None:
        self._new_event = event_factory()
        #: None while no task has waited since the last notification.
        self._next: anyio.Event | None = None

    def fire(self) -> None:
        """Wake all waiters."""
        if self._next is not None:
            self._next.set()
            self._next = None

    async def wait(self) -> None:
        """Wait until the signal is next fired. Earlier notifications do not count."""
        if self._next is None:
            self._next = self._new_event()
        await self._next.wait()
