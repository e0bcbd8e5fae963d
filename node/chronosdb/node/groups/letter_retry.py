"""Retries dead letters: returns each to the consumer group that failed, under its original id.

The leader of a dead-letter partition copies letters to their topic as targeted events, and then
marks them as handled. A copy's id is derived from its letter, so a retry that is interrupted and
repeated, or run twice at once, stores each event once.
"""

from __future__ import annotations

import hashlib
import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.groups.redrive import Redrive, open_letters
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, RetryLetters
from chronosdb.raft import FeatureLevel, TopicInfo
from chronosdb.sched import RunSet
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE, TARGETED
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound
from chronosdb.wire.letters import SUFFIX, dead_letter_topic, split_failure_info
from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages.dead_letters import LetterRange

logger = logging.getLogger(__name__)


class _Letter(NamedTuple):
    position: int
    #: Empty for an event that was published directly to the dead-letter topic.
    group: str
    original_id: str
    #: The original event's partition, and when the event became a dead letter.
    partition: int
    failed_ms: int
    copy: Row


class LetterRetrier:
    """Retries a topic's dead letters, whichever nodes lead its partitions."""

    def __init__(
        self, broker: Broker, consumers: Consumers, metadata: Metadata, fanout: Fanout
    ) -> None:
        self._broker = broker
        self._redrive = Redrive(broker, consumers)
        self._metadata = metadata
        fanout.serve(RetryLetters, lambda _peer, request: self._serve(request))

    async def retry(
        self,
        topic: str,
        ids: list[str] | None,
        group: str | None,
        limit: int | None,
        remaining: list[LetterRange] | None,
    ) -> m.DeadLettersRetried:
        """Retry matching letters; see `RetryDeadLetters` for the arguments."""
        require_level(self._metadata.view, FeatureLevel.V1, "retrying dead letters")
        source, name = topic.removesuffix(SUFFIX), dead_letter_topic(topic)
        await self._broker.lookup(partial(self._broker.topic, source))
        if group is not None:
            await self._broker.lookup(partial(self._broker.group, source, group))
        if remaining is None:
            remaining = await self._open_ranges(name)
        retried = skipped = 0
        while remaining:
            index, start, stop = remaining[0]
            done = await self._on_leader(
                RetryLetters(name, index, (start, stop), ids, group, limit or MAX_PAGE_ROWS)
            )
            retried, skipped = retried + done.retried, skipped + done.skipped
            remaining = done.remaining + remaining[1:]
            if limit is not None:
                break
        return m.DeadLettersRetried(NO_REQUEST, retried, skipped, remaining)

    async def _open_ranges(self, name: str) -> list[LetterRange]:
        """Return the extent of the current letters, so that one that fails again is left alone."""
        try:
            info = await self._broker.lookup(partial(self._broker.topic, name))
        except NotFound:
            return []
        ranges = []
        for index in range(info.partitions):
            ranges += (await self._on_leader(RetryLetters(name, index))).remaining
        return ranges

    async def _on_leader(self, request: RetryLetters) -> m.DeadLettersRetried:
        await self._broker.ensure_open(request.topic, request.partition)
        router = self._broker.router
        if router.here(request.topic, request.partition) is None:
            return await router.forward(request, m.DeadLettersRetried)
        return await self._serve(request)

    async def _serve(self, request: RetryLetters) -> m.DeadLettersRetried:
        """Retry the matching letters in one page of a partition that this node leads."""
        name, index = request.topic, request.partition
        if request.positions is None:
            runs = open_letters(self._broker.partition(name, index), 0)
            extent = [(index, runs[0][0], runs[-1][1])] if runs else []
            return m.DeadLettersRetried(NO_REQUEST, 0, 0, extent)
        start, stop = request.positions
        settle = partial(self._redrive.settle, name, index, reason=SettleReason.ACKED)
        await settle(())  # Creates the redrive group, whose start time is part of each copy's id.
        page = await self._redrive.page(NO_REQUEST, name, index, start, MAX_PAGE_ROWS)
        letters = [letter for letter in _matching(page, request) if letter.position < stop]
        start = (
            letters[request.limit].position if len(letters) > request.limit else page.next or stop
        )
        del letters[request.limit :]
        stored = await self._copy(name.removesuffix(SUFFIX), letters)
        await settle(stored)
        remaining = [(index, start, stop)] if start < stop else []
        return m.DeadLettersRetried(NO_REQUEST, len(stored), len(letters) - len(stored), remaining)

    async def _copy(self, topic: str, letters: Sequence[_Letter]) -> RunSet:
        """Copy the letters of native groups to `topic`; return the positions of those stored."""
        info = self._broker.topic(topic)
        by_target: defaultdict[int, list[_Letter]] = defaultdict(list)
        for letter in letters:
            group = self._metadata.view.groups.get((topic, letter.group))
            if group is not None and group.mode != KAFKA_MODE:  # A fetch hides targeted events.
                by_target[_target(letter, info)].append(letter)
        stored = RunSet()
        errors: list[ChronosError] = []

        async def publish(target: int) -> None:
            try:
                for letter in await self._publish(topic, target, by_target[target]):
                    stored.add(letter.position, letter.position + 1)
            except ChronosError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for target in by_target:
                nursery.start_soon(publish, target)
        if errors:
            raise errors[0]
        return stored

    async def _publish(self, topic: str, target: int, letters: list[_Letter]) -> list[_Letter]:
        """Publish copies in order, splitting a batch that is too large; return those stored."""
        batch = EventBatch(encode_batch([letter.copy for letter in letters]))
        try:
            await self._broker.router.publish(topic, target, batch)
        except InvalidArgument as error:
            if half := len(letters) // 2:
                first = await self._publish(topic, target, letters[:half])
                return first + await self._publish(topic, target, letters[half:])
            logger.warning(
                "cannot retry dead letter %r of topic %s: %s", letters[0].original_id, topic, error
            )
            return []
        return letters


def _target(letter: _Letter, topic: TopicInfo) -> int:
    """Return the partition that holds the other events with a letter's key.

    Kafka producers hash keys differently, so ours decides only if the topic was created again.
    """
    if letter.failed_ms >= topic.created_ms and 0 <= letter.partition < topic.partitions:
        return letter.partition
    return partition_for(letter.copy.key or None, letter.original_id.encode(), topic.partitions)


def _matching(page: m.DeadLettersPage, request: RetryLetters) -> list[_Letter]:
    """Return the letters of a page that a request selects, each with the event to publish."""
    if not page.batch:
        return []
    batch, published = EventBatch(page.batch), page.published.cast("q")
    ids = None if request.ids is None else set(request.ids)
    letters = []
    for i, position in enumerate(page.positions.cast("q")):
        letter_id, meta = batch.message_id(i).decode(errors="replace"), batch.meta(i)
        failure, _ = split_failure_info(meta)
        group, original_id = (failure.group, failure.message_id) if failure else ("", letter_id)
        if request.group in {None, group} and (ids is None or ids & {letter_id, original_id}):
            origin = repr((request.partition, position, published[i], page.since_ms, letter_id))
            copy_id = "retry-" + hashlib.blake2b(origin.encode(), digest_size=16).hexdigest()
            key, payload = batch.key(i) or b"", batch.payload(i)
            copy = Row(copy_id.encode(), NOW, key, meta, payload, RELATIVE | TARGETED)
            partition = failure.partition if failure else 0
            letters.append(_Letter(position, group, original_id, partition, published[i], copy))
    return letters
