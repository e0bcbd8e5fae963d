"""Keeps a consuming process informed of new bands of priorities and of revocations."""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from chronosdb.client import ChronosError
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.runtime import new_lock, sleep, start_daemon

log: Final = logging.getLogger("chronosdb.celery")

#: Refresh this often even without an announcement. The outbox relay does not announce a new band.
_REFRESH_S: Final = 15.0
_RETRY_S: Final = 1.0


class Watch:
    """A thread that calls `refresh` after each announcement in a topic, and periodically.

    It runs while there are listeners, which it wakes after each refresh.
    """

    def __init__(self, db: SyncClient, topic: str, refresh: Callable[[], None]) -> None:
        self._db = db
        self._topic = topic
        self._refresh = refresh
        self._listeners: list[Callable[[], None]] = []
        self._running = False
        self._lock = new_lock()

    def add(self, wake: Callable[[], None]) -> None:
        """Add a listener."""
        with self._lock:
            self._listeners.append(wake)
            if not self._running:
                self._running = True
                start_daemon(self._run, "chronosdb-celery-watch")

    def remove(self, wake: Callable[[], None]) -> None:
        """Undo `add`."""
        with self._lock:
            self._listeners.remove(wake)

    def _goes_on(self) -> bool:
        with self._lock:
            self._running = bool(self._listeners)
            return self._running

    def _run(self) -> None:
        while True:
            try:
                self._follow()
            except ChronosError as error:
                if self._listeners and not error.retryable:
                    log.warning("new priorities and revocations may be missed: %r", error)
                sleep(_RETRY_S if error.retryable else _REFRESH_S)
            if not self._goes_on():
                return

    def _follow(self) -> None:
        with ExitStack() as stack:
            announcements = stack.enter_context(self._db.tail(self._topic))
            while self._listeners:
                self._refresh()
                for wake in list(self._listeners):
                    wake()
                announcements.receive(_REFRESH_S)
