"""The bridge between threads and the event loop."""

import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext

import anyio
import pytest

from chronosdb.client import ConnectionLost
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.client_thread import ClientThread


@contextmanager
def open_bridge() -> Iterator[Bridge]:
    thread = ClientThread(nullcontext)
    try:
        yield thread.start()[0]
    finally:
        thread.close()


def test_iterator_collected_on_the_event_loop_thread_is_closed() -> None:
    """An abandoned iterator in a reference cycle can be collected on any thread."""
    ended = threading.Event()

    async def without_end() -> AsyncIterator[bytes]:
        try:
            while True:
                yield b""
        finally:
            ended.set()

    with open_bridge() as bridge:
        forgotten = [bridge.iterate(without_end)]
        next(forgotten[0])
        bridge.soon(forgotten.clear)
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

    with open_bridge() as bridge:
        assert list(bridge.iterate(Letters)) == ["ann", "bob"]


def test_iterating_on_a_closed_bridge_leaks_nothing() -> None:
    async def one() -> AsyncIterator[int]:
        yield 1

    with open_bridge() as bridge:
        rows = bridge.iterate(one)
    with pytest.raises(ConnectionLost, match="closed"):
        next(rows)


@pytest.mark.parametrize(("complete", "expected"), [(True, "completed"), (False, "failed")])
def test_closing_exits_open_blocks(complete: bool, expected: str) -> None:
    outcomes = []

    @asynccontextmanager
    async def manager() -> AsyncIterator[None]:
        try:
            yield
        except ConnectionLost:
            outcomes.append("failed")
        else:
            await anyio.sleep(0.001)
            outcomes.append("completed")

    with open_bridge() as bridge:
        block = bridge.enter(manager(), complete_on_close=complete)
        block.__enter__()
    assert outcomes == [expected]


def test_a_blocking_call_on_the_event_loop_raises() -> None:
    async def nested() -> None:
        bridge.call(nested)

    with open_bridge() as bridge, pytest.raises(RuntimeError, match="deadlock"):
        bridge.call(nested)


def test_a_caller_may_run_under_trio() -> None:
    async def main() -> str:
        with open_bridge() as bridge:
            return bridge.call(cancellation_type)

    async def cancellation_type() -> str:
        return anyio.get_cancelled_exc_class().__name__

    assert anyio.run(main, backend="trio") == "CancelledError"
