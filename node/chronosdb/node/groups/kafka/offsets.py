"""The committed offsets of Kafka groups.

An offset is the group's cursor in the consumed partition, set by a GROUP record in that partition's
log. Replication, backups, retention and lag therefore treat it like any other cursor. Raft only
records that the group exists, at its first commit to a topic.
"""

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.coordinator import Coordinator
from chronosdb.node.groups.kafka.values import MODE, Caller
from chronosdb.node.groups.leaders import request_leaders
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.offsets import commit_offset
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.raft import TopicInfo
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded

#: Long enough for most failovers, yet within a session timeout: heartbeats queue behind a commit.
_TIMEOUT_S: Final = 4.0


class OffsetArguments(m.Message, frozen=True):
    """The bounds of the offset operations' arguments. Not part of the native protocol."""

    topic: m.Name
    group: m.Name
    caller: Caller
    offsets: f.Offsets
    partitions: f.Partitions


class OffsetStore:
    """Reads and writes offsets at the partitions' leaders. Results omit unknown partitions."""

    def __init__(
        self,
        broker: Broker,
        metadata: Metadata,
        fanout: Fanout,
        consumers: Consumers,
        coordinator: Coordinator,
    ) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._consumers = consumers
        self._coordinator = coordinator
        fanout.serve(f.WriteOffsets, self._serve_write)
        fanout.serve(f.ReadOffsets, self._serve_read)

    async def commit(
        self, topic: str, group: str, caller: Caller, offsets: Mapping[int, f.Offset]
    ) -> f.Offsets:
        """Store offsets durably, and return them. After an error, some may have been stored.

        Raises:
            GroupError: the caller may not commit now.
            NotFound: no such topic.
            Conflict: the topic has a native group of this name.
        """

        def request(left: list[int]) -> f.WriteOffsets:
            self._coordinator.check_commit(group, caller)  # A retry must not outlive a rebalance.
            return f.WriteOffsets(topic, group, {index: offsets[index] for index in left})

        self._coordinator.check_commit(group, caller)
        await self._broker.lookup(partial(self._broker.topic, topic))
        await self._broker.put_group(topic, group, MODE)
        return await self._request(topic, offsets, request)

    @asynccontextmanager
    async def committing_later(
        self, topic: str, group: str, caller: Caller
    ) -> AsyncIterator[TopicInfo]:
        """Check the caller before and after its offsets enter a transaction; see `commit`.

        The second check proves that the next owner of the partitions will see that transaction.
        """
        self._coordinator.check_commit(group, caller, transactional=True)
        info = await self._broker.lookup(partial(self._broker.topic, topic))
        await self._broker.put_group(topic, group, MODE)
        yield info
        self._coordinator.check_commit(group, caller, transactional=True)

    async def accepts(self, leader: Partition, group: str) -> bool:
        """Tell whether a group still exists to take an offset. Raises ChronosError while it is locked."""
        topic = leader.id.topic
        if self._fanout.has_peers and group not in leader.groups:
            await self._metadata.read()
        exists = await self._exists(topic, group)
        self._consumers.check_unlocked((topic, group))
        return exists

    async def delete(self, topic: str, group: str, partitions: Collection[int]) -> None:
        """Delete some offsets. Raises Conflict if a member subscribes to the topic."""

        def request(left: list[int]) -> f.WriteOffsets:
            if topic in self._coordinator.subscribed_topics(group):
                raise Conflict(f"group {group!r} is consuming topic {topic!r}: stop it first")
            return f.WriteOffsets(topic, group, dict.fromkeys(left, f.Offset()))

        if await self._exists(topic, group):
            await self._request(topic, partitions, request)

    async def read(self, topic: str, group: str, partitions: Collection[int]) -> f.Offsets:
        """Return a group's offsets. An unavailable partition is an error, not a missing offset."""
        if not await self._exists(topic, group):
            return {}
        return await self._request(topic, partitions, partial(f.ReadOffsets, topic, group))

    async def _exists(self, topic: str, group: str) -> bool:
        try:
            info = await self._broker.lookup(partial(self._broker.group, topic, group))
        except NotFound:
            return False
        return info.mode == MODE

    async def _request(
        self, topic: str, partitions: Collection[int], request: Callable[[list[int]], m.Message]
    ) -> f.Offsets:
        await self._broker.ensure_open(topic)
        count = self._broker.topic(topic).partitions
        replies = await request_leaders(
            self._fanout,
            partial(self._broker.topic, topic),
            request,
            f.OffsetsReply,
            lambda reply: reply.offsets,
            partitions=[index for index in partitions if index < count],
            timeout_s=_TIMEOUT_S,
        )
        return {index: offset for reply in replies for index, offset in reply.offsets.items()}

    async def _serve_write(self, peer: str, message: f.WriteOffsets) -> f.OffsetsReply:
        topic = message.topic
        group = message.group
        led = await self._led(topic, message.offsets)
        if self._fanout.has_peers and any(group not in p.groups for p in led):
            # The cursor of a group that was just deleted would block retention unseen.
            await self._metadata.read()
        info = self._metadata.view.groups.get((topic, group))
        if info is None or info.mode != MODE or peer != self._coordinator.node_of(group):
            raise Overloaded(f"group {group!r} was deleted or has a new coordinator; try again")
        self._consumers.check_unlocked((topic, group))
        writes = [Future[ChronosError | None]() for _ in led]
        for partition, write in zip(led, writes, strict=True):
            offset = message.offsets[partition.id.partition]
            partition.submit(commit_offset(group, offset.position, offset.metadata, write.set))
        for write in writes:
            if (error := await write.get()) is not None:
                raise error
        return _stored_offsets(led, group)

    async def _serve_read(self, _peer: str, message: f.ReadOffsets) -> f.OffsetsReply:
        return _stored_offsets(await self._led(message.topic, message.partitions), message.group)

    async def _led(self, topic: str, partitions: Collection[int]) -> list[Partition]:
        led = await self._broker.lookup(partial(self._broker.led_partitions, topic))
        wanted = set(partitions)
        return [partition for partition in led if partition.id.partition in wanted]


def _stored_offsets(partitions: list[Partition], group: str) -> f.OffsetsReply:
    offsets = {}
    for partition in partitions:
        state = partition.groups.get(group)
        offset = f.Offset() if state is None else f.Offset(state.cursor.low, state.metadata)
        offsets[partition.id.partition] = offset
    return f.OffsetsReply(offsets)
