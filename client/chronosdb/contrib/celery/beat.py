"""A scheduler for `celery beat` that any number of processes can run at once, without a leader.

One process claims an occurrence, calls `apply_async`, and commits the task together with the entry's
last run. If it dies first, another takes over. The transaction's id names the entry and the time, so
the cluster commits only one even if both live.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, cast

from celery import beat, schedules
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from chronosdb.client import ChronosError
from chronosdb.contrib.celery.beat_store import RENEWAL_MS, BeatStore, EntryId, Roster
from chronosdb.contrib.celery.broker import Broker
from chronosdb.contrib.celery.diversion import Diversion, diverted
from chronosdb.contrib.celery.names import uuid_of
from chronosdb.contrib.celery.occurrences import LATE_MS, ask, following, has_own_rule, upcoming
from chronosdb.contrib.celery.topics import or_create
from chronosdb.contrib.celery.transport import Transport
from chronosdb.contrib.task_identity import digest

log: Final = logging.getLogger("celery.beat")

_RETRY_MS: Final = 1000
_INCOMPUTABLE: Final = (AttributeError, NotImplementedError, ValueError)


class _Run(NamedTuple):
    """An occurrence whose `apply_async` has returned."""

    name: str
    #: The entry's last run, once this is committed.
    last_ms: int
    #: The topic and the other arguments of each publish.
    events: list[tuple[str, dict[str, Any]]]


@dataclass(slots=True)
class _Progress:
    """What this process knows of an entry."""

    id: EntryId
    key: str
    last_ms: int
    #: When a schedule with its own `is_due` wants to be asked again.
    ask_ms: int = 0
    #: Kept through an outage, because a second `apply_async` could find the first one's lock.
    uncommitted: _Run | None = None


class Scheduler(beat.Scheduler):
    """Sends each occurrence of `beat_schedule` once, however many processes run it.

    Set `beat_scheduler = "chronosdb.contrib.celery:Scheduler"`. It needs no schedule file.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._progress: dict[str, _Progress] = {}
        self._roster: Roster | None = None
        #: When the cluster was last out of reach.
        self._outage_ms = 0
        super().__init__(*arguments, **options)

    def setup_schedule(self) -> None:
        """Read the entries, and refuse a broker or a schedule that cannot work."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        if not isinstance(self.connection.transport, Transport):
            raise ImproperlyConfigured("this beat_scheduler needs a broker_url with chronos://")
        for entry in self.schedule.values():
            try:
                if not has_own_rule(entry.schedule):
                    following(entry.schedule, self._now_ms())
            except _INCOMPUTABLE as error:
                raise ImproperlyConfigured(
                    f"the times of the beat entry {entry.name!r} cannot be computed ({error!r}); use"
                    " an interval, a crontab, or a schedule that has is_due or remaining_estimate"
                ) from error

    def tick(self, *_: Any, **__: Any) -> float:
        """Send what is due, and return the seconds until the next call.

        Raises:
            ChronosError: no retry can help, as with a bad URL or token. Beat then ends.
        """
        try:
            wake_ms = or_create(self._advance_all, self._recreate_topics)
        except (ChronosError, OperationalError) as error:
            if not _is_outage(error):
                raise
            log.error("beat: cannot reach ChronosDB, and tries again: %r", error)  # noqa: TRY400
            self._outage_ms = self._now_ms()
            return _RETRY_MS / 1000
        return max(0.0, (wake_ms - self._now_ms()) / 1000)

    @property
    def info(self) -> str:
        """The scheduler's line in the banner."""
        return "    . db -> the broker"

    @cached_property
    def _broker(self) -> Broker:
        return cast("Transport", self.connection.transport).broker()

    @cached_property
    def _store(self) -> BeatStore:
        application = f"{self.app.main}/{self.app.conf.task_default_queue}"
        return BeatStore(self._broker.db, self._broker.names.beat, application)

    @property
    def _interval_ms(self) -> int:
        return min(int((self.max_interval or 0) * 1000) or _RETRY_MS, RENEWAL_MS)

    def _now_ms(self) -> int:
        return int(self.app.now().timestamp() * 1000)

    def _advance_all(self) -> int:
        """Send the occurrences that are due, and return when to look again."""
        entries: list[Any] = list(self.schedule.values())
        wake_ms = min(self._declare(entries), self._now_ms() + self._interval_ms)
        return min([wake_ms, *(self._advance(one, self._progress[one.name]) for one in entries)])

    def _declare(self, entries: list[Any]) -> int:
        """Find out where new entries stand, and renew the roster. Return when that is due again."""
        now_ms = self._now_ms()
        zone = str(self.app.timezone)
        if new := [entry for entry in entries if entry.name not in self._progress]:
            rosters = self._store.rosters()
            for entry in new:
                identity = EntryId(entry.name, entry.task, self.app.conf.task_default_queue)
                key = self._store.key_of(identity, now_ms)
                last_ms = self._store.resume(entry.name, key, zone, rosters, now_ms)
                self._progress[entry.name] = _Progress(identity, key, last_ms)
        self._progress = {entry.name: self._progress[entry.name] for entry in entries}
        keys = {name: one.key for name, one in self._progress.items()}
        roster = self._roster
        if roster is None or roster.keys != keys or not 0 <= now_ms - roster.seen_ms < RENEWAL_MS:
            roster = Roster(zone, keys, now_ms)
            self._store.renew(roster)
            self._roster = roster
        return roster.seen_ms + RENEWAL_MS

    def _advance(self, entry: Any, progress: _Progress) -> int:
        """Send an entry's next occurrence if it is due, and return when to look again."""
        now_ms = self._now_ms()
        if progress.uncommitted is not None:
            self._commit(entry, progress, progress.uncommitted)
            return now_ms
        if has_own_rule(entry.schedule):
            return self._advance_by_asking(entry, progress, now_ms)
        return self._advance_by_estimate(entry, progress, now_ms)

    def _advance_by_estimate(self, entry: Any, progress: _Progress, now_ms: int) -> int:
        """Advance a schedule whose times all processes can compute ahead."""
        if (due_ms := upcoming(entry.schedule, progress.last_ms, now_ms)) > now_ms:
            return due_ms
        if self._catch_up(progress):
            return now_ms
        deadline_s = self.app.conf.beat_cron_starting_deadline
        has_deadline = deadline_s is not None and isinstance(entry.schedule, schedules.crontab)
        if has_deadline and now_ms - due_ms > deadline_s * 1000:
            progress.last_ms = due_ms
            return now_ms
        if self._claim(f"{progress.key}/{due_ms}", due_ms) is None:
            return now_ms + _RETRY_MS
        # A run that is made up counts from now, also for a schedule that is edited later.
        self._send(
            entry, progress, due_ms, last_ms=due_ms if now_ms - due_ms <= LATE_MS else now_ms
        )
        return now_ms

    def _advance_by_asking(self, entry: Any, progress: _Progress, now_ms: int) -> int:
        """Advance a schedule with its own `is_due`, whose times are not known ahead."""
        if now_ms < progress.ask_ms:
            return progress.ask_ms
        self._catch_up(progress)
        try:
            is_due, wait_ms = ask(entry.schedule, progress.last_ms, self.app.timezone)
        except Exception:
            log.exception("beat: cannot tell whether %s is due, and asks again later", entry.name)
            is_due, wait_ms = False, None
        now_ms = self._now_ms()
        if is_due:
            due_ms = now_ms = max(now_ms, progress.last_ms + 1)
            with suppress(*_INCOMPUTABLE):  # A process of 0.4.0 gives the occurrence this time.
                due_ms = min(now_ms, upcoming(entry.schedule, progress.last_ms, now_ms))
            claimed_ms = self._claim(f"{progress.key}/after {progress.last_ms}", due_ms)
            if claimed_ms is None:
                return now_ms + _RETRY_MS
            self._send(entry, progress, claimed_ms, last_ms=now_ms)
        progress.ask_ms = now_ms + (wait_ms or self._interval_ms)
        return progress.ask_ms

    def _catch_up(self, progress: _Progress) -> bool:
        """Learn of the runs that other processes have sent, and return whether there were any."""
        known_ms = progress.last_ms
        progress.last_ms = max(known_ms, self._store.last_ms(progress.key) or 0)
        return progress.last_ms > known_ms

    def _claim(self, turn: str, due_ms: int) -> int | None:
        return self._store.claim(turn, due_ms, self._now_ms(), outage_ms=self._outage_ms)

    def _send(self, entry: Any, progress: _Progress, due_ms: int, *, last_ms: int) -> None:
        run = _Run(f"{self._store.topic}/{progress.key}/{due_ms}", last_ms, [])
        # A process that takes over names the task alike.
        sent = self.Entry(**dict(entry, options={"task_id": uuid_of(run.name), **entry.options}))
        collect = Diversion(
            lambda topic, **event: run.events.append((topic, event)), is_offline=False
        )
        try:
            with diverted(collect):
                self.apply_async(sent, advance=False)
        except beat.SchedulingError as error:
            if _is_outage(error.__context__):
                raise OperationalError(str(error.__context__)) from error
            log.exception("beat: an occurrence of %s is skipped", entry.name)
            progress.last_ms = last_ms
        else:
            progress.uncommitted = run
            self._commit(entry, progress, run)

    def _commit(self, entry: Any, progress: _Progress, run: _Run) -> None:
        try:
            if or_create(partial(self._transact, progress, run), self._recreate_topics):
                log.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        except ChronosError as error:
            if error.retryable:
                raise
            log.exception("beat: an occurrence of %s is skipped", entry.name)
        progress.last_ms = run.last_ms
        progress.uncommitted = None

    def _transact(self, progress: _Progress, run: _Run) -> bool:
        """Commit a run, and return False if another process has."""
        with self._broker.db.transaction(id=f"beat-{digest(run.name)}") as tx:
            for topic, event in run.events:
                tx.publish(topic, **event)
            self._store.record(tx, progress.id, progress.key, run.last_ms)
        return not tx.duplicate

    def _recreate_topics(self) -> None:
        self._store.create()
        self._broker.queues.recreate()


def _is_outage(error: BaseException | None) -> bool:
    return isinstance(error, OperationalError) or getattr(error, "retryable", False)
