"""Sends reports of how attempts have ended, in the background. They outlast their subscriptions."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import Source
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.runtime.log import log
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.reports import FAILED_OUTCOMES, MAX_REPORTED

#: The memory that waiting reports may take during an outage, and what each takes besides its texts.
_WAITING_BYTES: Final = 16 * 1024 * 1024
_ENTRY_BYTES: Final = 256
_RETRY_S: Final = 0.2
#: The least time between two warnings.
_WARN_S: Final = 60.0


class Origin(NamedTuple):
    """The subscription whose attempts are reported."""

    topic: str
    group: str
    worker: m.Reporter


class _Lane(NamedTuple):
    """What the attempts of one request share. A node delays its response unless they have failed."""

    origin: Origin
    source: Source
    has_failed: bool


class Reports:
    """The unconfirmed reports of one client. Each lane has one request in flight."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._tasks = tasks
        #: Invariant: each queue has a task that runs `_drain`.
        self._queues: dict[_Lane, deque[tuple[m.Reported, Callable[[], None] | None]]] = {}
        self._nbytes = 0
        self._drained = Signal()
        #: The reports that were given up since the last warning, and when the next may follow.
        self._lost = 0
        self._warn_at_s = -float("inf")

    def add(
        self,
        origin: Origin,
        source: Source,
        attempt: m.Reported,
        then: Callable[[], None] | None = None,
    ) -> None:
        """Have an attempt reported, and call `then` once that has succeeded or is given up."""
        if self._cluster.closed or self._nbytes > _WAITING_BYTES:
            self._warn(
                1, "the client is closed" if self._cluster.closed else "too many are waiting"
            )
            if then is not None:
                then()
            return
        lane = _Lane(origin, source, attempt.ended_as in FAILED_OUTCOMES)
        if lane not in self._queues:
            self._queues[lane] = deque()
            self._tasks.start_soon(self._drain, lane)
        self._queues[lane].append((attempt, then))
        self._nbytes += _size(attempt)

    async def flush(self, origin: Origin | None = None) -> None:
        """Wait, for at most the client's timeout, until a subscription's reports or all are sent."""
        if not self._queues:
            return
        with anyio.move_on_after(self._cluster.retry.timeout_s):
            while any(origin in {None, lane.origin} for lane in self._queues):
                await self._drained.wait()
            return
        log.warning("outcomes were not confirmed in time, so stories may lack them")

    async def _drain(self, lane: _Lane) -> None:
        queue = self._queues[lane]
        while queue:
            batch = [queue.popleft() for _ in range(min(len(queue), MAX_REPORTED))]
            await self._send(lane, [attempt for attempt, _ in batch])
            for attempt, then in batch:
                self._nbytes -= _size(attempt)
                if then is not None:
                    then()
        del self._queues[lane]
        self._drained.fire()

    async def _send(self, lane: _Lane, attempts: list[m.Reported]) -> None:
        """Send one request, and repeat it for as long as its errors are temporary."""
        topic, group, worker = lane.origin
        partition, since_ms = lane.source
        request = m.Report(0, topic, partition, group, since_ms, worker, attempts)
        while True:
            try:
                problem = (await self._cluster.call(request)).warning
            except ChronosError as error:
                if error.retryable and not self._cluster.closed:
                    await anyio.sleep(_RETRY_S)
                    continue
                problem = error.message
            if problem:
                self._warn(len(attempts), problem)
            return

    def _warn(self, count: int, why: str) -> None:
        self._lost += count
        if (now_s := anyio.current_time()) >= self._warn_at_s:
            log.warning("stories lack the outcomes of %d attempts: %r", self._lost, why)
            self._lost = 0
            self._warn_at_s = now_s + _WARN_S


def _size(attempt: m.Reported) -> int:
    return (
        _ENTRY_BYTES + len(attempt.reason) + (len(attempt.error.traceback) if attempt.error else 0)
    )
