"""Publishing and changing events wherever their partition is led: here, or by a node that is asked.

For what a node does of its own accord: dead letters, schedules. Clients find the leader themselves.
"""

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

#: Questions to other nodes at one time: a peer answers 512 at a time, and has others to response.
_CONCURRENT_REQUESTS: Final = 64

A = TypeVar("A", bound=m.Message)
T = TypeVar("T")


class Topics(Protocol):
    """What is needed of the broker."""

    def topic(self, name: str) -> TopicInfo:
        """One topic; raises NotFound."""
        ...

    def partition(self, topic: str, index: int, expected_count: int = 0) -> Partition:
        """One that this node leads; raises NotFound, NotLeader, Overloaded."""
        ...

    async def ensure_open(self, topic: str, index: int | None = None) -> None:
        """Open what nobody has used before; raises ChronosError."""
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
        """The partition if this node leads it; None: another does.

        Raises:
            NotFound: no such topic or partition.
            Overloaded: nobody leads it now.
        """
        try:
            return self._topics.partition(topic, index, expected_count)
        except NotLeader:
            return None

    async def publish(self, topic: str, index: int, batch: EventBatch) -> None:
        """Store a batch; returns when no failover can lose it, whatever the topic says.

        Raises:
            ChronosError: it is not known to be stored.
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
        """As `publish`, where this node leads; `outcome` is told how it ended."""
        settings = self._topics.topic(partition.id.topic).settings
        leader_only = settings.get("acks") == Acks.LEADER
        partition.publish(batch, outcome, Acks.QUORUM if leader_only else None)

    async def published(self, partition: Partition, batch: EventBatch) -> Placement:
        """As `publish_here`; where the batch is, or raises ChronosError."""
        return await await_callback_in_time(partial(self.publish_here, partition, batch))

    async def change(self, topic: str, index: int, message_id: bytes, due_ms: int | None) -> Change:
        """Cancel an event (`due_ms` None), or let it be due at another time.

        Raises:
            ChronosError: it is not known how that ended.
        """
        partition = self.here(topic, index)
        if partition is None:
            message = m.Change(f.NO_REQUEST, topic, index, message_id, due_ms)
            reply = await self.request(topic, index, message, m.Changed)
            return cast("Change", reply.outcome)
        return await await_callback_in_time(partial(partition.change, message_id, due_ms))

    async def request(self, topic: str, index: int, message: m.Message, response: type[A]) -> A:
        """What the leader of a partition, another node, answers; raises ChronosError."""
        leader = self._remote_leader(topic, index)
        async with self._internal:
            return await self._fanout.request(leader, message, response)

    async def forward(self, message: f.ForwardPublish | m.Get | m.Change, response: type[A]) -> A:
        """Send a client's request to a remote leader. The timeout includes time spent queued."""
        leader = self._remote_leader(message.topic, message.partition)
        with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
            async with self._forwarded:
                return await self._fanout.request(leader, message, response)
        raise timeout_error()

    def _remote_leader(self, topic: str, index: int) -> str:
        leader = self._topics.topic(topic).leaders[index]
        if leader in {"", self._fanout.me}:
            raise Overloaded(f"partition {index} of topic {topic!r} has no leader now; try again")
        return leader

    async def _serve_publish(self, _peer: str, message: m.Publish) -> m.Published:
        # The limits are for publishers: a dead letter has more headers than its event.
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
    """As `await_callback`, by a partition that is led here: it has as long as another node would have.

    One that lacks replicas waits until they are back, and whoever asks has others to see to.

    Raises:
        Timeout: it may be done yet.
    """
    with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
        return await await_callback(submit)
    raise timeout_error()


def timeout_error() -> Timeout:
    """What is said when a partition that is led here needs longer."""
    return Timeout(
        f"a partition did not respond within {RESPONSE_TIMEOUT_MS} ms; check its replicas"
    )
