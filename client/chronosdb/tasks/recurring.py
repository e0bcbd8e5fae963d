"""Keeps the schedules of a worker's tasks in line with the code that is deployed; see `Releases`.

A schedule is deleted only by a worker that runs its task without `cron`, because a process may have
imported only some of an application's tasks. It must also have been announced: otherwise its author
may be an operator, or a running worker that cannot announce it.
"""

import logging
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

import anyio

from chronosdb.client import AuthError, ChronosError, Client, NotFound, Releases
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.tasks.declaring import apply_schedule
from chronosdb.tasks.options import Declaration
from chronosdb.wire.zones import zone_name

#: The time between two tries of a worker that has no schedules to follow, or may not.
_IDLE_S: Final = 300.0
#: Longer than the short stops that a test's clock makes around a deadline; see `_clock_leaps`.
_PROBE_S: Final = 2.0


class Recurrence:
    """One worker's part, for the tasks that it serves, by their topics."""

    def __init__(self, db: Client, app: str, served: Mapping[str, Declaration]) -> None:
        self._db = db
        self._topic = f"{app}.__releases__"
        self._timed = {name: one for name, one in served.items() if one.options.get("cron")}
        moving = {former.topic for one in self._timed.values() for former in one.former}
        managed = served.keys() - moving
        self._releases = Releases(
            self._topic,
            {name: _definition(one) for name, one in self._timed.items()},
            lambda schedule: schedule.name in managed and schedule.topic == schedule.name,
            only_announced=True,
        )
        self._has_failed = False

    @asynccontextmanager
    async def running(self, topics: Collection[str]) -> AsyncIterator[None]:
        """Take a step now, and further ones during a block. `topics` are those that exist."""
        is_needed = bool(self._timed) or self._topic in topics
        async with background_tasks() as tasks:
            tasks.start_soon(self._run, await self._step() if is_needed else None)
            yield

    async def _run(self, pause_s: float | None) -> None:
        while pause_s is None:  # No release of this application has had a schedule.
            await anyio.sleep(_IDLE_S)
            with suppress(ChronosError):
                if any(one.name == self._topic for one in await self._db.topics()):
                    pause_s = await self._step()
        while True:
            await anyio.sleep(pause_s - _PROBE_S)
            if not await _clock_leaps():
                pause_s = await self._step()

    async def _step(self) -> float:
        """Take a step, and return the seconds until the next."""
        deciding = None
        try:
            deciding = await self._releases.step(self._db)
            for name in deciding:
                await apply_schedule(self._db, self._timed[name], self._releases.declared)
        except Exception as error:  # noqa: BLE001 - jobs must go on, and so must the renewals
            # A worker may have only the grant `consume`. It then cannot create the topic either.
            is_denied = deciding is None and isinstance(error, AuthError | NotFound)
            if not self._has_failed:
                level = logging.INFO if is_denied else logging.WARNING
                log.log(level, "cannot update the tasks' schedules, and tries again: %r", error)
            self._has_failed = True
            return _IDLE_S if is_denied else Releases.step_s
        self._has_failed = False
        return Releases.step_s


async def _clock_leaps() -> bool:
    """Tell whether time leaps, as a test's does from one of the node's deadlines to the next.

    Each renewal adds a deadline, so a worker that went on would make such a test crawl.
    """
    began_s = anyio.current_time()
    await anyio.sleep(_PROBE_S)
    return anyio.current_time() - began_s > 2 * _PROBE_S


def _definition(task: Declaration) -> object:
    options = task.options
    return options.get("cron"), zone_name(options.get("tz", "UTC")), options.get("catch_up")
