"""Keeps the cluster's schedules equal to those that the running workers declare in their settings.

Workers with equal schedules form one *release*. A release *lives* as long as its workers keep
renewing a pending event in the results topic. A schedule exists while any living release declares
it, and the release that started last decides its definition. So two releases that run together
during a deployment never undo each other's changes.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Final, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from chronosdb.client import AuthError, ChronosError, InvalidArgument, NotFound, Seams
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.recurring import DECLARED_BY, declared, place_in_settings
from chronosdb.contrib.outbox.runtime import Pause, in_background

_log: Final = logging.getLogger("chronosdb.worker")

STEP_MS: Final = 5_000
#: How long a release lives after its last renewal.
LIFE_MS: Final = 20_000
#: How often to look for undeclared schedules even if no release has ended. A schedule's release
#: may have ended before this worker saw it.
_LISTING_MS: Final = 300_000
_KEY: Final = "releases"


class _AppRelease(NamedTuple):
    started_ms: int
    id: str
    names: list[str]


class Convergence:
    """One worker's part in keeping the schedules up to date.

    Creating it raises ImproperlyConfigured if the schedules in the settings are invalid.
    """

    def __init__(self, backend: ChronosBackend) -> None:
        self._backend = backend
        self._topics = backend.topics
        self._wanted = declared(backend)
        self._now_ms = Seams().now_ms
        fingerprint = sha256(repr(sorted(self._wanted.items())).encode()).hexdigest()
        self._release = _AppRelease(self._now_ms(), f"release-{fingerprint}", sorted(self._wanted))
        #: For each schedule that this worker has stored: its generation then, to detect later
        #: changes.
        self._generations: dict[str, int] = {}
        #: When all schedules were last listed, and the names that were declared then.
        self._listed_ms = 0
        self._listed_for: set[str] = set()
        self._stepped_ms: int | None = None
        self._passive_until_ms = 0

    def step(self) -> None:
        """Renew this release, store its schedules, and delete those that no release declares."""
        releases = self._renew()
        now_ms = self._now_ms()
        if self._stepped_ms is not None and now_ms > self._stepped_ms + 2 * STEP_MS:
            # Steps were missed, as in an outage, which has kept other releases from renewing too.
            # Change nothing until they have had time to do so.
            self._passive_until_ms = now_ms + LIFE_MS
        self._stepped_ms = now_ms
        if now_ms < self._passive_until_ms:
            return
        deciding = {name: release.id for release in sorted(releases) for name in release.names}
        for name in self._wanted:
            if deciding[name] != self._release.id:
                self._generations.pop(name, None)
            elif not self._is_stored(name):
                self._put(name)
        if self._listed_for - deciding.keys() or now_ms >= self._listed_ms + _LISTING_MS:
            self._delete_undeclared()
            self._listed_ms = now_ms
        self._listed_for = set(deciding)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Repeat `step` in a thread."""

        def run(pause: Pause) -> None:
            while not pause(STEP_MS / 1000):
                try:
                    self.step()
                except (ChronosError, ImproperlyConfigured) as error:
                    _log.warning("cannot update the recurring tasks, and tries again: %r", error)
                except Exception:  # noqa: BLE001 - logged
                    # If this release were no longer renewed, other workers would delete its schedules.
                    _log.exception("cannot update the recurring tasks, and tries again")

        with in_background(run, "chronosdb-schedules"):
            yield

    def _living(self) -> dict[str, tuple[_AppRelease, int]]:
        """Return the living releases by id, each with the time at which it ends unless renewed."""
        with suppress(NotFound):
            events = self._topics.db.pending(self._topics.results, key=_KEY)
            return {
                one.message_id: (_AppRelease(*one.json()), one.schedule_ts)
                for one in events
                if one.message_id.startswith("release-")  # A task's result may have the same key.
            }
        return {}

    def _renew(self) -> list[_AppRelease]:
        """Renew this release, unless another of its workers just has.

        Return all living releases.
        """
        living = self._living()
        self._release, until_ms = living.pop(self._release.id, (self._release, 0))
        if self._wanted and until_ms <= self._now_ms() + LIFE_MS - STEP_MS // 2:
            self._topics.publish(
                self._topics.results,
                json=self._release,
                message_id=self._release.id,
                key=_KEY,
                after=LIFE_MS / 1000,
                replace=True,
            )
        return [self._release, *(release for release, _ in living.values())]

    def _is_stored(self, name: str) -> bool:
        """Tell whether a schedule still exists as this worker has stored it."""
        if name in self._generations:
            with suppress(NotFound):
                return self._topics.db.schedules.get(name).generation == self._generations[name]
        return False

    def _put(self, name: str) -> None:
        """Store one schedule as the settings define it, and remember its generation."""
        arguments = self._wanted[name]
        self._topics.create(arguments["topic"])
        try:
            stored = self._topics.db.schedules.put(name, **arguments, warn=False)
        except InvalidArgument as error:
            where = place_in_settings(self._backend, name.partition(".")[2])
            raise ImproperlyConfigured(f"{where}: {error}") from error
        if name in self._generations:
            _log.warning(
                "schedule %s was changed or deleted, and is restored from the settings;"
                " to stop it, pause it instead",
                name,
            )
        self._generations[name] = stored.generation

    def _delete_undeclared(self) -> None:
        """Delete the schedules of this prefix that no living release declares."""
        schedules = self._topics.db.schedules
        prefix = self._backend.config.prefix
        with suppress(AuthError):  # A user who cannot list schedules has stored none.
            stored = {one.name for one in schedules.list() if one.meta.get(DECLARED_BY) == prefix}
            # Read the releases after the schedules. A release announces itself before it stores a
            # schedule, so none of the listed schedules can belong to a release that we miss.
            kept = {name for release, _ in self._living().values() for name in release.names}
            for name in sorted(stored - kept - self._wanted.keys()):
                with suppress(NotFound):
                    schedules.delete(name, warn=False)
                    _log.info("schedule %s is deleted: no living worker declares it", name)
