"""The bridge between threads and the event loop."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator

import pytest
from anyio.from_thread import start_blocking_portal

from chronosdb.client import ConnectionLost
from chronosdb.client.sync.bridge import Bridge


def test_iterator_collected_on_the_event_loop_thread_is_closed() -> None:
    """An abandoned iterator in a reference cycle can be collected on any thread."""
    ended = threading.Event()

    async def without_end() -> AsyncIterator[bytes]:
        try:
            while True:
                yield b""
        finally:
            ended.set()

    with start_blocking_portal("asyncio") as portal:
        forgotten = [Bridge(portal).iterate(without_end)]
        next(forgotten[0])
        portal.call(forgotten.clear)
        assert ended.wait(timeout=10)


def test_iterate_accepts_non_generator_iterators() -> None:

    class Letters:
        def __init__(self) -> None:
            self.left = ["ann", "bob"]

        def __aiter__(self) -> Letters:
            return self

        async def __anext__(self) -> str:
            if not self.left:
                raise StopAsyncIteration
            return self.left.pop(0)

    with start_blocking_portal("asyncio") as portal:
        assert list(Bridge(portal).iterate(Letters)) == ["ann", "bob"]


def test_iterating_on_a_closed_bridge_leaks_nothing() -> None:
    async def one() -> AsyncIterator[int]:
        yield 1

    with start_blocking_portal("asyncio") as portal:
        bridge = Bridge(portal)
        bridge.close()
        rows = bridge.iterate(one)
        with pytest.raises(ConnectionLost, match="closed"):
            next(rows)
