"""What beat processes share, as events in one topic.

- A *marker* holds an entry's last run, and in a header, what the schedule's own clock showed then.
- An *owner* says which entry uses its bare name as its key, as all did in 0.4.0.
- A *roster* lists the entries of one release of an application, and when a process last ran it.
- A *claim* gives one process the right to call `apply_async` for an occurrence.

All but claims stay pending, and are forgotten 400 days after their last change.
"""

from __future__ import annotations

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

#: The longest time between two renewals of a roster.
RENEWAL_MS: Final = 300_000
#: A release has ended once another has run for this much longer.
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
    """What an entry is. Its times, arguments and options can change without making it another."""

    name: str
    task: str
    default_queue: str

    @property
    def fingerprint(self) -> str:
        """A hash of all fields."""
        return digest(json.dumps(self))[:32]


class Roster(NamedTuple):
    """One release's entries."""

    zone: str
    #: By name.
    keys: Mapping[str, str]
    seen_ms: int


class BeatStore:
    """One process's access to the topic. `application` tells apart those that share a broker."""

    def __init__(self, db: SyncClient, topic: str, application: str) -> None:
        self.topic = topic
        self._db = db
        self._application = digest(application)[:32]
        self._process = new_id()

    def create(self) -> None:
        """Create the topic unless it exists."""
        ensure_topic(self._db, self.topic, _SETTINGS)

    def key_of(self, entry: EntryId, now_ms: int) -> str:
        """Return an entry's key. The first of a name keeps 0.4.0's, so both versions can run at once."""
        own = f"{entry.name}/{entry.fingerprint}"
        if self.last_ms(own) is not None:
            return own
        return entry.name if self._first(_owner(entry, now_ms)) == entry.fingerprint else own

    def last_ms(self, key: str) -> int | None:
        """Return the time in an entry's marker."""
        return self.last_run(key)[0]

    def last_run(self, key: str) -> tuple[int | None, str | None]:
        """Return the time in an entry's marker, and that on its schedule's clock if it has one."""
        marker = self._db.get(self.topic, event_id(key))
        if marker is None:
            return None, None
        own = marker.meta.get(_OWN_CLOCK)
        return int(marker.payload), None if own is None else str(own)

    def resume(self, name: str, key: str, zone: str, rosters: list[Roster], now_ms: int) -> int:
        """Return the time from which a starting process continues an entry, and store it.

        That is the last run under this name, unless the application has since run without the entry
        or in another zone. Celery's own scheduler forgets it then, too.
        """
        stored_ms = self.last_ms(key)
        keys = {one.keys[name] for one in rosters if one.zone == zone and name in one.keys}
        if key in keys:  # Otherwise its task has changed, and it continues from the earlier one.
            keys = {key}
        known = [last_ms for last_ms in map(self.last_ms, keys) if last_ms is not None]
        # Only 0.4.0 runs an entry without renewing a roster.
        if stored_ms is not None and all(one.seen_ms + _ENDED_MS < stored_ms for one in rosters):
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

    def rosters(self) -> list[Roster]:
        """Return the releases that ran when the application last did, and delete the others."""
        events = self._db.pending(self.topic, key=self._application)
        found = {event.message_id: Roster(*event.json()) for event in events}
        latest_ms = max((one.seen_ms for one in found.values()), default=0)
        for name in [name for name, one in found.items() if one.seen_ms + _ENDED_MS < latest_ms]:
            self._db.cancel(self.topic, name, key=self._application)
            del found[name]
        return list(found.values())

    def renew(self, roster: Roster) -> None:
        """Record that this process's release is running."""
        release = json.dumps([self._application, roster.zone, roster.keys], sort_keys=True)
        event = _kept(f"roster/{digest(release)}", roster, roster.seen_ms)
        self._db.publish(self.topic, key=self._application, replace=True, **event)

    def claim(self, turn: str, due_ms: int, now_ms: int, *, outage_ms: int) -> int | None:
        """Claim a turn. Return the due time that its first claim gave it, or None if another has it.

        A claim's time does not run before `outage_ms`, when its process could not send either.
        """
        for attempt in count():
            name = f"claim/{digest(turn)}/{attempt}"
            claim = {"message_id": name, "json": [self._process, now_ms, due_ms]}
            process, claimed_ms, due_ms = self._first(claim)
            if process == self._process:
                return due_ms
            if now_ms < max(claimed_ms, outage_ms) + CLAIM_MS:
                break
        return None

    def _first(self, event: dict[str, Any]) -> Any:
        """Publish an event unless its id is taken, and return the value that has the id."""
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
    return {"message_id": message_id, "json": value, "at": from_ms + _REMEMBERED_MS}
