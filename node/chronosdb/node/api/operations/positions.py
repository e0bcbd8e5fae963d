"""Operations for Kafka clients, which track their own position in a partition's fire order.

They have no native request, so the schemas of their arguments are defined here.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from chronosdb.node.api.access import Action, Permission
from chronosdb.node.api.base_session import BaseSession, Work
from chronosdb.node.api.kafka.fired_log import FiredLog, PositionRange
from chronosdb.node.api.kafka.placing import Origin
from chronosdb.node.api.kafka.producing import (
    Produced,
    Sequenced,
    cancel_elsewhere,
    change_to_cancel,
    produced_effects,
    report_position,
)
from chronosdb.node.api.kafka.routes import Routes
from chronosdb.node.api.kafka.time_search import TimeSearch
from chronosdb.node.api.operation import client_error, operation
from chronosdb.node.api.resources import on_session, on_topic
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.produce import Forwarded
from chronosdb.raft import TopicInfo
from chronosdb.wal import WalError
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.errors import ChronosError, NotFound
from chronosdb.wire.single import single_event

_ONE_PUBLISH: Final = bytes([Verb.PUBLISH])


class _Names(m.Message, frozen=True):
    names: list[str] | None


class _InPartition(m.Message, frozen=True):
    topic: m.Name
    partition: int
    time_ms: int | None
    position: int
    now_ms: int


class _Produce(m.Message, frozen=True):
    topic: m.Name
    partition: int
    batch: memoryview
    verbs: bytes
    sequenced: Sequenced | None
    has_ids: bool
    created_ms: int


def _read_or_consume(session: BaseSession, topic: str, *_: object) -> tuple[Permission]:
    """Return the permission for a fetch. It names no group, so a grant for any group suffices."""
    read = Permission(Action.READ, on_topic(session, topic))
    may_read = session.policy.allows(session.principal, read)
    return (read if may_read else Permission(Action.CONSUME, read.resource),)


class PositionOperations(BaseSession):
    """The `Session` methods that find partition leaders and address events by position."""

    @operation(Action.DESCRIBE, on_session, _Names)
    async def describe_routes(self, names: list[str] | None) -> Routes:
        """Return the nodes' Kafka addresses, and the visible topics among `names` (None: all)."""
        routes = await self._backend.routes.find(names)
        return replace(
            routes, topics=[t for t in routes.topics if self._may_describe_topic(t.name)]
        )

    @operation(Action.DESCRIBE, on_topic, _InPartition)
    async def position_range(self, topic: str, partition: int) -> PositionRange:
        """Return the range of a partition's fired events."""
        return (await self._fired(topic, partition)).positions

    @operation(Action.DESCRIBE, on_topic, _InPartition)
    async def position_at(
        self, topic: str, partition: int, time_ms: int | None, now_ms: int
    ) -> tuple[int, int] | None:
        """Find the first event with a Kafka timestamp from `time_ms` on, or else with the highest.

        Return its position and timestamp. Events that have expired at `now_ms` do not count.
        """
        search = TimeSearch(await self._fired(topic, partition), now_ms)
        return await (search.newest() if time_ms is None else search.first_since(time_ms))

    @operation(Action.ADMINISTER, on_topic, _InPartition)
    async def delete_fired(self, topic: str, partition: int, position: int) -> int:
        """Delete the fired events before a position; return the partition's first position.

        Raises:
            Conflict: the topic is compacted, or a native group still needs one of the events.
        """
        leader = await self._numbered(topic, partition)
        await leader.trimmer.delete_before(min(position, leader.end_position))
        return leader.first_position

    @operation(Action.DESCRIBE, on_session, _Names)
    async def log_sizes(self) -> dict[tuple[str, int], int]:
        """Return the bytes in this node's replicas of the visible topics, by topic and partition."""
        await self._broker.wait_for_deferred()
        sizes = self._broker.log_sizes()
        return {key: nbytes for key, nbytes in sizes.items() if self._may_describe_topic(key[0])}

    @operation(Action.DESCRIBE, on_topic, _InPartition, _read_or_consume)
    async def open_fired(self, topic: str, partition: int, /) -> FiredLog:
        """Return a reader of fired events. Open it again after waiting, to apply revocations."""
        return await self._fired(topic, partition)

    @operation(Action.PUBLISH, on_topic, _Produce, change_to_cancel)
    def submit_produce(
        self,
        topic: str,
        partition: int,
        batch: bytes,
        verbs: bytes,
        sequenced: Sequenced | None,
        /,
        *,
        has_ids: bool = True,
        created_ms: int = 0,
        done: Callable[[Produced], None],
    ) -> Work | None:
        """Queue publishes and cancellations, with one `Verb` per event, on the partition's leader.

        `done` gets the outcome after the commit. If work is returned, the caller must await it
        before it submits the next batch. See `Origin` for `has_ids` and `created_ms`.
        """
        is_plain = sequenced is None and not has_ids and verbs == _ONE_PUBLISH
        events = (single_event(batch) if is_plain else None) or produced_effects(batch, verbs)
        self.policy.charge(len(verbs))
        info = self._topic_with(topic, partition)
        if info.past_splits or self._broker.unopened(topic, partition):
            effects = events if isinstance(events, Effects) else produced_effects(batch, verbs)
            origin = Origin(has_ids, created_ms, self._known_counts)
            return partial(self._place, (topic, partition), effects, sequenced, origin, done)
        leader = self._broker.partition(topic, partition, to_publish=not verbs.strip(_ONE_PUBLISH))
        if isinstance(events, Effects):
            self._produce(info, leader, events, sequenced, done)
        else:
            leader.produce_single(events, partial(report_position, done, leader, 1, None))
        return None

    async def _place(
        self,
        target: tuple[str, int],
        effects: Effects,
        sequenced: Sequenced | None,
        origin: Origin,
        done: Callable[[Produced], None],
    ) -> None:
        """Queue a batch whose partition must be opened first, or whose topic was split."""
        try:
            leader = await self._numbered(*target)
            info = self._broker.topic(leader.id.topic)
            forwarded = await self._backend.placer.forwarded(leader, info, effects, origin)
            self._produce(info, leader, effects, sequenced, done, forwarded=forwarded)
        except (ChronosError, WalError) as error:
            done(client_error(error))

    def _produce(
        self,
        info: TopicInfo,
        leader: Partition,
        effects: Effects,
        sequenced: Sequenced | None,
        done: Callable[[Produced], None],
        *,
        forwarded: Forwarded | None = None,
    ) -> None:
        async def finish_elsewhere() -> None:
            if forwarded is not None:
                await self._backend.placer.wait_for_arrival(leader, forwarded)
            await cancel_elsewhere(self._router, leader, info.partitions, effects)

        outcome = partial(report_position, done, leader, effects.batch.count, finish_elsewhere)
        produce = partial(leader.produce, effects, sequenced, forwarded)
        if forwarded is None:
            produce(outcome)
        else:
            self._broker.effect_gate.submit([info], produce, outcome)

    async def _fired(self, topic: str, index: int) -> FiredLog:
        partition = await self._numbered(topic, index)
        return FiredLog(self._broker.topic(topic), partition)

    async def _numbered(self, topic: str, index: int) -> Partition:
        """Return a partition that this node leads."""
        self._topic_with(topic, index)
        return await self._partition(topic, index)

    def _topic_with(self, topic: str, index: int) -> TopicInfo:
        """Return a topic if it has a partition. Kafka's partition numbers are signed."""
        info = self._broker.topic(topic)
        if not 0 <= index < info.partitions:
            raise NotFound(f"topic {topic!r} has no partition {index}")
        return info
