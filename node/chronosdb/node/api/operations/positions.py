"""Operations for Kafka clients, which track their own position in a partition's fire order.

They have no native request, so the schemas of their arguments are defined here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from chronosdb.node.api.access import Action, Permission
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.kafka.fired_log import FiredLog, PositionRange
from chronosdb.node.api.kafka.placing import Origin
from chronosdb.node.api.kafka.producing import (
    Sequenced,
    cancel_elsewhere,
    change_to_cancel,
    first_position,
    produced_effects,
)
from chronosdb.node.api.kafka.routes import Routes
from chronosdb.node.api.kafka.time_search import TimeSearch
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_session, on_topic
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.runtime.future import Future
from chronosdb.raft import FeatureLevel
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound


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
        require_level(self._backend.metadata.view, FeatureLevel.V2, "deleting records")
        leader = await self._numbered(topic, partition)
        await leader.trimmer.delete_before(min(position, leader.end_position))
        return leader.first_position

    @operation(Action.DESCRIBE, on_session, _Names)
    async def log_sizes(self) -> dict[tuple[str, int], int]:
        """Return the bytes in this node's replicas of the visible topics, by topic and partition."""
        sizes = self._broker.log_sizes()
        return {key: nbytes for key, nbytes in sizes.items() if self._may_describe_topic(key[0])}

    @operation(Action.DESCRIBE, on_topic, _InPartition, _read_or_consume)
    async def open_fired(self, topic: str, partition: int, /) -> FiredLog:
        """Return a reader of fired events. Open it again after waiting, to apply revocations."""
        return await self._fired(topic, partition)

    @operation(Action.PUBLISH, on_topic, _Produce, change_to_cancel)
    async def submit_produce(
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
    ) -> Callable[[], Awaitable[int | None]]:
        """Queue publishes and cancellations, with one `Verb` per event, on the partition's leader.

        The returned function waits for the commit. Its result is the first event's position, or
        None unless all events fired immediately and in order. See `Origin` for the last two
        arguments.
        """
        self._require(m.Replace, "producing with a Kafka client")
        effects = produced_effects(batch, verbs)
        count = effects.batch.count
        self.policy.charge(count)
        leader = await self._numbered(topic, partition)
        info = self._broker.topic(topic)
        placer = self._backend.placer
        origin = Origin(has_ids, created_ms, self._known_counts)
        forwarded = await placer.forwarded(leader, info, effects, origin)
        outcome = Future[Placement | ChronosError]()
        produce = partial(leader.produce, effects, sequenced, forwarded)
        if forwarded is None:
            produce(outcome.set)
        else:
            self._broker.effect_gate.submit([info], produce, outcome.set)

        async def stored() -> int | None:
            if isinstance(placement := await outcome.get(), ChronosError):
                raise placement
            if forwarded is not None:
                await placer.wait_for_arrival(leader, forwarded)
            if placement.offsets is None:
                return await first_position(leader, placement.first_offset, count)
            await cancel_elsewhere(self._router, leader, info.partitions, effects)
            return None

        return stored

    async def _fired(self, topic: str, index: int) -> FiredLog:
        partition = await self._numbered(topic, index)
        return FiredLog(self._broker.topic(topic), partition)

    async def _numbered(self, topic: str, index: int) -> Partition:
        """Return a partition that this node leads. Kafka's partition numbers are signed."""
        if not 0 <= index < self._broker.topic(topic).partitions:
            raise NotFound(f"topic {topic!r} has no partition {index}")
        return await self._partition(topic, index)
