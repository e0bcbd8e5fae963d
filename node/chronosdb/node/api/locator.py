"""Finds the partitions that must apply each effect of a transaction.

Effects are relayed after the commit, and a partition applies one by id alone. The search of
`chronosdb.wire.routing.IdSearch` therefore runs before the commit, for all effects at once: one
request to each leader for the home partitions, and one more if an event with a key is not there.

A commit does not depend on its targets. If a leader does not answer in time, the effect goes to
the partitions that are safe to change without comparing keys.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import numpy as np
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SEARCH
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import EventsFound, FindEvents
from chronosdb.raft import TopicInfo
from chronosdb.wire import EventBatch, partition_for
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.routing import IdSearch

logger = logging.getLogger(__name__)

_WARN_S: Final = 60.0


class Locator:
    """Routes effects, and answers the searches of other nodes."""

    def __init__(self, broker: Broker, metadata: Metadata, fanout: Fanout) -> None:
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._warn_at_s = -inf
        fanout.serve(FindEvents, self._serve)

    async def route(self, topic: TopicInfo, effects: Effects) -> dict[int, list[int]]:
        """Return the indices of the effects that each partition must apply."""
        batch, count = effects.batch, topic.partitions
        ids, changes = (
            batch.ids(),
            [i for i, verb in enumerate(effects.verbs) if verb >= Verb.CANCEL],
        )
        searches = {i: IdSearch(batch.key(i), ids[i], count) for i in changes}
        at_home, elsewhere = set[int](), defaultdict[int, list[int]](list)
        if searches:
            homes, silent = {search.home for search in searches.values()}, set[str]()
            found, _ = await self._find(topic, homes, batch, changes, silent, at_home=True)
            at_home.update(i for i, _ in found)
            if missing := [i for i in changes if i not in at_home and batch.key(i) is not None]:
                found, unknown = await self._find(
                    topic, range(count), batch, missing, silent, at_home=False
                )
                for i, index in found:
                    elsewhere[i].append(index)
                if unknown and len(elsewhere) < len(missing):
                    self._warn(topic, unknown)
        routed: defaultdict[int, list[int]] = defaultdict(list)
        for i, message_id in enumerate(ids):
            if i not in searches or i in at_home:
                routed[partition_for(batch.key(i), message_id, count)].append(i)
                continue
            # The event may also be on its way, from this transaction or an earlier one.
            for index in searches[i].unverified + elsewhere[i]:
                routed[index].append(i)
        return routed

    async def _find(
        self,
        topic: TopicInfo,
        partitions: Iterable[int],
        batch: EventBatch,
        rows: list[int],
        silent: set[str],
        *,
        at_home: bool,
    ) -> tuple[list[tuple[int, int]], list[int]]:
        """Return the (row, partition) of each event found, and the partitions that did not answer.

        `silent` collects the nodes that failed, which are not asked again.
        """
        router, unknown = self._broker.router, set(partitions)
        by_leader: defaultdict[str, list[int]] = defaultdict(list)
        for index in sorted(unknown):
            with suppress(ChronosError):
                await self._broker.ensure_open(topic.name, index)
                by_leader[router.leader(topic.name, index)].append(index)
        wanted = batch.select(rows).blob
        found: list[tuple[int, int]] = []

        async def ask(node: str, led: list[int]) -> None:
            request = FindEvents(topic.name, topic.partitions, led, wanted, at_home)
            try:
                if node == self._fanout.me:  # The short timeout is for nodes that may be gone.
                    response = await self._fanout.request(node, request, EventsFound)
                else:
                    response = await router.request(node, request, EventsFound, SEARCH)
            except ChronosError:
                silent.add(node)
            else:
                found.extend((rows[row], index) for row, index in response.places)
                unknown.difference_update(led)

        is_upgraded = self._metadata.view.feature_level >= FindEvents.level
        async with trio.open_nursery() as nursery:
            for node, led in by_leader.items():
                if node not in silent and (is_upgraded or node == self._fanout.me):
                    nursery.start_soon(ask, node, led)
        return sorted(found), sorted(unknown)

    async def _serve(self, _peer: str, request: FindEvents) -> EventsFound:
        batch = EventBatch(request.batch)
        ids, keys = batch.ids(), [batch.key(i) for i in range(batch.count)]
        by_home: defaultdict[int, list[int]] = defaultdict(list)
        for i, message_id in enumerate(ids):
            by_home[partition_for(keys[i], message_id, request.partition_count)].append(i)
        places: list[tuple[int, int]] = []
        for index in request.partitions:
            leader = self._broker.partition(request.topic, index, request.partition_count)
            rows = by_home[index] if request.at_home else range(batch.count)
            wanted = [ids[i] for i in rows]
            known = await leader.read(leader.state.dedup.find, wanted) or [None] * len(rows)
            offsets = {i: at for i, at in zip(rows, known, strict=True) if at is not None}
            # An id is unique in a partition, so a key that leads there needs no comparison.
            trusted = [i for i in by_home[index] if i in offsets and keys[i] is not None]
            for i in trusted:
                del offsets[i]
            stored = await _keys_at(leader, list(offsets.values()))
            same = [i for i, key in zip(offsets, stored, strict=True) if key == keys[i]]
            places += ((i, index) for i in (trusted + same if request.at_home else same))
            await trio.lowlevel.checkpoint()
        return EventsFound(places)

    def _warn(self, topic: TopicInfo, partitions: Sequence[int]) -> None:
        if trio.current_time() >= self._warn_at_s:
            self._warn_at_s = trio.current_time() + _WARN_S
            logger.warning(
                "cannot search %d partition(s) of topic %s now; a transaction's cancel or"
                " reschedule misses its event if a Kafka producer placed it there",
                len(partitions),
                topic.name,
            )


async def _keys_at(partition: Partition, offsets: list[int]) -> list[bytes | None]:
    keys: list[bytes | None] = []

    def collect(_first: int, page: Page) -> None:
        keys.extend(map(page.batch.key, range(page.batch.count)))

    await partition.events.visit(np.array(offsets, np.int64), collect)
    return keys
