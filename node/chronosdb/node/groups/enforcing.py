"""Applies the groups' stored controls to the deliveries of this node.

A paused or limited group has one `Regulator` on each node. The leader of the topic's partition 0
keeps the group's `Quota`, and each regulator that has work asks it for a share. Without that
leader, a limited group gets nothing. A quota is not stored: a new leader waits until the topic's
other leaders have reported their leases, or else until the former shares have expired.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import QUOTA
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.controls import controls_of, in_force
from chronosdb.node.groups.priority_topics import queue_topic
from chronosdb.node.groups.reports import GroupKey
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.delivering.regulator import Regulator
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.raft import NO_LEADER, GroupInfo, SortedMap, TopicInfo
from chronosdb.sched import Census, Demand, KeyLimits, Limits, Quota, Share
from chronosdb.sched.quota import SHARE_MS
from chronosdb.wire.errors import ChronosError, Overloaded

#: A new leader waits at most this long: former shares expire, and nodes report their leases.
_TAKEOVER_MS: Final = SHARE_MS + 500
#: The least time between a regulator's requests, so that each serves a batch under load.
_SPACING_S: Final = 0.002
#: The pause after a request has failed, as while partition 0 changes its leader.
_RETRY_MS: Final = 100


@dataclass(slots=True)
class _Keeper:
    """The quotas of a topic whose partition 0 this node leads."""

    partition: Partition
    since_ms: float
    quotas: dict[str, Quota] = field(default_factory=dict)


class ControlEnforcer:
    """The regulators and quotas of one node. A group without controls has neither."""

    def __init__(
        self,
        me: str,
        broker: Broker,
        metadata: Metadata,
        consumers: Consumers,
        *,
        agenda: Agenda,
        clock: Clock,
    ) -> None:
        self._me = me
        self._broker = broker
        self._metadata = metadata
        self._consumers = consumers
        self._agenda = agenda
        #: The groups that have controls, as last applied, and the metadata that they came from.
        self._controlled: dict[GroupKey, GroupInfo] = {}
        self._seen: SortedMap[GroupKey, GroupInfo] = SortedMap()
        #: The groups of each Celery or Django queue's priorities, as ordered sets.
        self._priorities: dict[GroupKey, dict[GroupKey, None]] = {}
        self._regulators: dict[GroupKey, Regulator] = {}
        self._keepers: dict[str, _Keeper] = {}
        #: The last census that each regulator's quota has got, and the topics as last followed.
        self._reported: dict[GroupKey, Census] = {}
        self._topics: Mapping[str, TopicInfo] = {}
        #: Numbers this node's requests, also across restarts.
        self._numbers = count(max(0, clock.now_ms()) * 1000)
        self._nursery: trio.Nursery | None = None
        consumers.on_opened = self._opened
        broker.router.serve(f.AskQuota, self._serve, QUOTA)

    def led(self, partition: Partition) -> None:
        """Start keeping a topic's quotas, if this is its first partition."""
        if partition.id.partition == 0:
            self._keepers[partition.id.topic] = _Keeper(partition, _now_ms())

    def deposed(self, partition: Partition) -> None:
        """Stop keeping the quotas that belong to a partition."""
        if self._keeper(partition) is not None:
            del self._keepers[partition.id.topic]

    def _keeper(self, partition: Partition) -> _Keeper | None:
        keeper = self._keepers.get(partition.id.topic)
        return keeper if keeper is not None and keeper.partition is partition else None

    async def run(self) -> None:
        """Apply changes of controls, and host the tasks that renew shares, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    changed = self._metadata.changed
                    self._refresh()
                    self._follow_leaders()
                    await changed.wait()
            finally:
                self._nursery = None

    def _refresh(self) -> None:
        groups = self._metadata.view.groups
        if groups is self._seen:
            return
        before, self._seen = self._seen, groups
        for key in self._affected(groups.changed_items(before)):
            if (info := groups.get(key)) is not None:
                info = in_force(info, groups)
            if info is not None and (info.controls or info.paused_ms):
                self._controlled[key] = info
            elif self._controlled.pop(key, None) is None:
                continue
            self._apply(key)
            if key not in self._regulators and (keeper := self._keepers.get(key[0])) is not None:
                keeper.quotas.pop(key[1], None)

    def _follow_leaders(self) -> None:
        topics = self._metadata.view.topics
        before, self._topics = self._topics, topics
        for key in self._regulators if topics is not before else ():
            if topics.get(key[0]) is not before.get(key[0]):
                self._report(key)

    def _report(self, key: GroupKey) -> None:
        """Ask for a share even without work, so that the quota need not wait for this node."""
        if self._has_news(key):
            self._renew(key, self._regulators[key])

    def _census(self, key: GroupKey) -> Census:
        if (info := self._metadata.view.topics.get(key[0])) is None:
            return Census()
        opened = self._consumers.partitions(key)
        is_complete = len(opened) == info.leaders.count(self._me) and all(
            one.id.partition < info.partitions and info.leaders[one.id.partition] == self._me
            for one in opened
        )
        return Census(sum(info.epochs), is_complete)

    def _affected(
        self, changes: Iterable[tuple[GroupKey, GroupInfo | None, GroupInfo | None]]
    ) -> list[GroupKey]:
        """Return the groups that have changed, and the priorities of those that are queues."""
        affected: dict[GroupKey, None] = {}
        for key, _, info in changes:
            affected[key] = None
            affected.update(self._priorities.get(key, {}))
            queue = queue_topic(*key), key[1]
            if queue == key:
                continue
            if info is not None:
                self._priorities.setdefault(queue, {})[key] = None
            elif queue in self._priorities:
                self._priorities[queue].pop(key, None)
                if not self._priorities[queue]:
                    del self._priorities[queue]
        return list(affected)

    def _apply(self, key: GroupKey) -> None:
        info = self._controlled.get(key)
        regulator = self._regulators.get(key)
        limits = _limits(info)
        paused = info is not None and bool(info.paused_ms)
        is_changed = (limits, paused) != (
            (regulator.limits, regulator.paused) if regulator else (Limits(), False)
        )
        if is_changed:
            regulator = regulator or self._regulators.setdefault(
                key, Regulator(self._agenda, partial(self._renew, key))
            )
            regulator.configure(limits, paused=paused)
            if limits == Limits() and not paused:
                del self._regulators[key]
                self._reported.pop(key, None)
        for partition in self._consumers.partitions(key):
            self._apply_controls(partition, key)
            group = partition.deliveries.opened_group(key[1])
            if is_changed and key in self._regulators and group is not None:
                group.empty_buffers()  # Buffered events would escape the controls.

    def _opened(self, partition: Partition, group: str) -> None:
        self._refresh()  # `run` may not have seen the latest metadata yet.
        self._apply_controls(partition, (partition.id.topic, group))
        if (
            partition.id.topic,
            group,
        ) in self._regulators:  # The partition is listed after this call.
            self._agenda.soon(partial(self._report, (partition.id.topic, group)))

    def _apply_controls(self, partition: Partition, key: GroupKey) -> None:
        info = self._controlled.get(key)
        settings = info.controls if info else {}
        partition.deliveries.apply_controls(
            key[1], settings, self._regulators.get(key), _key_limits(info)
        )

    def _renew(self, key: GroupKey, regulator: Regulator) -> None:
        regulator.changed.set()
        if not regulator.is_renewing and self._nursery is not None:
            regulator.is_renewing = True
            self._nursery.start_soon(self._keep_share, key, regulator)

    async def _keep_share(self, key: GroupKey, regulator: Regulator) -> None:
        """Renew a regulator's share until it has reported that it needs none."""
        while self._regulators.get(key) is regulator:
            limits = regulator.limits
            asked_s = trio.current_time()
            demand = regulator.surrender()
            share = await self._ask(key, regulator, demand)
            if regulator.limits == limits:
                regulator.accept(demand, share, asked_s + SHARE_MS / 1000)
            if not (demand.leased or demand.wanted or regulator.has_demand or self._has_news(key)):
                break
            await trio.sleep(_SPACING_S)
            with trio.move_on_after(share.renew_ms / 1000 - _SPACING_S):
                await regulator.changed.wait()
        regulator.is_renewing = False

    def _has_news(self, key: GroupKey) -> bool:
        """Tell whether the quota may be waiting for this node's census."""
        regulator = self._regulators.get(key)
        if regulator is None or regulator.limits == Limits() or not self._consumers.partitions(key):
            return False
        census = self._census(key)
        return census.is_complete and census != self._reported.get(key)

    async def _ask(self, key: GroupKey, regulator: Regulator, demand: Demand) -> Share:
        census = self._census(key)
        request = f.AskQuota(*key, self._me, next(self._numbers), *demand, *census)
        try:
            reply = await self._broker.router.call(request)
        except ChronosError:
            return Share(renew_ms=_RETRY_MS)
        if self._regulators.get(key) is regulator:
            self._reported[key] = census
        if regulator.counts_moved and self._census(key) == (reply.counted_epochs, True):
            regulator.forget_moved()
        return Share(reply.slots, reply.tokens, reply.renew_ms, reply.spare)

    async def _serve(self, partition: Partition, request: f.AskQuota) -> f.QuotaGranted:
        self._refresh()
        regulator = self._regulators.get((request.topic, request.group))
        keeper = self._keeper(partition)
        if regulator is None or keeper is None or regulator.limits == Limits():
            raise Overloaded(f"this node has no limits of group {request.group!r}; try again")
        now_ms = _now_ms()
        info = self._broker.topic(request.topic)
        named = set(info.leaders)
        leaders = {self._me, *named} - {NO_LEADER}
        if request.group not in keeper.quotas:
            opens_ms = now_ms if len(leaders) == 1 else keeper.since_ms + _TAKEOVER_MS
            keeper.quotas[request.group] = Quota(now_ms, opens_ms)
        demand = Demand(request.leased, request.wanted, request.unused)
        quota = keeper.quotas[request.group]
        quota.leaders = len(leaders)
        quota.note(request.node, Census(request.epochs, request.is_complete))
        epochs = sum(info.epochs)
        is_settled = quota.settle(named, epochs, now_ms)
        share = quota.ask(request.node, request.number, demand, regulator.limits, now_ms)
        return f.QuotaGranted(*share, epochs if is_settled else 0)


def _key_limits(info: GroupInfo | None) -> KeyLimits:
    if info is None:
        return KeyLimits()
    controls = controls_of(info)
    return KeyLimits(controls.key_rate, controls.key_concurrency)


def _limits(info: GroupInfo | None) -> Limits:
    if info is None:
        return Limits()
    controls = controls_of(info)
    return Limits(controls.rate, controls.concurrency)


def _now_ms() -> float:
    return trio.current_time() * 1000
