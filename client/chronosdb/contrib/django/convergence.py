"""Keeps the cluster's schedules equal to those that the running workers declare in their settings.

The workers announce their `Releases` in the results topic.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from django.core.exceptions import ImproperlyConfigured

from chronosdb.client import ChronosError, InvalidArgument, NotFound, Releases
from chronosdb.contrib.django.backend import ChronosBackend
from chronosdb.contrib.django.recurring import DECLARED_BY, declared, place_in_settings
from chronosdb.contrib.outbox.runtime import Pause, in_background

_log: Final = logging.getLogger("chronosdb.worker")


class Convergence:
    """One worker's part in keeping the schedules up to date.

    Creating it raises ImproperlyConfigured if the schedules in the settings are invalid.
    """

    def __init__(self, backend: ChronosBackend) -> None:
        self._backend = backend
        self._topics = backend.topics
        self._wanted = declared(backend)
        self._releases = Releases(
            self._topics.results,
            self._wanted,
            lambda schedule: schedule.meta.get(DECLARED_BY) == backend.config.prefix,
        )
        #: For each schedule that this worker has stored: its generation then, to detect later
        #: changes.
        self._generations: dict[str, int] = {}

    def step(self) -> None:
        """Renew this release, store its schedules, and delete those that no release declares."""
        deciding = self._releases.step_sync(self._topics.db)
        for name in self._wanted:
            if name not in deciding:
                self._generations.pop(name, None)
            elif not self._is_stored(name):
                self._put(name)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Repeat `step` in a thread."""

        def run(pause: Pause) -> None:
            while not pause(Releases.step_s):
                try:
                    self.step()
                except (ChronosError, ImproperlyConfigured) as error:
                    _log.warning("cannot update the recurring tasks, and tries again: %r", error)
                except Exception:  # noqa: BLE001 - logged
                    # If this release were no longer renewed, other workers would delete its schedules.
                    _log.exception("cannot update the recurring tasks, and tries again")

        with in_background(run, "chronosdb-schedules"):
            yield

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
