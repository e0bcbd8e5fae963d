"""The consumer group state on this node: connected members, and progress in local partitions."""

from collections.abc import Collection, Sequence
from functools import partial

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.coordinator import Coordinator
from chronosdb.node.groups.kafka.values import MemberInfo
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.partition.delivering.dispatcher import Progress
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import GroupPart, GroupParts
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.wire.messages import GroupInfo, GroupMember, GroupMove, GroupPartition


class LocalGroups:
    """Reads and changes group state on this node. Callers check that the group exists."""

    def __init__(
        self, broker: Broker, consumers: Consumers, coordinator: Coordinator, clock: Clock
    ) -> None:
        self._broker = broker
        self._consumers = consumers
        self._coordinator = coordinator
        self._clock = clock

    def member_names(self, topic: str, name: str) -> list[str]:
        """Return the names of a group's native or Kafka members on this node."""
        kafka = self._coordinator.members(topic, name)
        return [*self._consumers.members(topic, name), *(member.member_id for member in kafka)]

    def parts(self, topic: str) -> GroupParts:
        """Return this node's share of the members and lag of each consumer group of a topic.

        Raises NotFound or Overloaded.
        """
        led = self._broker.led_partitions(topic)
        groups = [self._part(topic, info.group, led) for info in self._broker.groups(topic)]
        relaying = self._broker.relay.is_relaying(topic)
        return GroupParts([partition.id.partition for partition in led], groups, relaying)

    def _part(self, topic: str, name: str, led: Sequence[Partition]) -> GroupPart:
        rows = [progress for _, progress in _progress(led, name)]
        return GroupPart(
            name,
            self.member_names(topic, name),
            sum(row.lag for row in rows),
            sum(row.leased for row in rows),
            sum(row.retrying for row in rows),
        )

    def describe(self, topic: str, name: str) -> GroupInfo:
        """Describe the local part of a group, leaving its mode and creation time empty.

        Raises:
            NotFound: no such topic.
            CorruptRecord: a stored event is corrupt.
        """
        led = self._broker.led_partitions(topic)
        now_ms = self._clock.now_ms()
        known = {partition.id.partition for partition in led}
        members = [_member(m, led) for m in self._consumers.members(topic, name).values()]
        generation = self._consumers.generation(topic, name)
        if kafka := self._coordinator.members(topic, name):
            members = [_kafka_member(number, m, topic) for number, m in enumerate(kafka, 1)]
            generation = self._coordinator.generation(name)
        return GroupInfo(
            topic,
            name,
            mode="",  # type: ignore[arg-type]  # Merging the parts fills it in.
            created_ms=0,
            generation=generation,
            partitions=[_row(partition, at, now_ms) for partition, at in _progress(led, name)],
            members=members,
            unknown=[p for p in range(self._broker.topic(topic).partitions) if p not in known],
        )

    def moves(
        self, topic: str, name: str, to: str | int, partitions: Collection[int]
    ) -> list[tuple[Partition, GroupMove]]:
        """Return how a reset would move a consumer group's cursors, without changing them.

        Only partitions that this node leads are included.
        """
        moves = []
        for partition in self._led(topic, partitions):
            at = partition.deliveries.progress(name)
            end = partition.end_position
            position = partition.start_position(to)
            old = position if at is None else at.low
            lag = partition.events.visible.count(position, end)
            move = GroupMove(partition.id.partition, old, position, lag)
            moves.append((partition, move))
        return moves

    async def reset(
        self, topic: str, name: str, to: str | int, partitions: Collection[int]
    ) -> list[GroupMove]:
        """Durably reset a group's cursors in those of `partitions` that this node leads.

        The caller must keep consumers from joining the group meanwhile.
        """
        moves = self.moves(topic, name, to, partitions)
        for partition, move in moves:
            await await_callback(partial(partition.reset_group, name, move.new_position))
        self._consumers.advance_generation(topic, name)
        return [move for _, move in moves]

    async def end(self, topic: str, name: str, partitions: Collection[int]) -> list[int]:
        """Durably delete a consumer group's state in the given partitions.

        Partitions that another node leads are skipped. Return the numbers of the changed
        partitions. The caller must keep consumers from joining meanwhile.
        """
        led = self._led(topic, partitions)
        for partition in led:
            await await_callback(partial(partition.end_group, name))
        return [partition.id.partition for partition in led]

    def _led(self, topic: str, partitions: Collection[int]) -> list[Partition]:
        led = self._broker.led_partitions(topic)
        return [p for p in led if p.id.partition in partitions]


def _progress(partitions: Sequence[Partition], name: str) -> list[tuple[Partition, Progress]]:
    """Return the group's progress in each partition that has the group."""
    found = [(partition, partition.deliveries.progress(name)) for partition in partitions]
    return [(partition, at) for partition, at in found if at is not None]


def _row(partition: Partition, at: Progress, now_ms: int) -> GroupPartition:
    lag_ms = 0
    if at.lag:
        [due_ms] = partition.events.reader().fired([(at.oldest, at.oldest + 1)]).due_ms.tolist()
        lag_ms = max(0, now_ms - due_ms)
    return GroupPartition(
        partition.id.partition,
        at.low,
        at.end,
        at.lag,
        lag_ms,
        at.leased,
        at.retrying,
        at.since_ms,
        at.look_ahead_full,
        at.limited_keys,
    )


def _kafka_member(number: int, member: MemberInfo, topic: str) -> GroupMember:
    partitions = sorted(member.assignment.partitions.get(topic, ()))
    return GroupMember(
        number, member.client_id, partitions, 0, 0, member.member_id, member.client_host
    )


def _member(member: Subscription, partitions: Sequence[Partition]) -> GroupMember:
    return GroupMember(
        member.id,
        member.client,
        sorted(partition.id.partition for partition in member.partitions),
        member.credits,
        # The member may still hold deliveries of a partition that was reassigned.
        sum(p.deliveries.in_flight(member.group, member) for p in partitions),
        member.member,
        member.worker.host,
        member.worker.pid,
    )
