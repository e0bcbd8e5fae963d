"""The partition leader's side of pulling: one member per group, for as long as it is in use."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, get_args

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.pulling.member import PullMember
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.stateless_messages import (
    AskLeaseNews,
    ExtendLeases,
    GroupNews,
    LeaseNews,
    LeasesExtended,
    LeasesLost,
    Pull,
    Pulled,
    PullMode,
    SettleLeases,
)
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded

#: The member has this name on every node, so that it is listed once.
_MEMBER: Final = "chronos.http"
_IDLE_S: Final = 1.0
_MODES: Final[dict[str, PullMode]] = {mode: mode for mode in get_args(PullMode)}
#: Beyond this many waiting groups another node has to poll, so that its other requests get through.
WATCHES_MAX: Final = 64


class PullServer:
    """Serves pulls, verdicts and extensions for the partitions that this node leads."""

    def __init__(
        self,
        clock: Clock,
        broker: Broker,
        consumers: Consumers,
        fanout: Fanout,
        has_lease: Callable[[], bool],
    ) -> None:
        self._clock = clock
        self._has_lease = has_lease
        self._broker = broker
        self._consumers = consumers
        self._me = fanout.me
        self._members: dict[GroupKey, PullMember] = {}
        self._joining = KeyedLock[GroupKey]()
        self._joined = Signal()
        self._watches = Counter[str]()
        fanout.serve(Pull, self._pull)
        fanout.serve(SettleLeases, self._settle)
        fanout.serve(ExtendLeases, self._extend)
        fanout.serve(AskLeaseNews, self._news)

    async def run(self) -> None:
        """Remove idle members, which would keep their groups from being deleted, until cancelled."""
        while True:
            if not self._members:
                await self._joined.wait()
            await trio.sleep(_IDLE_S / 4)
            for key, member in list(self._members.items()):
                is_idle = not member.users and trio.current_time() - member.used_s >= _IDLE_S
                if is_idle and not (member.subscription.joined and member.has_leases):
                    self._consumers.leave(self._members.pop(key).subscription, orderly=True)

    async def _pull(self, node: str, request: Pull) -> Pulled:
        self._check_lease()
        key = (request.topic, request.group)
        mode = request.mode or "shared"
        with self._current(key) or await self._join(key, mode, request.start) as member:
            if request.limit or request.serial:
                return Pulled(await member.take(request), ready=False)
            if node == self._me or self._watches[node] < WATCHES_MAX:
                self._watches[node] += 1
                try:
                    await member.watch(node, request.wait_ms / 1000)
                finally:
                    self._watches[node] -= 1
            return Pulled([], ready=member.is_ready())

    async def _settle(self, _node: str, request: SettleLeases) -> LeasesLost:
        key = (request.topic, request.group)
        with self._current(key) or await self._join(
            key, await self._mode(key), "earliest"
        ) as member:
            leader = self._broker.partition(request.topic, request.partition)
            return await member.settle(leader, request)

    async def _extend(self, _node: str, request: ExtendLeases) -> LeasesExtended:
        key = (request.topic, request.group)
        results = {}
        with self._current(key) or await self._join(
            key, await self._mode(key), "earliest"
        ) as member:
            for index, leases in request.leases.items():
                find = partial(self._broker.partition, request.topic, index)
                try:
                    leader = await self._broker.lookup(find)
                    results[index] = await member.settle(leader, request.of_partition(index))
                except NotFound:
                    results[index] = LeasesLost(leases)
                except ChronosError:
                    continue  # The client is told that this partition is unreachable.
        return LeasesExtended(results)

    async def _news(self, _node: str, request: AskLeaseNews) -> LeaseNews:
        self._check_lease()
        members = map(self._members.get, request.groups)
        return LeaseNews([one.news() if one else GroupNews(0, []) for one in members])

    def _check_lease(self) -> None:
        """Refuse a question if another node may be leading, because "nothing" would be a guess."""
        if not self._has_lease():
            raise Overloaded(f"node {self._me} may not lead any partition now; try another node")

    async def _mode(self, key: GroupKey) -> PullMode:
        group = await self._broker.lookup(partial(self._broker.group, *key))
        return pull_mode(key[1], group.mode)

    def _current(self, key: GroupKey) -> PullMember | None:
        member = self._members.get(key)
        return (
            member
            if member and member.subscription.joined and not member.subscription.gone
            else None
        )

    async def _join(self, key: GroupKey, mode: str, start: str | int) -> PullMember:
        """Return a new member of the group, unless another request has just made one."""
        async with self._joining.exclusive(key):
            if (member := self._current(key)) is None:
                await self._broker.lookup(partial(self._broker.topic, key[0]))
                request = m.Subscribe(NO_REQUEST, 0, *key, mode, start, 0, _MEMBER)
                member = PullMember(self._consumers, request, self._clock.monotonic_ms)
                await self._consumers.join(member.subscription, lambda _error: None)
                self._members[key] = member
                self._joined.set()
        return member


def pull_mode(group: str, mode: str) -> PullMode:
    """Return an existing group's mode, or raise Conflict if it cannot be pulled from."""
    if mode in _MODES:
        return _MODES[mode]
    raise Conflict(
        f"group {group!r} has the mode {mode!r}, which assigns partitions to connected consumers;"
        " pull from a 'shared' or 'fair' group, or a 'keyed' one to keep each key's order"
    )
