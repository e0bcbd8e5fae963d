"""Keeps recurring schedules within the grants of the users who started them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import trio

from chronosdb.node.api.access import ANONYMOUS, Action, Principal
from chronosdb.node.api.auth import audit
from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.grants import ADMIN, Grant
from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.raft import FeatureLevel, SetScheduleOwner
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded

logger = logging.getLogger(__name__)

T = TypeVar("T")

_CHECK_S: Final = 0.5


class ScheduleOwners:
    """Records each schedule's owner, and pauses the schedule if the owner may no longer publish."""

    def __init__(
        self, metadata: Metadata, broker: Broker, schedules: Schedules, accounts: Accounts
    ) -> None:
        self._metadata = metadata
        self._broker = broker
        self._schedules = schedules
        self._accounts = accounts

    def topic_of(self, name: str) -> str | None:
        """Return a schedule's topic, or None if this node does not know the schedule."""
        info = self._metadata.view.schedules.get(name)
        return None if info is None else info.topic

    async def confirm(self, principal: Principal, name: str, *, creating: bool = False) -> None:
        """Check that a request was authorized against the schedule's latest topic.

        Call this before any other await, because this node's metadata may have been stale.
        """
        if principal is ANONYMOUS:
            return
        authorized = self.topic_of(name)
        await self._metadata.read()
        if self.topic_of(name) != authorized:
            raise Overloaded(f"schedule {name!r} changed during the request; try again")
        if authorized is None and not creating:
            raise NotFound(f"there is no schedule {name!r}")

    async def start(self, principal: Principal, name: str, change: Callable[[], Awaitable[T]]) -> T:
        """Define or resume a schedule with `change`, and make the principal its owner."""
        if principal is ANONYMOUS or self._metadata.view.feature_level < FeatureLevel.V1:
            return await change()

        async def change_and_own() -> T:
            result = await change()
            await self._metadata.submit(SetScheduleOwner(name, principal.name))
            return result

        return await self._broker.run_shielded(change_and_own)

    async def run(self) -> None:
        """On the Raft leader, pause the schedules of revoked owners until cancelled."""
        directory, allowed = self._accounts.directory, set[tuple[str, str]]()
        while True:
            await trio.sleep(_CHECK_S)
            if directory is not self._accounts.directory:
                directory, allowed = self._accounts.directory, set()
            schedules = self._metadata.view.schedules if self._metadata.is_leader else {}
            for info in schedules.values():
                if info.paused or (info.owner, info.topic) in allowed:
                    continue
                if self._may_publish(info.owner, info.topic):
                    allowed.add((info.owner, info.topic))
                elif self._metadata.view.schedules.get(info.name) is info:
                    await self._pause(info.name, info.owner)

    def _may_publish(self, owner: str, topic: str) -> bool:
        directory = self._accounts.directory
        if (user := directory.users.get(owner)) is None:
            return owner in {"", ADMIN}
        return bool(directory.allowing(user, Grant(Action.PUBLISH, topic).permission()))

    async def _pause(self, name: str, owner: str) -> None:
        try:
            await self._schedules.pause(name, paused=True)
        except ChronosError as error:
            logger.warning("cannot pause schedule %s of revoked user %s: %s", name, owner, error)
        else:
            reason = "its owner may no longer publish to its topic"
            audit.record("schedule_paused", Principal(owner), schedule=name, reason=reason)
