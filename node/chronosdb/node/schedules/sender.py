"""Stores the events of schedules in their partitions, each at most once.

A repeated event is deduplicated by id, but an outage can outlast the deduplication window. So every
node remembers the events that it knows to be stored until the metadata records them as done.
"""

import logging
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import INTERNAL, timeout_error
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS, Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, PublishOccurrence
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.schedules.schedule import row_bytes
from chronosdb.raft import ScheduleInfo
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, Overloaded

logger = logging.getLogger(__name__)

#: The approximate limit of one publish.
_BATCH_BYTES: Final = 128 * 1024

_Reply: TypeAlias = Future[Placement | ChronosError]


class OccurrenceSender:
    """Sends schedule events to partition leaders in batches, and receives them as a leader."""

    def __init__(
        self, metadata: Metadata, broker: Broker, leadership: SchedulerLeadership, fanout: Fanout
    ) -> None:
        self._metadata = metadata
        self._broker = broker
        self._leadership = leadership
        #: By schedule name, the ids of stored events that the metadata does not record as done.
        self._stored: dict[bytes, set[bytes]] = {}
        #: The unanswered publish of each local partition, so that retries do not pile up in it.
        self._in_flight: dict[Partition, _Reply] = {}
        fanout.serve(PublishOccurrence, self._serve)

    def is_stored(self, message_id: bytes) -> bool:
        """Tell whether an event is known to be stored."""
        return message_id in self._stored.get(message_id.partition(b"/")[0], ())

    def remember(self, message_id: bytes) -> None:
        """Note that an event is stored, so that a retry does not publish it again."""
        self._stored.setdefault(message_id.partition(b"/")[0], set()).add(message_id)

    def forget(self, name: str, info: ScheduleInfo | None) -> None:
        """Drop the ids that a schedule, in its new state `info`, will not publish again."""
        stored = self._stored.pop(name.encode(), ())
        if info is not None and (kept := {i for i in stored if _is_unrecorded(i, info)}):
            self._stored[name.encode()] = kept

    async def send(self, topic: str, index: int, rows: Sequence[Row]) -> None:
        """Store events in a partition in order, and remember them.

        Raises:
            ChronosError: some events may not be stored.
        """
        for some in _batches(rows):
            try:
                await self._send(topic, index, some)
            except Conflict, InvalidArgument:  # One event is at fault, or segments are small.
                await self._send_singly(topic, index, some)

    async def _send(self, topic: str, index: int, rows: Sequence[Row]) -> None:
        if not self._leadership.is_leader:
            raise Overloaded("this node is no longer the Raft leader")
        if (partition := self._broker.router.here(topic, index)) is not None:
            await self._store(partition, EventBatch(encode_batch(rows)))
        else:
            message = PublishOccurrence(topic, index, memoryview(encode_batch(rows)))
            await self._broker.router.forward(message, INTERNAL)
            for row in rows:
                self.remember(row.message_id)

    async def _send_singly(self, topic: str, index: int, rows: Sequence[Row]) -> None:
        for row in rows:
            try:
                await self._send(topic, index, [row])
            except Conflict as error:  # Another event has this id, so no retry could succeed.
                logger.warning("skipping the occurrence %s: %s", row.message_id.decode(), error)
                self.remember(row.message_id)

    async def _store(self, partition: Partition, batch: EventBatch) -> None:
        """Publish to a partition that this node leads. Raises ChronosError."""
        if partition.ancestry.splits and not _is_home(partition, batch):
            raise Overloaded(f"topic {partition.id.topic!r} has just been split")
        with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
            while (earlier := self._in_flight.get(partition)) is not None:
                await earlier.get()
            new = [i for i, one in enumerate(batch.ids()) if not self.is_stored(one)]
            outcome = await self._publish(partition, batch.select(new)).get() if new else None
            if isinstance(outcome, ChronosError):
                raise outcome
            return
        raise timeout_error()

    def _publish(self, partition: Partition, batch: EventBatch) -> _Reply:
        reply = _Reply()

        def done(outcome: Placement | ChronosError) -> None:
            self._in_flight.pop(partition, None)
            if not isinstance(outcome, ChronosError):
                for message_id in batch.ids():
                    self.remember(message_id)
            reply.set(outcome)

        self._broker.router.publish_here(partition, batch, done)
        if not reply.is_set:
            self._in_flight[partition] = reply
        return reply

    async def _serve(self, peer: str, message: PublishOccurrence) -> m.Done:
        """Store schedule events sent by a peer. Reject them unless that peer is the Raft leader."""
        if peer != self._metadata.leader:
            raise Overloaded(
                f"rejected a schedule event from node {peer}, which is not the known Raft leader"
            )
        batch = EventBatch(message.batch)
        batch.check_limits()
        await self._store(self._broker.partition(message.topic, message.partition), batch)
        return m.Done(NO_REQUEST)


def _is_home(partition: Partition, batch: EventBatch) -> bool:
    """Tell whether all events belong in a partition, under the topic's present partition count."""
    count = partition.ancestry.partitions
    homes = {partition_for(batch.key(i), batch.message_id(i), count) for i in range(batch.count)}
    return homes <= {partition.id.partition}


def _batches(rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    start = nbytes = 0
    for stop, row in enumerate(rows, 1):
        nbytes += row_bytes(row.payload, row.meta, row.key)
        if nbytes >= _BATCH_BYTES or stop == len(rows):
            yield rows[start:stop]
            start = stop
            nbytes = 0


def _is_unrecorded(message_id: bytes, info: ScheduleInfo) -> bool:
    _, generation, occurrence = message_id.split(b"/")
    for runs in info.overdue:
        if runs.generation == int(generation):
            return int(occurrence) > runs.done_ms
    if int(generation) != info.generation:
        return int(generation) > info.generation  # This node's metadata may lag.
    return not info.paused and int(occurrence) > info.done_ms
