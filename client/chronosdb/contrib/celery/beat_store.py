"""The state that beat processes share, stored as events in one topic.

- A *marker* holds an entry's last run, and in a header, what the schedule's own clock showed then.
  Its id is the entry's *key*.
- An *owner* says which entry uses its bare name as its key.
- A `BeatRelease` lists the entries of one release of an application, and when a process last ran it.
- A *claim* gives one process the right to call `apply_async` for an occurrence.

All of these except claims are stored as pending events that are due 400 days after their last
change. They are forgotten then.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

from chronosdb.client import Conflict, Transaction
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.celery.runtime import new_id
from chronosdb.contrib.celery.topics import ensure_topic
from chronosdb.contrib.task_identity import digest, event_id

#: The longest time between two renewals of a release.
RENEWAL_MS: Final = 300_000
#: A release counts as ended once another release was renewed this much later.
_ENDED_MS: Final = 2 * RENEWAL_MS
#: The time after which another process takes over a claimed occurrence.
CLAIM_MS: Final = 15_000

_OWN_CLOCK: Final = "last_run_at"
_DAY_MS: Final = 24 * 3_600_000
_REMEMBERED_MS: Final = 400 * _DAY_MS
_SETTINGS: Final = {
    "retention_ms": _DAY_MS,
    "dedup_window_ms": _DAY_MS,
    "max_delay_ms": 2 * _REMEMBERED_MS,
}


class EntryId(NamedTuple):
    """The identity of an entry. A change to its times, arguments or options keeps the identity."""

    name: str
    task: str
    default_queue: str

    @property
    def fingerprint(self) -> str:
        """A hash of all fields."""
        return digest(json.dumps(self))[:32]


class BeatRelease(NamedTuple):
    """The entries of one release of an application, its time zone, and when it was last running."""

    zone: str
    #: Each entry's key, by the entry's name.
    keys: Mapping[str, str]
    seen_ms: int


class BeatStore:
    """One process's access to the shared state.

    `application` separates the releases of applications that use the same broker.
    """

    def __init__(self, db: SyncClient, topic: str, application: str) -> None:
        self.topic = topic
        self._db = db
        self._application = digest(application)[:32]
        self._process = new_id()

    def create(self) -> None:
        """Create the topic unless it exists."""
        ensure_topic(self._db, self.topic, _SETTINGS)

    def key_of(self, entry: EntryId, now_ms: int) -> str:
        """Return the key under which an entry's last run is stored.

        The first entry with a given name uses that name, so it continues from a stored marker
        that has no owner. Another entry of the same name adds its fingerprint.
        """
        own = f"{entry.name}/{entry.fingerprint}"
        if self.last_ms(own) is not None:
            return own
        return entry.name if self._first(_owner(entry, now_ms)) == entry.fingerprint else own

    def last_ms(self, key: str) -> int | None:
        """Return an entry's last run in epoch ms, or None if none is stored."""
        return self.last_run(key)[0]

    def last_run(self, key: str) -> tuple[int | None, str | None]:
        """Return an entry's last run in epoch ms, and the same on its schedule's own clock.

        Either is None if it is not stored.
        """
        marker = self._db.get(self.topic, event_id(key))
        if marker is None:
            return None, None
        own = marker.meta.get(_OWN_CLOCK)
        return int(marker.payload), None if own is None else str(own)

    def resume(
        self, name: str, key: str, zone: str, releases: list[BeatRelease], now_ms: int
    ) -> int:
        """Return the time from which a starting process continues an entry, and store it.

        That is the last run under this name. But if the application has since run without the
        entry, or in another time zone, the entry starts from now. Celery's own scheduler does the
        same.
        """
        stored_ms = self.last_ms(key)
        keys = {one.keys[name] for one in releases if one.zone == zone and name in one.keys}
        # If the key is in no release, the entry's task has changed, and it continues from the
        # earlier entry of its name.
        runs_ms = [stored_ms] if key in keys else map(self.last_ms, keys)
        known = [last_ms for last_ms in runs_ms if last_ms is not None]
        # A run that is much newer than all releases was stored without a release.
        if stored_ms is not None and all(one.seen_ms + _ENDED_MS < stored_ms for one in releases):
            known.append(stored_ms)
        from_ms = max(known, default=now_ms)
        if stored_ms is None:
            return int(self._first(_marker(key, from_ms)))
        if stored_ms < from_ms:
            self._db.publish(self.topic, replace=True, **_marker(key, from_ms))
        return max(stored_ms, from_ms)

    def record(
        self, tx: Transaction, entry: EntryId, key: str, last_ms: int, own_time: str | None
    ) -> None:
        """Add an entry's new last run to the transaction that sends it."""
        meta = {} if own_time is None else {_OWN_CLOCK: own_time}
        tx.publish(self.topic, replace=True, meta=meta, **_marker(key, last_ms))
        if key == entry.name:
            tx.publish(self.topic, replace=True, **_owner(entry, last_ms))

    def releases(self) -> list[BeatRelease]:
        """Return the application's latest releases, and delete older ones."""
        events = self._db.pending(self.topic, key=self._application)
        found = {event.message_id: BeatRelease(*event.json()) for event in events}
        latest_ms = max((one.seen_ms for one in found.values()), default=0)
        for name in [name for name, one in found.items() if one.seen_ms + _ENDED_MS < latest_ms]:
            self._db.cancel(self.topic, name, key=self._application)
            del found[name]
        return list(found.values())

    def renew(self, release: BeatRelease) -> None:
        """Record that this process's release is running."""
        identity = json.dumps([self._application, release.zone, release.keys], sort_keys=True)
        event = _kept(f"roster/{digest(identity)}", release, release.seen_ms)
        self._db.publish(self.topic, key=self._application, replace=True, **event)

    def claim(self, turn: str, due_ms: int, now_ms: int, *, outage_ms: int) -> int | None:
        """Claim the right to send the occurrence `turn`. Return None if another process holds it.

        Otherwise return the occurrence's due time, as the first claim has stated it.

        Another process's claim can be taken over after `CLAIM_MS`. That time counts from
        `outage_ms` at the earliest, because the other process could not send during an outage
        either.
        """
        for attempt in count():
            name = f"claim/{digest(turn)}/{attempt}"
            claim = {"message_id": name, "json": [self._process, now_ms, due_ms]}
            process, claimed_ms, due_ms = self._first(claim)
            if process == self._process:
                return int(due_ms)
            if now_ms < max(claimed_ms, outage_ms) + CLAIM_MS:
                break
        return None

    def _first(self, event: dict[str, Any]) -> Any:
        """Publish an event unless its id is taken, and return the JSON stored under that id.

        So all processes get the value of the one that came first.
        """
        while True:
            with suppress(Conflict):
                self._db.publish(self.topic, **event)
                return event["json"]
            if (stored := self._db.get(self.topic, event["message_id"])) is not None:
                return stored.json()


def _marker(key: str, last_ms: int) -> dict[str, Any]:
    return _kept(event_id(key), last_ms, last_ms)


def _owner(entry: EntryId, now_ms: int) -> dict[str, Any]:
    return _kept(f"owner/{digest(entry.name)}", entry.fingerprint, now_ms)


def _kept(message_id: str, value: object, from_ms: int) -> dict[str, Any]:
    """Return the arguments of a publish that stores `value` for 400 days from `from_ms`."""
    return {"message_id": message_id, "json": value, "at": from_ms + _REMEMBERED_MS}
