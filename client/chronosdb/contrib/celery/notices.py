"""Sends a worker's events and control replies from a thread, so that no outage stops the worker.

Celery sends its heartbeats from the event loop, and would retry them there without end. The events
that an application sends inside `through_outbox` are sent from such a thread too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, Full, Queue
from typing import Final

from chronosdb.client import ChronosError
from chronosdb.contrib.celery.runtime import start_daemon

log: Final = logging.getLogger("chronosdb.celery")

_WAITING_MAX: Final = 1000
#: How long a full queue slows its senders, and how long `flush` waits.
_WAIT_S: Final = 2.0


class Notices:
    """Sends transient messages in order. Those that an outage holds up are discarded."""

    def __init__(self) -> None:
        self._sends: Queue[Callable[[], object]] = Queue(_WAITING_MAX)
        self._failing = False
        start_daemon(self._run, "chronosdb-celery-notices")

    def add(self, send: Callable[[], object], *, may_wait: bool = True) -> None:
        """Have `send` called after the earlier ones. With `may_wait`, a full queue slows the caller."""
        try:
            self._sends.put(send, block=may_wait and not self._failing, timeout=_WAIT_S)
        except Full:
            self._fail(f"{_WAITING_MAX} are waiting")

    def flush(self) -> None:
        """Wait briefly for the earlier messages, such as the event "worker-offline"."""
        if not self._failing:
            done: Queue[None] = Queue()
            self.add(lambda: done.put(None))
            with suppress(Empty):
                done.get(timeout=_WAIT_S)

    def _run(self) -> None:
        while True:
            try:
                self._sends.get()()
            except Exception as error:  # noqa: BLE001 - later messages need this thread
                self._fail(repr(error))
                if isinstance(error, ChronosError) and error.retryable:
                    # Drop the waiting messages. A monitor would take old heartbeats for a sign of a
                    # wrong clock.
                    self._discard()
            else:
                self._failing = False

    def _discard(self) -> None:
        with suppress(Empty):
            while True:
                self._sends.get_nowait()

    def _fail(self, reason: str) -> None:
        if not self._failing:
            log.warning("events and control replies are discarded for now: %s", reason)
        self._failing = True
