"""Keeps recurring schedules within the grants of the users who started them."""

import logging
from typing import Final

import trio

from chronosdb.node.api.access import ANONYMOUS, Action, Principal
from chronosdb.node.api.auth import audit
from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.auth.grants import ADMIN, Grant
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout_messages import ScheduleCaller
from chronosdb.node.schedules.schedules import Schedules
from chronosdb.raft import ScheduleInfo, SortedMap
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded

logger = logging.getLogger(__name__)

_CHECK_S: Final = 0.5


class ScheduleOwners:
    """Ties requests to the topic of their schedule, and pauses the schedules of revoked owners."""

    def __init__(self, metadata: Metadata, schedules: Schedules, accounts: Accounts) -> None:
        self._metadata = metadata
        self._schedules = schedules
        self._accounts = accounts

    def topic_of(self, name: str) -> str | None:
        """Return a schedule's topic, or None if this node does not know the schedule."""
        info = self._metadata.view.schedules.get(name)
        return None if info is None else info.topic

    def caller(self, principal: Principal, name: str) -> ScheduleCaller | None:
        """Return what a change was just authorized for. Call this before any await."""
        if principal is ANONYMOUS:
            return None
        return ScheduleCaller(principal.name, self.topic_of(name))

    async def require_known(self, principal: Principal, name: str) -> None:
        """Refuse to read a schedule that this node did not know when it authorized the request."""
        if principal is ANONYMOUS or self.topic_of(name) is not None:
            return
        await self._metadata.read()
        if self.topic_of(name) is not None:
            raise Overloaded(f"schedule {name!r} changed during the request; try again")
        raise NotFound(f"there is no schedule {name!r}")

    async def run(self) -> None:
        """On the Raft leader, stop and pause the schedules of revoked owners, until cancelled."""
        self._schedules.scheduler.is_allowed = self._may_publish
        accounts = self._metadata.view.accounts
        checked = SortedMap[str, ScheduleInfo]()
        while True:
            await trio.sleep(_CHECK_S)
            if accounts is not self._metadata.view.accounts:
                accounts = self._metadata.view.accounts
                checked = SortedMap()
            schedules = self._metadata.view.schedules
            if self._metadata.is_leader and await self._pause_revoked(schedules, checked):
                checked = schedules

    async def _pause_revoked(
        self, schedules: SortedMap[str, ScheduleInfo], checked: SortedMap[str, ScheduleInfo]
    ) -> bool:
        """Check the schedules that changed since `checked`; return False if a pause failed."""
        allowed = set[tuple[str, str]]()
        for _, info in schedules.changes_since(checked):
            if info is None or info.paused or (info.owner, info.topic) in allowed:
                continue
            if self._may_publish(info):
                allowed.add((info.owner, info.topic))
            elif self._metadata.view.schedules.get(info.name) is info:
                try:
                    await self._pause(info)
                except ChronosError as error:  # Stop here, or a full disk would log each one.
                    logger.warning("cannot pause revoked schedule %s: %s", info.name, error)
                    return False
        return True

    def _may_publish(self, info: ScheduleInfo) -> bool:
        directory = self._accounts.directory
        if (user := directory.users.get(info.owner)) is None:
            return info.owner in {"", ADMIN}
        return bool(directory.allowing(user, Grant(Action.PUBLISH, info.topic).permission()))

    async def _pause(self, info: ScheduleInfo) -> None:
        await self._schedules.pause(info.name, paused=True, caller=None)
        reason = "its owner may no longer publish to its topic"
        audit.record("schedule_paused", Principal(info.owner), schedule=info.name, reason=reason)
