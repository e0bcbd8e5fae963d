"""Running one function on many items concurrently."""

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, islice

import trio

from chronosdb.wal import WalError
from chronosdb.wire.errors import ChronosError


async def run_each[T](items: Iterable[T], run: Callable[[T], Awaitable[None]], limit: int) -> None:
    """Call `run` on each item, with at most `limit` calls in progress.

    After a ChronosError or a WalError, the calls in progress finish, no more start, and the first error
    is raised. In an exception group, it would pass the callers' handlers and stop the node.
    """
    waiting = iter(items)
    errors: list[ChronosError | WalError] = []

    async def work(first: T) -> None:
        for item in chain((first,), waiting):
            if errors:
                return
            try:
                await run(item)
            except (ChronosError, WalError) as error:
                errors.append(error)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        for item in islice(waiting, limit):
            nursery.start_soon(work, item)
    if errors:
        raise errors[0]
