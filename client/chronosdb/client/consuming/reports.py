"""Sends reports of how attempts have ended, in the background. They outlast their subscriptions."""

from collections import deque
from collections.abc import Callable
from typing import Final, Literal, NamedTuple, TypeAlias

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
#: A request takes further reports until it has this size.
_REQUEST_BYTES: Final = 1024 * 1024
_RETRY_S: Final = 0.2
#: The least time between two requests of "plain" reports, unless they are full. A request costs
#: both sides as much as a short job does.
_PACE_S: Final = 0.05
#: The least time between two warnings.
_WARN_S: Final = 60.0


class Origin(NamedTuple):
    """The subscription whose attempts are reported."""

    topic: str
    group: str
    worker: m.Reporter


class _Lane(NamedTuple):
    """What the attempts of one request share."""

    origin: Origin
    source: Source
    #: A node delays its response to "plain" reports, and one with a full disk refuses results.
    kind: Literal["plain", "urgent", "results"]


#: Called once a report has succeeded or is given up.
Then: TypeAlias = Callable[[], None]


class Reports:
    """The unconfirmed reports of one client. Each lane has one request in flight."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._tasks = tasks
        #: Invariant: each queue has a task that runs `_drain`.
        self._queues: dict[_Lane, deque[tuple[m.Reported, Then | None]]] = {}
        self._nbytes = 0
        self._drained = Signal()
        #: Whether `flush` has timed out, and no report has been added or sent since.
        self._is_overdue = False
        #: The reports that were given up since the last warning, and when the next may follow.
        self._lost = 0
        self._warn_at_s = -float("inf")

    def add(
        self, origin: Origin, source: Source, attempt: m.Reported, then: Then | None = None
    ) -> None:
        """Have an attempt reported, and call `then` once that has succeeded or is given up.

        A report with `then` is not dropped for its size, because its event holds one of the credits.
        """
        if self._cluster.closed or (self._nbytes > _WAITING_BYTES and then is None):
            self._warn(
                1, "the client is closed" if self._cluster.closed else "too many are waiting"
            )
            if then is not None:
                then()
            return
        self._is_overdue = False
        is_urgent = then is not None or attempt.ended_as in FAILED_OUTCOMES
        lane = _Lane(
            origin, source, "results" if attempt.result_json else "urgent" if is_urgent else "plain"
        )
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
        self._is_overdue = True
        log.warning("outcomes were not confirmed in time, so stories may lack them")

    async def close(self) -> None:
        """Do as `flush`, unless the same reports have already been waited for in vain."""
        if not self._is_overdue:
            await self.flush()

    async def _drain(self, lane: _Lane) -> None:
        queue = self._queues[lane]
        while queue:
            next_s = anyio.current_time() + _PACE_S
            batch = [queue.popleft()]
            nbytes = _size(batch[0][0])
            while queue and len(batch) < MAX_REPORTED and nbytes < _REQUEST_BYTES:
                batch.append(queue.popleft())
                nbytes += _size(batch[-1][0])
            await self._send(lane, [attempt for attempt, _ in batch])
            self._nbytes -= nbytes
            self._is_overdue = False
            for _, then in batch:
                if then is not None:
                    then()
            if lane.kind == "plain" and len(queue) < MAX_REPORTED:
                await anyio.sleep_until(next_s)
        del self._queues[lane]
        self._drained.fire()

    async def _send(self, lane: _Lane, attempts: list[m.Reported]) -> None:
        """Send one request, and repeat it while its errors are temporary."""
        topic, group, worker = lane.origin
        partition, since_ms = lane.source
        request = m.ReportJobs(0, topic, partition, group, since_ms, worker, attempts)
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
    traceback = attempt.error.traceback if attempt.error else ""
    return _ENTRY_BYTES + len(attempt.reason) + len(traceback) + len(attempt.result_json.encode())
