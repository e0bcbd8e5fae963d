"""Expiring locks that keep consumers from joining a group while it is being reset or deleted.

The coordinating node locks the group on every node with a unique id. A lock ends when it is
released, when its owner leaves the cluster, or when it expires, in case the owner crashed.
"""

from collections.abc import Callable
from dataclasses import dataclass

import trio

from chronosdb.wire.errors import Overloaded


@dataclass(frozen=True, slots=True)
class _Lock:
    lock_id: str
    until_s: float
    #: Whether the owner is still in the cluster; a removed node cannot release its locks.
    owner_exists: Callable[[], bool]


class GroupLocks:
    """The group locks held on one node, by (topic, group)."""

    def __init__(self) -> None:
        self._locks: dict[tuple[str, str], _Lock] = {}

    def check(self, key: tuple[str, str], lock_id: str = "") -> None:
        """Raise Overloaded if the group is locked with an id other than `lock_id`."""
        lock = self._held(key)
        if lock is not None and lock.lock_id != lock_id:
            raise Overloaded(f"group {key[1]!r} of topic {key[0]!r} is being changed; try again")

    def check_held(self, key: tuple[str, str], lock_id: str) -> None:
        """Raise Overloaded unless the group is locked with `lock_id`."""
        lock = self._held(key)
        if lock is None or lock.lock_id != lock_id:
            raise Overloaded(f"resetting or deleting group {key[1]!r} took too long; try again")

    def put(
        self, key: tuple[str, str], lock_id: str, for_s: float, owner_exists: Callable[[], bool]
    ) -> None:
        """Acquire or renew a group lock; raise Overloaded if another id holds it."""
        self.check(key, lock_id)
        self._locks[key] = _Lock(lock_id, trio.current_time() + for_s, owner_exists)

    def release(self, key: tuple[str, str], lock_id: str) -> None:
        """Release the group lock if `lock_id` still holds it."""
        lock = self._locks.get(key)
        if lock is not None and lock.lock_id == lock_id:
            del self._locks[key]

    def _held(self, key: tuple[str, str]) -> _Lock | None:
        lock = self._locks.get(key)
        if lock is None:
            return None
        if lock.until_s > trio.current_time() and lock.owner_exists():
            return lock
        del self._locks[key]
        return None
