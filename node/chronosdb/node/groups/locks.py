"""Expiring locks that keep consumers from joining a group while it is being reset or deleted.

The coordinating node locks the group on every node with a unique token. A lock ends when it is
released, when its owner leaves the cluster, or when it expires, in case the owner crashed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import trio

from chronosdb.wire.errors import Overloaded


@dataclass(frozen=True, slots=True)
class _Lock:
    token: str
    until_s: float
    #: Whether the owner is still in the cluster; a removed node cannot release its locks.
    owner_exists: Callable[[], bool]


class GroupLocks:
    """The group locks held on one node, by (topic, group)."""

    def __init__(self) -> None:
        self._locks: dict[tuple[str, str], _Lock] = {}

    def check(self, key: tuple[str, str], token: str = "") -> None:
        """Raise Overloaded if the group is locked with a token other than `token`."""
        lock = self._held(key)
        if lock is not None and lock.token != token:
            raise Overloaded(f"group {key[1]!r} of topic {key[0]!r} is being changed; try again")

    def check_held(self, key: tuple[str, str], token: str) -> None:
        """Raise Overloaded unless the group is locked with `token`."""
        lock = self._held(key)
        if lock is None or lock.token != token:
            raise Overloaded(f"resetting or deleting group {key[1]!r} took too long; try again")

    def put(
        self, key: tuple[str, str], token: str, for_s: float, owner_exists: Callable[[], bool]
    ) -> None:
        """Acquire or renew a group lock; raise Overloaded if another token holds it."""
        self.check(key, token)
        self._locks[key] = _Lock(token, trio.current_time() + for_s, owner_exists)

    def release(self, key: tuple[str, str], token: str) -> None:
        """Release the group lock if `token` still holds it."""
        lock = self._locks.get(key)
        if lock is not None and lock.token == token:
            del self._locks[key]

    def _held(self, key: tuple[str, str]) -> _Lock | None:
        lock = self._locks.get(key)
        if lock is None:
            return None
        if lock.until_s > trio.current_time() and lock.owner_exists():
            return lock
        del self._locks[key]
        return None
