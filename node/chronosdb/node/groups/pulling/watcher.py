"""Tells pulling workers when to renew early, so that they can otherwise renew rarely.

Only a renewal reveals a stop, a reset or a new leader to a client without a connection. A *watch* is
a long poll that ends when one of those may concern its worker. While this node has watches, it asks
each leader twice a second, in one request for all groups and workers.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.stateless_messages import (
    MAX_LEASE_WATCHES,
    AskLeaseNews,
    GroupNews,
    LeaseNews,
    WatchLeases,
)
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound

#: A stop must reach its handler within a second, and takes a renewal after the watch has ended.
_POLL_MS: Final = 500


@dataclass(slots=True)
class _Watched:
    """The watches of one group, and what this node last saw of the group."""

    leaders: set[str]
    #: The worker of each watch, by the watch's result: whether this node could follow the leaders.
    watches: dict[Future[bool], m.WorkerInfo] = field(default_factory=dict)
    versions: dict[str, int] = field(default_factory=dict)

    def note(self, node: str, news: GroupNews) -> None:
        """End the watches that a leader's answer concerns."""
        if self.versions.get(node, news.version) != news.version:
            self.end(is_followed=True)
        elif news.stopping:
            self.end(is_followed=True, only=set(news.stopping))
        self.versions[node] = news.version

    def end(self, *, is_followed: bool, only: set[m.WorkerInfo] | None = None) -> None:
        """End all watches, or `only` those of some workers."""
        for result, worker in self.watches.items():
            if not result.is_set and (only is None or worker in only):
                result.set(is_followed)


class LeaseWatcher:
    """Serves the watches of this node's clients."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, life: LifeCycle, grace_ms: int
    ) -> None:
        self._life = life
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._grace_ms = grace_ms
        self._groups: dict[GroupKey, _Watched] = {}
        self._count = 0
        self._begun = Signal()

    async def watch(self, request: WatchLeases) -> int:
        """Wait for news of a worker's leases, and return how rarely a watching worker may renew.

        That is 60 % of the lease grace, which leaves the rest for finding a new leader. It is
        0 if this node is stopping or has too many watches, or a leader does not answer it in time.
        """
        key = (request.topic, request.group)
        await self._broker.lookup(partial(self._broker.group, *key))
        if self._count >= MAX_LEASE_WATCHES:
            return 0
        group = self._groups.setdefault(key, _Watched(self._leaders(request.topic)))
        result = Future[bool]()
        group.watches[result] = request.worker
        self._count += 1
        self._begun.set()
        try:
            with self._life.long_poll(request.wait_ms / 1000):
                if not await result.get():
                    return 0
            return 0 if self._life.is_stopping else self._grace_ms * 3 // 5
        finally:
            self._count -= 1
            del group.watches[result]
            if not group.watches:
                del self._groups[key]

    async def run(self) -> None:
        """Poll the leaders of the watched groups, until cancelled."""
        while True:
            while not self._groups:
                await self._begun.wait()
            async with trio.open_nursery() as nursery:
                for node, groups in sorted(self._follow_leaders().items()):
                    nursery.start_soon(self._ask, node, groups)
                await trio.sleep(_POLL_MS / 1000)

    def _follow_leaders(self) -> dict[str, dict[GroupKey, _Watched]]:
        """Return the watched groups by leader, and end the watches of those with other leaders."""
        led = defaultdict[str, dict[GroupKey, _Watched]](dict)
        for key, group in self._groups.items():
            leaders = self._leaders(key[0])
            if leaders != group.leaders:
                group.leaders = leaders
                group.end(is_followed=True)
            for node in leaders:
                led[node][key] = group
        return led

    def _leaders(self, topic: str) -> set[str]:
        try:
            return self._broker.router.leaders(topic)
        except NotFound:
            return set()

    async def _ask(self, node: str, groups: dict[GroupKey, _Watched]) -> None:
        question = AskLeaseNews(list(groups))
        try:
            answer = await self._fanout.request(node, question, LeaseNews, within_ms=_POLL_MS)
        except ChronosError as error:
            drop_frames(error)
            for group in groups.values():
                group.end(is_followed=False)
        else:
            for group, news in zip(groups.values(), answer.groups, strict=False):
                group.note(node, news)
