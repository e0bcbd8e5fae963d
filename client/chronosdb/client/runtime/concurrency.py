"""Doing the same in many partitions at once, so that their round trips overlap."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import anyio

#: How many partitions get a long request at a time. A node runs 16 for one connection, and stops
#: reading from it beyond that.
PARTITIONS_AT_ONCE: Final = 12


async def each[T, R](
    run: Callable[[T], Awaitable[R]], items: Sequence[T], limit: int = PARTITIONS_AT_ONCE
) -> list[R]:
    """Call `run` with each item, at most `limit` at a time, and return the results in order.

    After an error, the calls in progress finish, no more start, and the first error is raised.
    """
    if len(items) == 1:
        return [await run(items[0])]
    waiting = enumerate(items)
    results: dict[int, R] = {}
    errors: list[Exception] = []

    async def work() -> None:
        for i, item in waiting:
            if errors:
                return
            try:
                results[i] = await run(item)
            except Exception as error:  # noqa: BLE001 - raised below, outside of a group
                errors.append(error)

    async with anyio.create_task_group() as tasks:
        for _ in range(min(limit, len(items))):
            tasks.start_soon(work)
    if errors:
        raise errors[0]
    return [results[i] for i in range(len(items))]
