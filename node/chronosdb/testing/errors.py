"""Lets the exception of a task or a handler fail a test, instead of only failing an attempt."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

from chronosdb.client import Job, Reject, RetryLater, add_worker_middleware
from chronosdb.client.runtime.errors import leaf_exceptions

#: The exceptions of each open block. A worker can outlive the block in which it has started.
_blocks: Final[list[list[Exception]]] = []


async def _record(job: Job, call_next: Callable[[], Awaitable[object]]) -> None:
    try:
        await call_next()
    except Exception as error:
        if not _blocks or all(
            isinstance(one, Reject | RetryLater) for one in leaf_exceptions(error)
        ):
            raise
        error.add_note(f"raised by {job.handler} for event {job.event.message_id!r} of {job.topic}")
        _blocks[-1].append(error)
        # Without retries, a test that waits for the job goes on at once.
        raise Reject(f"{type(error).__name__}: {error}") from error


@contextmanager
def recorded_errors() -> Iterator[list[Exception]]:
    """Collect the exceptions of the workers that start inside the block."""
    remove = add_worker_middleware(_record)
    _blocks.append(errors := list[Exception]())
    try:
        yield errors
    finally:
        _blocks.pop()
        remove()


@contextmanager
def raising_first(errors: list[Exception]) -> Iterator[None]:
    """Raise the first of `errors` at the end of the block. It is the likely cause of the block's own."""
    try:
        yield
    finally:
        if errors:
            raise errors[0]


@contextmanager
def raise_errors() -> Iterator[None]:
    """Raise, at the end of the block, the first exception of a task or handler that has started in it.

    Its job becomes a dead letter at once. `Reject` and `RetryLater` are no errors.
    """
    with recorded_errors() as errors, raising_first(errors):
        yield
