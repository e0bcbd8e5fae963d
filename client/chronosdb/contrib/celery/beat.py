"""A scheduler for `celery beat` that any number of processes can run at once.

Each process sends every occurrence, in a transaction whose id names the entry and the time. The
cluster commits the first and ignores the others, so there is no lock and no leader.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, cast

from celery import beat, schedules
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from chronosdb.client import ChronosError, Conflict
from chronosdb.contrib.celery.broker import Broker
from chronosdb.contrib.celery.diversion import Diversion, diverted
from chronosdb.contrib.celery.names import uuid_of
from chronosdb.contrib.celery.occurrences import following, upcoming
from chronosdb.contrib.celery.topics import ensure_topic, or_create
from chronosdb.contrib.celery.transport import Transport
from chronosdb.contrib.task_identity import digest, event_id

log: Final = logging.getLogger("celery.beat")

_DAY_MS: Final = 24 * 3_600_000
#: An entry's last occurrence is a pending event, which is forgotten after this time.
_REMEMBERED_MS: Final = 400 * _DAY_MS
_SETTINGS: Final = {
    "retention_ms": _DAY_MS,
    "dedup_window_ms": _DAY_MS,
    "max_delay_ms": 2 * _REMEMBERED_MS,
}
_RETRY_S: Final = 1.0


class Scheduler(beat.Scheduler):
    """Sends each occurrence of `beat_schedule` once, however many processes run it.

    Set `beat_scheduler = "chronosdb.contrib.celery:Scheduler"`. It needs no schedule file.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        #: By entry: the last occurrence that this process has dealt with, in epoch ms.
        self._last_ms: dict[str, int] = {}
        super().__init__(*arguments, **options)

    def setup_schedule(self) -> None:
        """Read the entries, and refuse a broker or a schedule that cannot work."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        if not isinstance(self.connection.transport, Transport):
            raise ImproperlyConfigured("this beat_scheduler needs a broker_url with chronos://")
        for entry in self.schedule.values():
            try:
                following(entry.schedule, self._now_ms())
            except (AttributeError, NotImplementedError, ValueError) as error:
                raise ImproperlyConfigured(
                    f"the times of the beat entry {entry.name!r} cannot be computed ({error!r}); use"
                    " an interval, a crontab, or a schedule that has remaining_estimate"
                ) from error

    def tick(self, *_: Any, **__: Any) -> float:
        """Send what is due, and return the seconds until the next call."""
        wake_ms = self._now_ms() + (self.max_interval or _RETRY_S) * 1000
        try:
            for entry in list(self.schedule.values()):
                wake_ms = min(wake_ms, self._advance(entry))
        except (ChronosError, OperationalError) as error:
            log.error("beat: cannot reach ChronosDB, and tries again: %r", error)  # noqa: TRY400
            return _RETRY_S
        return max(0.0, (wake_ms - self._now_ms()) / 1000)

    @property
    def info(self) -> str:
        """The scheduler's line in the banner."""
        return "    . db -> the broker"

    @cached_property
    def _broker(self) -> Broker:
        return cast("Transport", self.connection.transport).broker()

    def _now_ms(self) -> int:
        return int(self.app.now().timestamp() * 1000)

    def _advance(self, entry: Any) -> int:
        """Send an entry's next occurrence if it is due, and return when to look again."""
        if entry.name not in self._last_ms:
            self._last_ms[entry.name] = self._recall(entry.name)
        now_ms = self._now_ms()
        if (due_ms := upcoming(entry.schedule, self._last_ms[entry.name], now_ms)) > now_ms:
            return due_ms
        deadline_s = self.app.conf.beat_cron_starting_deadline
        has_deadline = deadline_s is not None and isinstance(entry.schedule, schedules.crontab)
        if not (has_deadline and now_ms - due_ms > deadline_s * 1000):
            self._send_or_skip(entry, due_ms)
        self._last_ms[entry.name] = due_ms
        return now_ms

    def _recall(self, name: str) -> int:
        """Return an entry's last occurrence, or for a new entry, when a process first saw it."""
        db, topic, now_ms = self._broker.db, self._broker.names.beat, self._now_ms()
        ensure_topic(db, topic, _SETTINGS)
        while (stored := db.get(topic, event_id(name))) is None:
            with suppress(Conflict):  # Another process has just seen it too.
                db.publish(topic, **_marker(name, now_ms))
                return now_ms
        return int(stored.payload)

    def _send_or_skip(self, entry: Any, due_ms: int) -> None:
        try:
            or_create(partial(self._send, entry, due_ms), self._recreate_topics)
        except (ChronosError, beat.SchedulingError) as error:
            cause = error.__context__ if isinstance(error, beat.SchedulingError) else error
            if isinstance(cause, OperationalError) or getattr(cause, "retryable", False):
                raise OperationalError(str(cause)) from error
            log.exception("beat: an occurrence of %s is skipped", entry.name)

    def _recreate_topics(self) -> None:
        ensure_topic(self._broker.db, self._broker.names.beat, _SETTINGS)
        self._broker.queues.forget_created()

    def _send(self, entry: Any, due_ms: int) -> None:
        topic = self._broker.names.beat
        name = f"{topic}/{entry.name}/{due_ms}"
        # All processes name the task alike, because each emits the signals and the event of a send.
        sent = self.Entry(**dict(entry, options={"task_id": uuid_of(name), **entry.options}))
        with self._broker.db.transaction(id=f"beat-{digest(name)}") as tx:
            with diverted(Diversion(tx.publish, is_offline=False)):
                self.apply_async(sent, advance=False)
            tx.publish(topic, replace=True, **_marker(entry.name, due_ms))
        if not tx.duplicate:
            log.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)


def _marker(name: str, last_ms: int) -> dict[str, Any]:
    return {"payload": str(last_ms), "message_id": event_id(name), "at": last_ms + _REMEMBERED_MS}
