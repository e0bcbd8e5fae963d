"""Acks tasks before they start, in threads, so that the worker's event loop does not wait.

Celery acks a task without `acks_late` before it runs. We also wait for the node to confirm that
ack, so that the task never starts twice; see `starts`.
"""

import logging
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

from chronosdb.client import ChronosError
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.leases import Ending, Lease, Leases
from chronosdb.contrib.celery.runtime import new_id
from chronosdb.contrib.celery.storing import store

log: Final = logging.getLogger("chronosdb.celery")

#: The most acks in flight at once. Those of one topic share requests.
_THREADS: Final = 32
_UNSTARTED: Final = "the task was acked but not started"


class _Start(NamedTuple):
    lease: Lease
    acked: Future[bool]
    #: Tells whether a process of the pool has been given the task.
    began: Callable[[], bool]


class EarlyAcks:
    """The messages of one channel between their ack and their start."""

    def __init__(self, db: SyncClient, leases: Leases, wake: Callable[[], None]) -> None:
        self._db = db
        self._leases = leases
        self._wake = wake
        self._threads = ThreadPoolExecutor(_THREADS, "chronosdb-celery-ack")
        self._starts: dict[str, _Start] = {}
        self._answered: deque[tuple[str, Callable[[bool], None]]] = deque()

    def add(
        self, tag: str, lease: Lease, then: Callable[[bool], None], began: Callable[[], bool]
    ) -> None:
        """Ack a message in a thread. `report` later calls `then` with whether it may start."""

        def on_done(_: object) -> None:
            self._answered.append((tag, then))
            self._wake()

        acked = self._threads.submit(self._leases.start, lease, ack=True)
        self._starts[tag] = _Start(lease, acked, began)
        acked.add_done_callback(on_done)

    def report(self) -> None:
        """Call the `then` callback of each ack that has been answered. Runs on the event loop."""
        while self._answered:
            tag, then = self._answered.popleft()
            if (start := self._starts.get(tag)) is not None:
                if not (may_start := start.acked.result()):
                    del self._starts[tag]
                then(may_start)

    def forget(self, tag: str) -> None:
        """Stop tracking a message that Celery has settled, which it does when the task starts."""
        self._starts.pop(tag, None)

    def close(self) -> None:
        """Store the tasks again that were acked but will not start, as at a cold shutdown."""
        self._threads.shutdown(cancel_futures=True)
        while self._starts:
            _, (lease, acked, began) = self._starts.popitem()
            if acked.cancelled() or not acked.result() or began():
                continue
            try:
                store(self._db, lease.feed.topic, Envelope.decode(lease.event.payload), new_id())
            except ChronosError as error:
                name = lease.event.message_id
                log.error("task %r was acked but not started, and may be lost: %r", name, error)  # noqa: TRY400
                lease.end(Ending("failed", f"{_UNSTARTED}, and may not have been sent again"))
            else:
                lease.end(Ending("retried", f"{_UNSTARTED}, and was sent again"))
