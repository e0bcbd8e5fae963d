"""A scheduler for `celery beat` that any number of processes can run at once, without a leader.

An *occurrence* is one time at which an entry is due. One process claims it, calls `apply_entry`,
and commits the task together with the entry's last run time. If that process dies first, another
takes over. The transaction's id is derived from the entry and the time, so the cluster commits only
one of them even if both processes are alive.
"""

import datetime as dt
import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, cast

from celery import beat, schedules
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from chronosdb.client import ChronosError
from chronosdb.contrib.celery.beat_store import RENEWAL_MS, BeatRelease, BeatStore, EntryId
from chronosdb.contrib.celery.broker import Broker
from chronosdb.contrib.celery.diversion import Diversion, diverted
from chronosdb.contrib.celery.names import uuid_of
from chronosdb.contrib.celery.occurrences import (
    LATE_MS,
    ask,
    following,
    has_own_rule,
    last_run,
    upcoming,
)
from chronosdb.contrib.celery.topics import or_create
from chronosdb.contrib.celery.transport import Transport
from chronosdb.contrib.task_identity import digest

log: Final = logging.getLogger("celery.beat")

_RETRY_MS: Final = 1000
_INCOMPUTABLE: Final = (AttributeError, NotImplementedError, ValueError)


class _Run(NamedTuple):
    """An occurrence whose `apply_async` has returned, with the tasks still to be committed."""

    name: str
    #: The time to record as the entry's last run.
    last_ms: int
    #: That time on the schedule's own clock, in ISO 8601. Only for a schedule with its own
    #: `is_due`.
    own_time: str | None
    #: The topic and the other arguments of each publish.
    events: list[tuple[str, dict[str, Any]]]


@dataclass(slots=True)
class _Progress:
    """This process's view of one entry: its key in the `BeatStore`, and its last run."""

    id: EntryId
    key: str
    last_ms: int
    #: As in `_Run`.
    own_time: str | None = None
    #: When a schedule with its own `is_due` wants to be asked again.
    ask_ms: int = 0
    #: A run whose commit has failed. It is kept through an outage, because a second `apply_async`
    #: could be blocked by a lock that the first one took.
    uncommitted: _Run | None = None


