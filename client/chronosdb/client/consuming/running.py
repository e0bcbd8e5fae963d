"""Tells the nodes which jobs still run after an early ack, and how far jobs have got.

A node stores neither, so both are repeated every few seconds. That also informs a new leader. The
jobs outlast their subscription, but not the application's last reference to their deliveries.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import Source
from chronosdb.client.consuming.chunk import OPEN, Chunk, Slice
from chronosdb.client.consuming.reports import Origin
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.runtime.log import log
from chronosdb.client.runtime.seams import this_thread
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.runtime.threads import anyio_scheduler
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.reports import MAX_REPORTED

#: A node waits for over three times as long before it declares a job lost.
_REPEAT_S: Final = 3.0
#: The least time between two updates of progress.
_THROTTLE_S: Final = 0.25


@dataclass(slots=True)
class _Jobs:
    """The running jobs of one chunk, by their index."""

    origin: Origin
    early: set[int] = field(default_factory=set)
    progress: dict[int, str] = field(default_factory=dict)
    #: Those whose latest progress has not been sent.
    changed: set[int] = field(default_factory=set)


class RunningJobs:
    """The jobs of one client that were acked early, or have reported progress."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._thread = this_thread()
        self._on_loop = anyio_scheduler()
        self._jobs: WeakKeyDictionary[Chunk, _Jobs] = WeakKeyDictionary()
        #: The jobs that were acked early, and of which the nodes expect no report.
        self._unfollowed: WeakKeyDictionary[Chunk, set[int]] = WeakKeyDictionary()
        self._has_task = self._has_changes = self._has_warned = False
        self._changed = Signal()
        #: The partitions that have a request in flight.
        self._sending: set[tuple[Origin, Source]] = set()

    def start(self, origin: Origin, event: Slice, *, will_report: bool) -> None:
        """Note that a job runs after its ack."""
        if will_report:
            self._of(origin, event.chunk).early.add(event.start)
        else:
            self._unfollowed.setdefault(event.chunk, set()).add(event.start)

    def is_early(self, event: Slice) -> bool:
        """Tell whether a job runs after its ack."""
        jobs = self._jobs.get(event.chunk)
        is_followed = jobs is not None and event.start in jobs.early
        return is_followed or event.start in self._unfollowed.get(event.chunk, ())

    def set_progress(self, origin: Origin, event: Slice, text: str) -> None:
        """Have a job's progress sent soon. Thread-safe."""
        if this_thread() != self._thread:
            self._on_loop(partial(self.set_progress, origin, event, text))
            return
        jobs = self._of(origin, event.chunk)
        jobs.progress[event.start] = text
        jobs.changed.add(event.start)
        self._has_changes = True
        self._changed.fire()

    def end(self, event: Slice) -> None:
        """Stop telling of a job."""
        if (jobs := self._jobs.get(event.chunk)) is not None:
            jobs.early.discard(event.start)
            jobs.progress.pop(event.start, None)
            if not (jobs.early or jobs.progress):
                del self._jobs[event.chunk]

    def _of(self, origin: Origin, chunk: Chunk) -> _Jobs:
        if not (self._has_task or self._cluster.closed):
            self._has_task = True
            self._tasks.start_soon(self._run)
        return self._jobs.get(chunk) or self._jobs.setdefault(chunk, _Jobs(origin))

    async def _run(self) -> None:
        repeat_s = anyio.current_time() + _REPEAT_S
        while self._jobs and not self._cluster.closed:
            with anyio.CancelScope(deadline=repeat_s):
                if not self._has_changes:
                    await self._changed.wait()
            if is_repeat := anyio.current_time() >= repeat_s:
                repeat_s = anyio.current_time() + _REPEAT_S
            self._has_changes = False
            for place, attempts in self._due(is_repeat=is_repeat).items():
                self._sending.add(place)
                self._tasks.start_soon(self._send, place, attempts)
            await anyio.sleep(_THROTTLE_S)
        self._has_task = False

    def _due(self, *, is_repeat: bool) -> dict[tuple[Origin, Source], list[m.Reported]]:
        """Return what to send now, and forget the progress of the jobs that have been settled."""
        due = defaultdict[tuple[Origin, Source], list[m.Reported]](list)
        for chunk, jobs in list(self._jobs.items()):
            for index in [at for at in jobs.progress if chunk.marks[at] != OPEN]:
                if index not in jobs.early:
                    self.end(Slice(chunk, index, index + 1))
            if (jobs.origin, chunk.source) in self._sending:
                self._has_changes |= bool(jobs.changed)
                continue
            running = jobs.early | jobs.progress.keys()
            for index in sorted(running if is_repeat else running & jobs.changed):
                due[jobs.origin, chunk.source].append(
                    m.Reported(
                        chunk.positions[index],
                        chunk.attempts[index],
                        "running",
                        0,
                        None,
                        was_acked=index in jobs.early,
                        progress_json=jobs.progress.get(index, ""),
                    )
                )
            jobs.changed.clear()
        return due

    async def _send(self, place: tuple[Origin, Source], attempts: list[m.Reported]) -> None:
        (topic, group, worker), (partition, since_ms) = place
        try:
            for at in range(0, len(attempts), MAX_REPORTED):
                some = attempts[at : at + MAX_REPORTED]
                await self._cluster.call(
                    m.ReportJobs(0, topic, partition, group, since_ms, worker, some)
                )
        except ChronosError as error:
            has_progress = any(one.progress_json for one in attempts)
            if has_progress and not (self._has_warned or self._cluster.closed):
                self._has_warned = True
                log.warning("stories lack the progress of jobs: %r", error.message)
        finally:
            self._sending.discard(place)
