"""Sends a worker's events and control replies from threads, so that no outage stops the worker.

Celery sends its heartbeats from the event loop, and would retry them there without end. The events
that an application sends inside `through_outbox` are sent from such a thread too.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby
from queue import Empty, Full, Queue
from typing import Final, NamedTuple

from chronosdb.client import ChronosError
from chronosdb.contrib.celery.envelope import Envelope
from chronosdb.contrib.celery.runtime import start_daemon

log: Final = logging.getLogger("chronosdb.celery")

_WAITING_MAX: Final = 1000
#: How long a full queue slows its senders, and how long `flush` waits.
_WAIT_S: Final = 2.0


class Notice(NamedTuple):
    """A transient message."""

    envelope: Envelope
    send_id: str


class Notices:
    """Passes transient messages to `send`, in batches that each have one exchange.

    Control replies do not wait behind events, because a liveness probe may be waiting for one.
    """

    def __init__(self, send: Callable[[Sequence[Notice]], None]) -> None:
        self._events = _Lane(send)
        self._control = _Lane(send)

    def add(self, notice: Notice, *, may_wait: bool = True) -> None:
        """Have a message sent. With `may_wait`, a full queue slows the caller."""
        is_control = notice.envelope.exchange.endswith(".pidbox")
        (self._control if is_control else self._events).add(notice, may_wait=may_wait)

    def flush(self) -> None:
        """Wait briefly for the earlier messages, such as the event "worker-offline"."""
        self._control.flush()
        self._events.flush()


class _Lane:
    """Sends messages in order. Those that an outage holds up are discarded."""

    def __init__(self, send: Callable[[Sequence[Notice]], None]) -> None:
        self._send = send
        #: A queue among the messages is that of a `flush`, which waits for an item in it.
        self._waiting: Queue[Notice | Queue[None]] = Queue(_WAITING_MAX)
        self._failing = False
        start_daemon(self._run, "chronosdb-celery-notices")

    def add(self, item: Notice | Queue[None], *, may_wait: bool = True) -> None:
        try:
            self._waiting.put(item, block=may_wait and not self._failing, timeout=_WAIT_S)
        except Full:
            self._fail(f"{_WAITING_MAX} are waiting")

    def flush(self) -> None:
        if not self._failing:
            done: Queue[None] = Queue()
            self.add(done)
            with suppress(Empty):
                done.get(timeout=_WAIT_S)

    def _run(self) -> None:
        while True:
            items = [self._waiting.get(), *self._take_waiting()]
            notices = [one for one in items if isinstance(one, Notice)]
            for _, batch in groupby(notices, lambda one: one.envelope.exchange):
                if not self._try(list(batch)):
                    # Drop the waiting messages. A monitor would take old heartbeats for a sign of a
                    # wrong clock.
                    items += self._take_waiting()
                    break
            for item in items:
                if isinstance(item, Queue):
                    item.put(None)

    def _try(self, batch: Sequence[Notice]) -> bool:
        """Send a batch, and return False if an outage has prevented that."""
        try:
            self._send(batch)
        except Exception as error:  # noqa: BLE001 - later messages need this thread
            self._fail(repr(error))
            return not (isinstance(error, ChronosError) and error.retryable)
        self._failing = False
        return True

    def _take_waiting(self) -> list[Notice | Queue[None]]:
        return [self._waiting.get_nowait() for _ in range(self._waiting.qsize())]

    def _fail(self, reason: str) -> None:
        if not self._failing:
            log.warning("events and control replies are discarded for now: %s", reason)
        self._failing = True
