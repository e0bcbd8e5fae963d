"""Submits ISR changes to the metadata in batches."""

import logging
from typing import Final

import trio

from chronosdb.node.controller.changes import in_batches
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.raft import AlterPartitions, PartitionChange, TopicInfo
from chronosdb.raft.limits import PARTITION_CHANGES_MAX
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument

logger = logging.getLogger(__name__)

#: Batching delay: when a node fails, many partitions propose at almost the same time.
_GATHER_S: Final = 0.005
_RETRY_S: Final = 0.1


class _Proposal:
    def __init__(
        self, topic: str, topic_id: int, partition: int, version: int, isr: tuple[str, ...]
    ) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.partition = partition
        self.version = version
        self.isr = isr
        self.reply = Future[None]()
        #: The caller has stopped waiting.
        self.is_over = False


class IsrProposer:
    """Proposes ISR changes for all partitions that one node leads."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._waiting: list[_Proposal] = []
        self._wake = Signal()

    async def propose(
        self, topic: str, topic_id: int, partition: int, version: int, isr: tuple[str, ...]
    ) -> TopicInfo | None:
        """Submit a partition's new ISR to Raft, and wait for the outcome.

        The change applies only if the partition's metadata is still at `version`.

        Return the topic's metadata, or None if the topic was deleted. An unchanged version there
        means that the change was rejected. A new one means that this or another change applied.
        """
        proposal = _Proposal(topic, topic_id, partition, version, isr)
        self._waiting.append(proposal)
        self._wake.set()
        try:
            await proposal.reply.get()
        finally:
            # Callers time out and retry. Without a Raft leader, their proposals would pile up.
            proposal.is_over = True
        return self._topic_of(proposal)

    async def run(self) -> None:
        """Submit the queued ISR changes to Raft in batches, until cancelled."""
        while True:
            await self._wake.wait()
            await trio.sleep(_GATHER_S)
            batch = self._open()
            if batch:
                # Run again for proposals that did not fit or got no response.
                self._wake.set()
                await self._submit(batch)

    def _open(self) -> list[PartitionChange]:
        """Return the next batch of ISR changes that are still undecided.

        Also wake the callers whose changes have been applied or superseded.
        """
        undecided, self._waiting = self._waiting, []
        changes: dict[tuple[int, int], PartitionChange] = {}
        for one in undecided:
            if one.is_over:
                continue
            topic = self._topic_of(one)
            if topic is None or topic.versions[one.partition] != one.version:
                one.reply.set(None)
                continue
            self._waiting.append(one)
            if len(changes) < PARTITION_CHANGES_MAX:
                changes.setdefault((one.topic_id, one.partition), _change(topic, one))
        return list(changes.values())

    async def _submit(self, changes: list[PartitionChange]) -> None:
        try:
            for command in in_batches(AlterPartitions, changes):
                await self._metadata.submit(command)
        except Conflict:
            pass  # One stale change fails the batch; the next round omits it.
        except InvalidArgument as error:
            await self._isolate_invalid(changes, error)
        except ChronosError as error:
            logger.info("cannot commit ISR changes, will retry: %s", error)
            await trio.sleep(_RETRY_S)

    async def _isolate_invalid(self, changes: list[PartitionChange], error: ChronosError) -> None:
        """Retry a rejected batch one change at a time, and fail only the invalid proposals."""
        if len(changes) > 1:
            for change in changes:
                await self._submit([change])
            return
        (bad,) = changes
        logger.warning("ISR change %s was rejected: %s", bad, error)
        for one in [one for one in self._waiting if _is_of(one, bad)]:
            self._waiting.remove(one)
            one.reply.set(None)

    def _topic_of(self, one: _Proposal) -> TopicInfo | None:
        topic = self._metadata.view.topics.get(one.topic)
        return topic if topic is not None and topic.id == one.topic_id else None


def _change(topic: TopicInfo, one: _Proposal) -> PartitionChange:
    p = one.partition
    return PartitionChange(one.topic, p, one.version, topic.leaders[p], topic.replicas[p], one.isr)


def _is_of(one: _Proposal, change: PartitionChange) -> bool:
    where = (one.topic, one.partition, one.version, one.isr)
    return where == (change.topic, change.partition, change.version, change.isr)
