"""The group members attached to this node, and the partitions that deliver to each.

An `ordered` group assigns each partition to one member (see `Owners`); any other group
delivers every partition to all members. In a cluster a member attaches to several nodes, and this
module covers only the partitions that this node currently leads.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import product
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.locks import GroupLocks
from chronosdb.node.groups.owners import Owners
from chronosdb.node.groups.reports import AttachedMembers, GroupKey
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.groups.tally import Tally
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.delivering.grace import GraceRules
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.raft import ClusterView
from chronosdb.wire.errors import ChronosError, NotFound, Overloaded

logger = logging.getLogger(__name__)

#: Timeout for creating a group in all local partitions; one of them may lack replicas for days.
_OPEN_TIMEOUT_S: Final = 2.0

#: How far back a "latest" group starts, at most, in a partition where it is created late.
_LOOKBACK_MS: Final = 60_000


@dataclass(slots=True)
class _Group:
    topic_id: int
    mode: str
    #: Start position in partitions that lack the group, as requested by the first local member.
    start: str | int
    #: The locally led partitions in which the group is open.
    partitions: dict[int, Partition] = field(default_factory=dict)
    #: Increases when the local members change or the group is reset.
    generation: int = 0
    #: Generation of the metadata assignment that `owners` reflects.
    assignment: int = 0
    members: dict[str, Subscription] = field(default_factory=dict)
    #: The pool of all members. In an ordered group it is empty, and each member has its own.
    pool: Pool = field(default_factory=Pool)
    own_pools: dict[str, Pool] = field(default_factory=dict)
    #: Ordered groups: the owner of each partition.
    owners: dict[int, str] = field(default_factory=dict)

    def add(self, name: str, member: Subscription) -> None:
        self.members[name] = member
        if self.mode == "ordered":
            self.own_pools[name] = Pool([member])
        else:
            self.pool.add(member)
            member.partitions = self.partitions.values()

    def remove(self, name: str) -> None:
        self.own_pools.pop(name, self.pool).remove(self.members.pop(name))


class Consumers:
    """The consumer groups that have members connected to this node."""

    def __init__(self, broker: Broker, owners: Owners, grace_ms: int, reconnect_ms: int) -> None:
        self.grace_rules = GraceRules(grace_ms, reconnect_ms)
        #: The members that have left the node's pings unanswered, as an ordered set.
        self.silent: dict[Subscription, None] = {}
        self._broker = broker
        self._owners = owners
        #: Invariant: every group has members.
        self._groups: dict[GroupKey, _Group] = {}
        self._by_topic: dict[str, dict[GroupKey, _Group]] = {}
        #: By topic id and index. Includes partitions that are paused for lack of a node lease.
        self._led: dict[tuple[int, int], Partition] = {}
        self.tally = Tally()
        self._last_member = 0
        self._last_generation = 0
        #: Held while a group is joined, created, reset or deleted on this node.
        self.changing = KeyedLock[GroupKey]()
        #: Cluster-wide locks that block joins during a reset or deletion.
        self.locks = GroupLocks()
        #: Topics being deleted. A member that joined now would never learn of the deletion.
        self._closed: set[str] = set()
        #: Called when a partition is about to deliver to a group.
        self.on_opened: Callable[[Partition, str], None] = lambda _partition, _group: None

    def next_member_id(self) -> int:
        """Return a member id that this process has not used before."""
        self._last_member += 1
        return self._last_member

    async def join(self, member: Subscription, joined: Outcome) -> None:
        """Add a member to its group, creating the group if necessary.

        The `joined` callback runs before the first delivery. An existing member of the same name is
        replaced: its client reconnected before the old connection was found dead.

        Raises:
            NotFound: no such topic, or the member left before it had joined.
            Conflict: the group has a different mode.
            Overloaded: the group is being reset or deleted, or the topic deleted.
        """
        await self._broker.ensure_dead_letter_topic(member.topic)
        key = (member.topic, member.group)
        async with self.changing.exclusive(key):
            self.locks.check(key)
            opened = await self.open(*key, member.mode, member.start)
            if member.gone:
                raise NotFound(
                    f"subscription {member.subscription} was closed before it joined its group"
                )
            if member.topic in self._closed:
                raise Overloaded(f"topic {member.topic!r} is being deleted; try again")
            name = self._owners.name(member)
            before = self._groups[key].members.get(name) if key in self._groups else None
            if before is not None:
                self.leave(before)
            group = self._group(member, opened)
            member.join()
            group.add(name, member)
            joined(None)
            self._members_changed(key, group)
            for partition in group.partitions.values():
                partition.deliveries.group(member.group).greet([member])
            for partition in self._led_of(member.topic):
                if partition.id.partition not in group.partitions:
                    self._open_in(key, group, partition)

    def _group(self, member: Subscription, opened: Iterable[Partition]) -> _Group:
        """Get or create this node's state for the consumer group that `member` belongs to.

        The partitions in `opened` are added to those that deliver to the group.
        """
        key = (member.topic, member.group)
        topic_id = self._broker.topic(member.topic).id
        group = self._groups.get(key)
        if group is None or group.topic_id != topic_id:
            self._drop(key)  # The topic was deleted and recreated.
            group = self._groups[key] = _Group(topic_id, member.mode, member.start)
            self._by_topic.setdefault(member.topic, {})[key] = group
        group.partitions |= {partition.id.partition: partition for partition in opened}
        return group

    async def open(self, topic: str, group: str, mode: str, start: str | int) -> list[Partition]:
        """Start serving a consumer group in the topic's partitions that this node leads.

        The group is created where it is missing. Return the partitions that now serve it, omitting
        those where creation timed out. Raises the same errors as `join`.
        """
        opened = await self._create(topic, group, mode, start)
        for partition in opened:
            self.open_group(partition, group, mode)
        return opened

    async def create(self, topic: str, group: str, mode: str, start: str | int) -> list[int]:
        """Create a group without a member, as `open` does; return the partitions that have it."""
        async with self.changing.exclusive((topic, group)):
            self.locks.check((topic, group))
            return [one.id.partition for one in await self._create(topic, group, mode, start)]

    async def _create(self, topic: str, group: str, mode: str, start: str | int) -> list[Partition]:
        await self._broker.ensure_open(topic)
        led = self._led_of(topic)
        is_new = await self._broker.put_group(topic, group, mode)
        with trio.move_on_after(_OPEN_TIMEOUT_S):
            while True:
                replies = [
                    (p, _group_created(p, group, start if is_new else self._start(p, group, start)))
                    for p in led
                ]
                failed = [(p, error) for p, reply in replies if (error := await reply.get())]
                before = led
                led = self._led_of(topic)
                is_new = False
                for partition, error in failed:
                    if partition in led:
                        raise error
                # Repeat if leadership changed, or a delayed deletion of the group was committed.
                if led == before and all(group in partition.groups for partition in led):
                    break
        return [p for p in self._led_of(topic) if group in p.groups]

    def open_group(self, partition: Partition, group: str, mode: str) -> None:
        """Open a group in one partition that has it, with or without members."""
        policy = self._broker.retry_policy(partition.id.topic)
        partition.deliveries.open_group(group, policy, mode=mode)
        self.on_opened(partition, group)

    def partitions(self, key: GroupKey) -> list[Partition]:
        """Return the partitions that deliver to a group's local members."""
        found = self._groups.get(key)
        return [] if found is None else list(found.partitions.values())

    def with_work(self, key: GroupKey, *, takes_turn: bool) -> Partition | None:
        """Return the partition whose turn it is to serve a pull, without visiting the idle ones."""
        if (group := self._groups.get(key)) is None:
            return None
        index = group.pool.first_in_backlog(
            lambda at: group.partitions[at].deliveries.has_work(key[1]), takes_turn=takes_turn
        )
        return None if index is None else group.partitions[index]

    @contextmanager
    def closed(self, topic: str) -> Iterator[None]:
        """Keep consumers from joining this topic's groups on this node during the `with` block."""
        self._closed.add(topic)
        try:
            yield
        finally:
            self._closed.discard(topic)

    def check_unlocked(self, key: GroupKey) -> None:
        """Raise Overloaded while a group is being created, reset or deleted."""
        self.locks.check(key)
        if self.changing.is_held(key):
            raise Overloaded(f"group {key[1]!r} of topic {key[0]!r} is being changed; try again")

    def members(self, topic: str, group: str) -> dict[str, Subscription]:
        """Return a group's local members, keyed and sorted by name."""
        found = self._groups.get((topic, group))
        return {} if found is None else dict(sorted(found.members.items()))

    def has_member(self, topic: str, group: str, name: str) -> bool:
        """Tell whether a member of a group is subscribed on this node."""
        found = self._groups.get((topic, group))
        return found is not None and name in found.members

    def all_members(self) -> list[Subscription]:
        """Return the local members of all groups."""
        return [member for group in self._groups.values() for member in group.members.values()]

    def generation(self, topic: str, group: str) -> int:
        """Return the group's generation (assignment counter) on this node; 0 without members."""
        found = self._groups.get((topic, group))
        return 0 if found is None else found.generation

    def advance_generation(self, topic: str, group: str) -> None:
        """Increment a group's generation (assignment counter) after its cursors were reset."""
        found = self._groups.get((topic, group))
        if found is not None:
            found.generation = self._next_generation()

    def groups_with_members(self, topic: str) -> list[str]:
        """Return the names of a topic's groups that have local members."""
        return sorted(name for _, name in self._by_topic.get(topic, ()))

    def attached(self) -> list[AttachedMembers]:
        """Return the local members of all ordered groups, for the report to the Raft leader."""
        return [
            AttachedMembers(*key, sorted(group.members))
            for key, group in sorted(self._groups.items())
            if group.mode == "ordered"
        ]

    def forget(self, topic: str) -> None:
        """Drop the groups of a deleted topic."""
        for name in self.groups_with_members(topic):
            self._drop((topic, name))

    def _drop(self, key: GroupKey) -> None:
        """Drop a group. If it still has members, its topic was deleted: disconnect them."""
        if (group := self._groups.pop(key, None)) is None:
            return
        del self._by_topic[key[0]][key]
        if not self._by_topic[key[0]]:
            del self._by_topic[key[0]]
        for member in group.members.values():
            member.end(f"topic {key[0]!r} was deleted while being consumed")

    def leave(self, *members: Subscription, orderly: bool = False) -> None:
        """Remove members from their groups, so that their unacked events go to the other members.

        `orderly` means that they unsubscribed, and so have not crashed.
        """
        left: dict[GroupKey, list[Subscription]] = {}
        for member in members:
            member.gone = True
            self.silent.pop(member, None)
            key = (member.topic, member.group)
            group = self._groups.get(key)
            name = self._owners.name(member)
            if group is not None and group.members.get(name) is member:
                group.remove(name)
                left.setdefault(key, []).append(member)
        for key, gone in left.items():
            group = self._groups[key]
            self._members_changed(key, group)
            for partition, member in product(group.partitions.values(), gone):
                partition.deliveries.release_member(member.group, member, orderly=orderly)
            if not group.members:
                self._drop(key)

    def count_leases(self, member: Subscription) -> int:
        """Count the events that a member holds in the partitions that this node leads."""
        partitions = self.partitions((member.topic, member.group))
        return sum(partition.deliveries.in_flight(member.group, member) for partition in partitions)

    def evict(self, topic: str, group: str, name: str) -> bool:
        """Disconnect a member, and return whether it was connected to this node."""
        found = [
            member
            for member in self.members(topic, group).values()
            if member.member == name and not member.is_polled
        ]
        for member in found:
            member.is_evicted = True
            self.leave(member)
            member.end(f"the member was evicted from group {group!r}")
        return bool(found)

    def led(self, partition: Partition) -> None:
        """Start delivering to connected consumers from a partition that this node now leads."""
        self._led[partition.id.topic_id, partition.id.partition] = partition
        for key, group in list(self._by_topic.get(partition.id.topic, {}).items()):
            if group.topic_id == partition.id.topic_id:
                self._open_in(key, group, partition)
        # Only an open group knows that such events are running, which a cancel or a split must know.
        for name, saved in partition.groups.items():
            if saved.roster and saved.roster.handover and saved.roster.handover.leases:
                with suppress(NotFound):
                    mode = self._broker.group(partition.id.topic, name).mode
                    if partition.deliveries.opened_group(name) is None:
                        self.open_group(partition, name, mode)

    def deposed(self, partition: Partition) -> None:
        """Stop serving a partition; its next leader asks the members for their leases."""
        index = partition.id.partition
        if self._leads(partition):
            del self._led[partition.id.topic_id, index]
        for key, group in self._by_topic.get(partition.id.topic, {}).items():
            if group.partitions.get(index) is partition:
                del group.partitions[index]
                partition.deliveries.set_members(key[1], Pool(), joined=False)
                self._assign(key, group, changed=())

    async def run(self, metadata: Metadata) -> None:
        """Apply metadata changes until cancelled. Needed only in a cluster."""
        while True:
            changed = metadata.changed
            for key, mode, start in self._apply_metadata(metadata.view):
                logger.warning(
                    "recreating deleted group %s of topic %s: it still has members", key[1], key[0]
                )
                with suppress(ChronosError):
                    async with self.changing.exclusive(key):
                        await self.open(*key, mode, start)
            await changed.wait()

    def _apply_metadata(self, view: ClusterView) -> list[tuple[GroupKey, str, str | int]]:
        """Update this node's consumer groups to match the cluster metadata.

        Groups of deleted topics are dropped, and new partition assignments take effect.

        Return (key, mode, start) for each deleted group that still has members on this node. The
        caller recreates those groups.
        """
        orphans = []
        for key, group in list(self._groups.items()):
            topic = view.topics.get(key[0])
            info = view.groups.get(key)
            if topic is None or topic.id != group.topic_id:
                self._drop(key)
            elif info is None:
                orphans.append((key, group.mode, group.start))
            elif info.mode != group.mode:
                self._evict_members(key, group)
            elif group.mode == "ordered" and info.generation != group.assignment:
                group.assignment = info.generation
                self._assign(key, group)
        return orphans

    def _evict_members(self, key: GroupKey, group: _Group) -> None:
        """Disconnect the members of a group recreated with a different mode.

        Otherwise this node would keep using the old mode, even for the new group's members.
        """
        for member in list(group.members.values()):
            self.leave(member)
            member.end(f"group {key[1]!r} was deleted and recreated with another mode")

    def _leads(self, partition: Partition) -> bool:
        return self._led.get((partition.id.topic_id, partition.id.partition)) is partition

    def _led_of(self, topic: str) -> list[Partition]:
        """Return the partitions of a topic that this node leads; raise NotFound if it is gone."""
        info = self._broker.topic(topic)
        found = (self._led.get((info.id, index)) for index in range(info.partitions))
        return [partition for partition in found if partition is not None]

    def _open_in(self, key: GroupKey, group: _Group, partition: Partition) -> None:
        """Start delivering a partition's events to a group, creating its cursor if needed."""

        def on_created(error: ChronosError | None) -> None:
            if error is not None:
                logger.warning(
                    "cannot open group %s in partition %s: %s", key[1], partition.id, error
                )
            elif self._groups.get(key) is group and self._leads(partition):
                # If the topic was just deleted, the group is about to be dropped.
                with suppress(NotFound):
                    self.open_group(partition, key[1], group.mode)
                    group.partitions[partition.id.partition] = partition
                    self._assign(key, group, changed=[partition.id.partition])
                    partition.deliveries.group(key[1]).greet(group.members.values())

        try:
            partition.create_group(key[1], self._start(partition, key[1], group.start), on_created)
        except ChronosError as error:
            on_created(error)

    def _start(self, partition: Partition, group: str, start: str | int) -> str | int:
        """Return where an existing consumer group should start in a partition that is new to it.

        "latest" is replaced by the group's creation time, within a lookback limit. Otherwise the
        group would miss the events published before its members connected to this node.
        """
        if start == "latest":
            with suppress(NotFound):  # The group was deleted and is being recreated.
                created_ms = self._broker.group(partition.id.topic, group).created_ms
                return max(created_ms, partition.last_record_ms - _LOOKBACK_MS)
        return start

    def _members_changed(self, key: GroupKey, group: _Group) -> None:
        group.generation = self._next_generation()
        self._assign(key, group)
        if group.mode == "ordered":
            self._owners.members_changed()

    def _assign(self, key: GroupKey, group: _Group, changed: Iterable[int] | None = None) -> None:
        """Give the `changed` partitions (default: all), and those with new owners, their members."""
        indices = set(group.partitions if changed is None else changed)
        if group.mode == "ordered":
            indices |= self._choose_owners(key, group)
        for index in sorted(indices):
            pool = group.own_pools[group.owners[index]] if index in group.owners else group.pool
            group.partitions[index].deliveries.set_members(key[1], pool, joined=bool(group.members))

    def _choose_owners(self, key: GroupKey, group: _Group) -> set[int]:
        """Update an ordered group's owners, and return the partitions whose owner has changed."""
        before = group.owners
        indices = sorted(group.partitions)
        owners = self._owners.of(*key, partitions=indices, members=group.members, current=before)
        group.owners = dict(owners)
        owned: dict[str, list[Partition]] = {name: [] for name in before.values()}
        for index, name in owners.items():
            owned.setdefault(name, []).append(group.partitions[index])
        for name, partitions in owned.items():
            if name in group.members:
                group.members[name].partitions = partitions
        return {index for index in indices if before.get(index) != owners.get(index)}

    def _next_generation(self) -> int:
        self._last_generation += 1
        return self._last_generation


def _group_created(
    partition: Partition, name: str, start: str | int
) -> Future[ChronosError | None]:
    reply = Future[ChronosError | None]()
    try:
        partition.create_group(name, start, reply.set)
    except ChronosError as error:
        reply.set(error)
    return reply
