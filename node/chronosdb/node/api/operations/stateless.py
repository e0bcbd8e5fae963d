"""Operations for clients that keep no connection to partition leaders. They work on any node."""

from collections.abc import Callable
from typing import cast

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_its_group, on_its_topic
from chronosdb.node.groups.pulling.puller import OnMissed
from chronosdb.node.peers.stateless_messages import (
    MAX_PULL_EVENTS,
    MAX_WAIT_MS,
    ExtendLeases,
    Lease,
    LeasesLost,
    Pull,
    PullMode,
    ReplayPage,
    Serial,
    SettleLeases,
    Verdict,
    WatchLeases,
)
from chronosdb.wire import messages as m

__all__ = [
    "MAX_PULL_EVENTS",
    "MAX_WAIT_MS",
    "ExtendLeases",
    "Lease",
    "LeasesLost",
    "Pull",
    "PullMode",
    "ReplayPage",
    "Serial",
    "SettleLeases",
    "StatelessOperations",
    "Verdict",
    "WatchLeases",
]


class StatelessOperations(BaseSession):
    """The `Session` methods that consume and replay without a stream."""

    @operation(Action.CONSUME, on_its_group, Pull)
    async def pull(
        self,
        request: Pull,
        room: Callable[[], int] | None = None,
        on_missed: OnMissed = lambda _partitions: None,
    ) -> list[m.Deliver]:
        """Wait for a group's events and lease them. The leases outlive the session.

        `room` replaces `request.limit`, for a caller whose capacity changes while it waits.
        `on_missed` is called if the result leaves out some partitions.
        """
        return await self._backend.puller.pull(request, room or (lambda: request.limit), on_missed)

    @operation(Action.CONSUME, on_its_group, SettleLeases)
    async def settle_leases(self, request: SettleLeases) -> LeasesLost:
        """Ack, nack or extend pulled events."""
        return await self._backend.puller.settle(request)

    @operation(Action.CONSUME, on_its_group, ExtendLeases)
    async def extend_leases(self, request: ExtendLeases) -> dict[int, LeasesLost]:
        """Extend pulled events, and return a result for each partition that answered in time."""
        return await self._backend.puller.extend(request)

    @operation(Action.CONSUME, on_its_group, WatchLeases)
    async def watch_leases(self, request: WatchLeases) -> int:
        """Wait until a worker should renew; see `LeaseWatcher.watch`."""
        return await self._backend.lease_watcher.watch(request)

    @operation(Action.READ, on_its_topic, m.Replay)
    async def read_replay(self, request: m.Replay) -> ReplayPage:
        """Return about `request.credit` bytes of a replay that does not follow new events."""
        return cast("ReplayPage", await self._router.call(request))
