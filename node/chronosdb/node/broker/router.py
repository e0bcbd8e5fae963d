"""Routes requests to a partition's leader: dead letters, schedule events and client requests."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeVar, cast

import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS, Fanout
from chronosdb.node.runtime.future import await_callback
from chronosdb.raft import TopicInfo
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotLeader, Overloaded, Timeout

#: The limit of each of the two request classes. A peer serves 512 at a time for all nodes.
_CONCURRENT_REQUESTS: Final = 64

A = TypeVar("A", bound=m.Message)
T = TypeVar("T")


class Topics(Protocol):
    """The part of the broker that the router uses."""

    def topic(self, name: str) -> TopicInfo:
        """Return a topic. Raises NotFound."""
        ...

    def partition(self, topic: str, index: int, expected_count: int = 0) -> Partition:
        """Return a partition that this node leads; see `Broker.partition` for the errors."""
        ...

    async def ensure_open(self, topic: str, index: int | None = None) -> None:
        """Open partitions on first use. Raises ChronosError."""
        ...


class Router:
    """Sends each request to the leader of its partition, on this node or another."""

    def __init__(self, topics: Topics, fanout: Fanout) -> None:
        self._topics = topics
        self._fanout = fanout
        # Separate limits keep client traffic from delaying schedules and dead letters.
        self._internal = trio.CapacityLimiter(_CONCURRENT_REQUESTS)
        self._forwarded = trio.CapacityLimiter(_CONCURRENT_REQUESTS)
        fanout.serve(m.Publish, self._serve_publish)
        fanout.serve(m.Change, self._serve_change)

    def here(self, topic: str, index: int, expected_count: int = 0) -> Partition | None:
        """Return the partition if this node leads it, or None if another node does.

        Raises:
            NotFound: no such topic or partition, or the partition count is not `expected_count`.
            Overloaded: the partition has no leader.
        """
        try:
            return self._topics.partition(topic, index, expected_count)
        except NotLeader:
            return None

    async def publish(self, topic: str, index: int, batch: EventBatch) -> None:
        """Publish events that the node itself creates, such as dead letters.

        Waits for at least a quorum of replicas, even if the topic's `acks` setting asks for less.

        Raises:
            ChronosError: the batch may or may not have been stored.
        """
        await self._topics.ensure_open(topic, index)
        partition = self.here(topic, index)
        if partition is None:
            message = m.Publish(f.NO_REQUEST, topic, index, batch.blob)
            await self.request(topic, index, message, m.Published)
        else:
            await self.published(partition, batch)

    def publish_here(
        self, partition: Partition, batch: EventBatch, outcome: PublishOutcome
    ) -> None:
        """Queue a publish to a partition that this node leads; call `outcome` with the result.

        This is for events that the node itself creates, such as dead letters.
        """
        settings = self._topics.topic(partition.id.topic).settings
        leader_only = settings.get("acks") == Acks.LEADER
        partition.publish(batch, outcome, Acks.QUORUM if leader_only else None)

    async def published(self, partition: Partition, batch: EventBatch) -> Placement:
        """Publish a batch to a local partition, wait until it is stored and return its offsets.

        This is for events that the node itself creates. Raises ChronosError on failure.
        """
        return await await_callback_in_time(partial(self.publish_here, partition, batch))

    async def change(self, topic: str, index: int, message_id: bytes, due_ms: int | None) -> Change:
        """Reschedule an event, or cancel it if `due_ms` is None.

        Raises:
            ChronosError: the change may or may not have been applied.
        """
        partition = self.here(topic, index)
        if partition is None:
            message = m.Change(f.NO_REQUEST, topic, index, message_id, due_ms)
            reply = await self.request(topic, index, message, m.Changed)
            return cast("Change", reply.outcome)
        return await await_callback_in_time(partial(partition.change, message_id, due_ms))

    async def request(self, topic: str, index: int, message: m.Message, response: type[A]) -> A:
        """Send an internal request to a partition's remote leader. Raises ChronosError."""
        leader = self.remote_leader(topic, index)
        async with self._internal:
            return await self._fanout.request(leader, message, response)

    async def forward(
        self,
        message: f.ForwardPublish
        | f.ForwardTransact
        | f.RetryLetters
        | m.Replace
        | m.Get
        | m.Change,
        response: type[A],
    ) -> A:
        """Send a client's request to a remote leader. The timeout includes time spent queued."""
        leader = self.remote_leader(message.topic, message.partition)
        with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
            async with self._forwarded:
                return await self._fanout.request(leader, message, response)
        raise timeout_error()

    def remote_leader(self, topic: str, index: int) -> str:
        """Return the other node that leads a partition. Raises Overloaded if there is none."""
        leader = self._topics.topic(topic).leaders[index]
        if leader in {"", self._fanout.me}:
            raise Overloaded(f"partition {index} of topic {topic!r} has no leader now; try again")
        return leader

    async def _serve_publish(self, _peer: str, message: m.Publish) -> m.Published:
        # Skip the publish limits: a dead letter has more headers than the original event.
        batch = EventBatch(message.batch)
        await self.published(self._topics.partition(message.topic, message.partition), batch)
        return m.Published(f.NO_REQUEST, 0)

    async def _serve_change(self, _peer: str, message: m.Change) -> m.Changed:
        partition = self._topics.partition(message.topic, message.partition, message.partitions)
        outcome = await await_callback(
            partial(partition.change, message.message_id, message.due_ms)
        )
        return m.Changed(f.NO_REQUEST, outcome)


async def await_callback_in_time(submit: Callable[[Callable[[T | ChronosError], None]], None]) -> T:
    """Call `submit` with a callback, and wait for the result passed to that callback.

    The wait has a timeout, because a partition with too few in-sync replicas may never respond.

    Raises:
        Timeout: the request may still complete later.
    """
    with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
        return await await_callback(submit)
    raise timeout_error()


def timeout_error() -> Timeout:
    """Return the error for a partition that did not respond in time."""
    return Timeout(
        f"a partition did not respond within {RESPONSE_TIMEOUT_MS} ms; check its replicas"
    )
