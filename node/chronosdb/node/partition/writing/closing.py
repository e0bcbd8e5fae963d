"""Limits how many partitions close at the same time, when a node stops or a topic is deleted."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf

import trio

logger = logging.getLogger(__name__)


class Closing:
    """Lets a few partitions close at a time, because a step that has begun cannot be cancelled."""

    def __init__(self) -> None:
        #: Held for closing a log, which takes several fsyncs.
        self.logs = trio.Semaphore(16)
        self._checkpoints = trio.Semaphore(2)
        self._checkpoints_until_s = inf

    @contextmanager
    def until(self, deadline_s: float) -> Iterator[None]:
        """Cancel the block, which closes the node's partitions, at a time of trio's clock.

        In the second half of the time that is left, partitions skip their last checkpoints. The
        next start then replays more of their logs.
        """
        self._checkpoints_until_s = (trio.current_time() + deadline_s) / 2
        with trio.move_on_at(deadline_s) as timeout:
            yield
        if timeout.cancelled_caught:
            logger.warning("graceful shutdown timed out; acknowledged writes are safe in the log")

    async def checkpoint(self, save: Callable[[], Awaitable[None]]) -> None:
        """Write a partition's last checkpoint, if there is time for it."""
        async with self._checkpoints:
            if trio.current_time() < self._checkpoints_until_s:
                await save()
