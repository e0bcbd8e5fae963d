"""Lets the schedules that an application's code declares follow the workers that are deployed.

Workers with equal schedules form one *release*. A release *lives* as long as its workers keep
renewing a pending event. A schedule exists while any living release declares it, and the release
that started last decides its definition. So two releases that run together during a deployment
never undo each other's changes. While no worker runs, nothing changes.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple

from chronosdb.client.administration.schedules import Schedule
from chronosdb.client.client import Client
from chronosdb.client.runtime.log import worker_log as log
from chronosdb.client.sync import SyncClient
from chronosdb.wire.errors import AuthError, Conflict, NotFound

_STEP_MS: Final = 5_000
#: How long a release lives after its last renewal.
_LIFE_MS: Final = 20_000
#: How often to look for undeclared schedules even if no release has ended. A schedule's release
#: may have ended before this worker saw it.
_LISTING_MS: Final = 300_000
#: The retention and the dedup window of a new topic.
_KEPT_MS: Final = 7 * 24 * 3_600_000
_KEY: Final = "releases"
#: The start of a release's id. Other events of the topic may have the same key.
_PREFIX: Final = "release-"


class _Release(NamedTuple):
    started_ms: int
    id: str
    names: list[str]


class Releases:
    """One worker's part in deciding which schedules exist. Call `step` every `step_s` seconds.

    Args:
        topic: Where the application's workers announce themselves. It is created if it is missing.
        declared: This worker's schedules by name. Equal definitions must have the same `repr`.
        is_managed: Tells whether a stored schedule may be deleted once no worker declares it.
        only_announced: Delete only the schedules that a worker has announced since their last edit.
    """

    step_s: Final = _STEP_MS / 1000

    def __init__(
        self,
        topic: str,
        declared: Mapping[str, object],
        is_managed: Callable[[Schedule], bool],
        *,
        only_announced: bool = False,
    ) -> None:
        self._topic = topic
        self._names = sorted(declared)
        self._id = _PREFIX + sha256(repr(sorted(declared.items())).encode()).hexdigest()
        self._is_managed = is_managed
        self._only_announced = only_announced
        self._started_ms: int | None = None
        #: When all schedules were last listed.
        self._listed_ms = 0
        #: The schedules that living releases declared at the last step.
        self.declared: set[str] = set()
        self._stepped_ms: int | None = None
        self._passive_until_ms = 0

    async def step(self, db: Client) -> list[str]:
        """Renew this release, and delete the schedules that no release declares.

        Returns:
            The names of the schedules that the caller should now store as it defines them.
        """
        clock = db._seams.now_ms  # noqa: SLF001 - not public
        releases = await self._renew(db, clock)
        now_ms = clock()
        if self._stepped_ms is not None and now_ms > self._stepped_ms + 2 * _STEP_MS:
            # Steps were missed, as in an outage, which has kept other releases from renewing too.
            # Change nothing until they have had time to do so.
            self._passive_until_ms = now_ms + _LIFE_MS
        self._stepped_ms = now_ms
        if now_ms < self._passive_until_ms:
            return []
        deciding = {name: release.id for release in sorted(releases) for name in release.names}
        if self.declared - deciding.keys() or now_ms >= self._listed_ms + _LISTING_MS:
            await self._delete_undeclared(db)
            self._listed_ms = now_ms
        self.declared = set(deciding)
        return [name for name in self._names if deciding[name] == self._id]

    def step_sync(self, db: SyncClient) -> list[str]:
        """Do as `step`, with a blocking client."""
        return db._bridge.call(partial(self.step, db._wrapped))  # noqa: SLF001 - not public

    async def _living(self, db: Client) -> dict[str, tuple[_Release, int]]:
        """Return the living releases by id, each with the time at which it ends unless renewed."""
        with suppress(NotFound):
            return {
                one.message_id: (_Release(*one.json()), one.schedule_ts)
                async for one in db.pending(self._topic, key=_KEY)
                if one.message_id.startswith(_PREFIX)
            }
        return {}

    async def _renew(self, db: Client, now_ms: Callable[[], int]) -> list[_Release]:
        """Renew this release, unless another of its workers just has. Return all living releases."""
        living = await self._living(db)
        own = _Release(self._started_ms or now_ms(), self._id, self._names)
        own, until_ms = living.pop(self._id, (own, 0))
        self._started_ms = own.started_ms
        if own.names and until_ms <= now_ms() + _LIFE_MS - _STEP_MS // 2:
            try:
                await self._announce(db, own)
            except NotFound:
                with suppress(Conflict, AuthError):
                    await db.create_topic(
                        self._topic, retention_ms=_KEPT_MS, dedup_window_ms=_KEPT_MS
                    )
                await self._announce(db, own)
        return [own, *(release for release, _ in living.values())]

    async def _announce(self, db: Client, own: _Release) -> None:
        await db.publish(
            self._topic, json=own, message_id=own.id, key=_KEY, after=_LIFE_MS / 1000, replace=True
        )

    async def _was_announced(self, db: Client, schedule: Schedule) -> bool:
        """Tell whether a release has declared a schedule, and has ended since its last edit."""
        with suppress(NotFound):
            ended = db.replay(self._topic, by="fired", key=_KEY, start=schedule.put_ts)
            return schedule.name in [
                name async for one in ended for name in _Release(*one.json()).names
            ]
        return False

    async def _delete_undeclared(self, db: Client) -> None:
        """Delete the managed schedules that no living release declares."""
        with suppress(AuthError):  # A user who cannot list schedules has stored none.
            stored = {one.name: one async for one in db.schedules.list() if self._is_managed(one)}
            # Read the releases after the schedules. A release announces itself before it stores a
            # schedule, so none of the listed schedules can belong to a release that we miss.
            living = await self._living(db)
            kept = {name for release, _ in living.values() for name in release.names}
            for name in sorted(stored.keys() - kept - set(self._names)):
                if self._only_announced and not await self._was_announced(db, stored[name]):
                    continue
                with suppress(NotFound):
                    await db.schedules.delete(name, warn=False)
                    log.info("schedule %s is deleted: no living worker declares it", name)