class Scheduler(beat.Scheduler):
    """Sends each occurrence of `beat_schedule` once, however many processes run it.

    Set `beat_scheduler = "chronosdb.contrib.celery:Scheduler"`. It needs no schedule file.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._progress: dict[str, _Progress] = {}
        self._release: BeatRelease | None = None
        #: When the cluster was last out of reach.
        self._outage_ms = 0
        #: The error of the last `apply_async`. We keep it because `apply_entry` only logs it.
        self._failure: Exception | None = None
        super().__init__(*arguments, **options)

    def setup_schedule(self) -> None:
        """Read the entries, and refuse a broker or a schedule that cannot work."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        if not isinstance(self.connection.transport, Transport):
            raise ImproperlyConfigured("this beat_scheduler needs a broker_url with chronos://")
        for entry in self.schedule.values():
            try:
                if not self._must_ask(entry):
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

    def apply_async(self, *arguments: Any, **options: Any) -> Any:
        """Send an entry's task, as Celery's scheduler does."""
        try:
            return super().apply_async(*arguments, **options)
        except beat.SchedulingError as error:
            self._failure = error
            raise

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
        """Load the last run of each new entry, and renew this process's release if that is due.

        Return the time of the next renewal.
        """
        now_ms = self._now_ms()
        zone = str(self.app.timezone)
        if new := [entry for entry in entries if entry.name not in self._progress]:
            releases = self._store.releases()
            for entry in new:
                identity = EntryId(entry.name, entry.task, self.app.conf.task_default_queue)
                key = self._store.key_of(identity, now_ms)
                last_ms = self._store.resume(entry.name, key, zone, releases, now_ms)
                self._progress[entry.name] = _Progress(identity, key, last_ms)
        self._progress = {entry.name: self._progress[entry.name] for entry in entries}
        keys = {name: one.key for name, one in self._progress.items()}
        release = self._release
        if (
            release is None
            or release.keys != keys
            or not 0 <= now_ms - release.seen_ms < RENEWAL_MS
        ):
            release = BeatRelease(zone, keys, now_ms)
            self._store.renew(release)
            self._release = release
        return release.seen_ms + RENEWAL_MS

    def _advance(self, entry: Any, progress: _Progress) -> int:
        """Send an entry's next occurrence if it is due, and return when to look again."""
        now_ms = self._now_ms()
        if progress.uncommitted is not None:
            self._commit(entry, progress, progress.uncommitted)
            return now_ms
        if self._must_ask(entry):
            return self._advance_by_asking(entry, progress, now_ms)
        return self._advance_by_estimate(entry, progress, now_ms)

    def _must_ask(self, entry: Any) -> bool:
        """Tell whether an entry's times can be found only by calling `is_due`.

        That is so if its schedule has its own rule, or if a subclass of the entry or of this
        scheduler overrides `is_due`.
        """
        return (
            has_own_rule(entry.schedule)
            or type(entry).is_due is not beat.ScheduleEntry.is_due
            or type(self).is_due is not beat.Scheduler.is_due
        )

    def _advance_by_estimate(self, entry: Any, progress: _Progress, now_ms: int) -> int:
        """Do what `_advance` does for a schedule whose times every process can compute ahead."""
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
        # A run that is very late is recorded with the present time. If the schedule is edited
        # later, its next run counts from there too.
        self._send(
            entry, progress, due_ms, last_ms=due_ms if now_ms - due_ms <= LATE_MS else now_ms
        )
        return now_ms

    def _advance_by_asking(self, entry: Any, progress: _Progress, now_ms: int) -> int:
        """Do what `_advance` does for a schedule with its own `is_due`, which must be polled."""
        if now_ms < progress.ask_ms:
            return progress.ask_ms
        self._catch_up(progress)
        try:
            now = dt.datetime.fromtimestamp(self._now_ms() / 1000, self.app.timezone)
            last = last_run(entry.schedule, progress.last_ms, progress.own_time, now)
            progress.own_time = last.isoformat()
            is_due, wait_ms = ask(entry.schedule, last, partial(self._is_due_after, entry))
        except Exception:
            log.exception("beat: cannot tell whether %s is due, and asks again later", entry.name)
            is_due = False
            wait_ms = None
        now_ms = self._now_ms()
        if is_due:
            due_ms = now_ms = max(now_ms, progress.last_ms + 1)
            # Prefer the computed time, because every process arrives at the same one.
            with suppress(Exception):
                due_ms = min(now_ms, upcoming(entry.schedule, progress.last_ms, now_ms))
            claimed_ms = self._claim(f"{progress.key}/after {progress.last_ms}", due_ms)
            if claimed_ms is None:
                return now_ms + _RETRY_MS
            has_clock = hasattr(entry.schedule, "now")
            own_time = entry.default_now().isoformat() if has_clock else None
            self._send(entry, progress, claimed_ms, last_ms=now_ms, own_time=own_time)
        progress.ask_ms = now_ms + (wait_ms or self._interval_ms)
        return progress.ask_ms

    def _is_due_after(self, entry: Any, last: dt.datetime) -> Any:
        """Call Celery's `is_due` for an entry, as if it had last run at `last`."""
        entry.last_run_at = last
        return self.is_due(entry)

    def _catch_up(self, progress: _Progress) -> bool:
        """Update `progress` from the stored last run, and return whether that run is newer.

        It is if another process has sent the entry since this one last looked.
        """
        last_ms, own_time = self._store.last_run(progress.key)
        if last_ms is None or last_ms < progress.last_ms:
            return False
        is_news = last_ms > progress.last_ms
        progress.last_ms = last_ms
        if is_news or own_time is not None:
            progress.own_time = own_time
        return is_news

    def _claim(self, turn: str, due_ms: int) -> int | None:
        return self._store.claim(turn, due_ms, self._now_ms(), outage_ms=self._outage_ms)

    def _send(
        self,
        entry: Any,
        progress: _Progress,
        due_ms: int,
        *,
        last_ms: int,
        own_time: str | None = None,
    ) -> None:
        """Let Celery send one occurrence, collect its tasks, and commit them with the last run.

        An outage is raised, so that the occurrence is tried again. Any other error skips it.
        """
        run = _Run(f"{self._store.topic}/{progress.key}/{due_ms}", last_ms, own_time, [])
        # Derive the task's id from the occurrence, so that a process that takes over uses the same
        # id.
        fields: dict[str, Any] = dict(entry)
        fields["options"] = {"task_id": uuid_of(run.name), **entry.options}
        sent = self.Entry(**fields)
        collect = Diversion(
            lambda topic, **event: run.events.append((topic, event)), is_offline=False
        )
        self._failure = None
        with diverted(collect):
            self.apply_entry(sent, producer=None)  # Monitors such as Sentry wrap this method.
        failure = cast("Exception | None", self._failure)
        if failure is None:
            progress.uncommitted = run
            self._commit(entry, progress, run)
        elif _is_outage(failure.__context__):
            raise OperationalError(str(failure.__context__)) from failure
        else:
            log.error("beat: an occurrence of %s is skipped", entry.name)
            progress.last_ms = last_ms
            progress.own_time = own_time

    def _commit(self, entry: Any, progress: _Progress, run: _Run) -> None:
        """Commit a run and record it in `progress`.

        Raise a retryable error, and skip on any other.
        """
        try:
            if not or_create(partial(self._transact, progress, run), self._recreate_topics):
                log.info("beat: another process has already sent this run of %s", entry.name)
        except ChronosError as error:
            if error.retryable:
                raise
            log.exception("beat: an occurrence of %s is skipped", entry.name)
        progress.last_ms = run.last_ms
        progress.own_time = run.own_time
        progress.uncommitted = None

    def _transact(self, progress: _Progress, run: _Run) -> bool:
        """Commit a run's tasks and its time.

        Return False if another process has already done so.
        """
        with self._broker.db.transaction(id=f"beat-{digest(run.name)}") as tx:
            for topic, event in run.events:
                tx.publish(topic, **event)
            self._store.record(tx, progress.id, progress.key, run.last_ms, run.own_time)
        return not tx.duplicate

    def _recreate_topics(self) -> None:
        self._store.create()
        self._broker.queues.recreate()


def _is_outage(error: BaseException | None) -> bool:
    return isinstance(error, OperationalError) or getattr(error, "retryable", False)
