"""Finds the events that effects refer to, in whichever partitions they are.

Effects are relayed after the commit, and a partition sees only its own events. The search of
`chronosdb.wire.routing.IdSearch` therefore runs before the commit, for all effects at once: one
request to each leader for the home partitions, and one more if an event is not there.

A commit does not depend on its targets. If a leader does not answer in time, the effect goes to
the partitions that are safe to change without comparing keys.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

import numpy as np
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SEARCH
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.writing.staging import Existing
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import EventsFound, FindEvents
from chronosdb.raft import TopicInfo
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire.effects import CHANGES, REPLACEMENTS, Effects, Verb
from chronosdb.wire.errors import ChronosError, Overloaded
from chronosdb.wire.routing import IdSearch

logger = logging.getLogger(__name__)

_WARN_S: Final = 60.0


class _Found(NamedTuple):
    """The result of a search for some rows of a batch."""

    #: The row and the partition of each event that has the row's id and key.
    places: list[tuple[int, int]]
    #: The rows whose event has ended, and would make a publish of the row store nothing.
    ended: set[int]
    #: The rows whose id is pending under another key.
    taken: set[int]
    #: The partitions that did not answer.
    unknown: list[int]


class Locator:
    """Routes effects, and answers the searches of other nodes."""

    def __init__(
        self, broker: Broker, metadata: Metadata, fanout: Fanout, *, has_kafka: bool
    ) -> None:
        self._has_kafka = has_kafka
        self._broker = broker
        self._metadata = metadata
        self._fanout = fanout
        self._warn_at_s = -inf
        fanout.serve(FindEvents, self._serve)

    async def route(self, topic: TopicInfo, effects: Effects) -> dict[int, list[int]]:
        """Return the indices of the effects that each partition must apply."""
        batch = effects.batch
        count = topic.partitions
        ids = batch.ids()
        changes = [i for i, verb in enumerate(effects.verbs) if verb in CHANGES]
        searches = {i: IdSearch(batch.key(i), ids[i], count) for i in changes}
        at_home = set[int]()
        elsewhere = defaultdict[int, list[int]](list)
        if searches:
            silent = set[str]()
            at_home = {i for i, _ in (await self._at_home(topic, batch, changes, silent)).places}
            missing = [i for i in changes if i not in at_home and batch.key(i) is not None]
            for i, index in await self._elsewhere(topic, batch, missing, silent):
                elsewhere[i].append(index)
        routed: defaultdict[int, list[int]] = defaultdict(list)
        for i, message_id in enumerate(ids):
            if i not in searches or i in at_home:
                routed[partition_for(batch.key(i), message_id, count)].append(i)
                continue
            # The event may also be on its way, from this transaction or an earlier one.
            for index in searches[i].unverified + elsewhere[i]:
                routed[index].append(i)
        return routed

    def may_be_displaced(self, topic: TopicInfo) -> bool:
        """Tell whether a Kafka producer may have put events outside their home partitions."""
        return self._has_kafka and topic.partitions > 1

    async def displaced(self, topic: TopicInfo, effects: Effects) -> dict[int, Effects]:
        """Return, by partition, the cancels of replaced events that are outside their homes."""
        if not self.may_be_displaced(topic) or REPLACEMENTS.isdisjoint(effects.verbs):
            return {}
        batch = effects.batch
        silent = set[str]()
        rows = [i for i, verb in enumerate(effects.verbs) if verb in REPLACEMENTS]
        at_home = await self._at_home(topic, batch, rows, silent)
        # A replacement that its home will refuse must not cancel anything.
        missing = sorted(set(rows).difference(dict(at_home.places), at_home.taken))
        by_partition = defaultdict[int, list[int]](list)
        for i, index in await self._elsewhere(topic, batch, missing, silent):
            by_partition[index].append(i)
        return {
            index: Effects(bytes([Verb.CANCEL]) * len(own), bare(batch, own))
            for index, own in by_partition.items()
        }

    async def dropped(self, topic: TopicInfo, effects: Effects) -> list[bytes]:
        """Return the ids of the publishes that will store nothing, because of an event that ended."""
        batch = effects.batch
        ids = effects.batch.ids()
        rows = [i for i, verb in enumerate(effects.verbs) if verb == Verb.PUBLISH]
        found = await self._at_home(topic, batch, rows, set())
        # Only these few rows are worth sending with their payloads.
        whole = effects.unpacked()[0].batch
        rows = sorted(found.ended)
        again = await self._at_home(topic, whole, rows, set(), is_whole=True)
        known = {i for i, _ in found.places}
        cancelled = set[bytes]()
        armed = set[bytes]()
        dropped = []
        for i, verb in enumerate(effects.verbs):
            if verb == Verb.CANCEL:
                cancelled.add(ids[i])
                armed.discard(ids[i])
            elif verb in REPLACEMENTS:
                armed.add(ids[i])
            elif ids[i] not in armed and (i in again.ended or (i in known and ids[i] in cancelled)):
                dropped.append(ids[i])
        if unknown := found.unknown or again.unknown:
            self._warn(topic, unknown, "a publish that repeats an ended event is not reported")
        return dropped

    async def known_at_home(self, topic: TopicInfo, batch: EventBatch, rows: list[int]) -> set[int]:
        """Return the rows whose home partition has an event with their id and key.

        Raises:
            Overloaded: a partition did not answer.
        """
        found = await self._at_home(topic, batch, rows, set())
        if found.unknown:
            raise Overloaded(f"cannot search all partitions of topic {topic.name!r}; try again")
        return {row for row, _ in found.places}

    async def _at_home(
        self,
        topic: TopicInfo,
        batch: EventBatch,
        rows: list[int],
        silent: set[str],
        *,
        is_whole: bool = False,
    ) -> _Found:
        homes = {partition_for(batch.key(i), batch.message_id(i), topic.partitions) for i in rows}
        return await self._find(topic, homes, batch, rows, silent, at_home=True, is_whole=is_whole)

    async def _elsewhere(
        self, topic: TopicInfo, batch: EventBatch, rows: list[int], silent: set[str]
    ) -> list[tuple[int, int]]:
        found = await self._find(topic, range(topic.partitions), batch, rows, silent, at_home=False)
        if found.unknown and len(dict(found.places)) < len(rows):
            self._warn(topic, found.unknown, "a change misses an event that Kafka placed there")
        return found.places

    async def _find(
        self,
        topic: TopicInfo,
        partitions: Iterable[int],
        batch: EventBatch,
        rows: list[int],
        silent: set[str],
        *,
        at_home: bool,
        is_whole: bool = False,
    ) -> _Found:
        """Search some partitions. `silent` collects the nodes that failed, which are not asked again."""
        if not rows:
            return _Found([], set(), set(), [])
        router = self._broker.router
        unknown = set(partitions)
        by_leader: defaultdict[str, list[int]] = defaultdict(list)
        for index in sorted(unknown):
            with suppress(ChronosError):
                await self._broker.ensure_open(topic.name, index)
                by_leader[router.leader(topic.name, index)].append(index)
        wanted = (batch.select(rows) if is_whole else bare(batch, rows)).blob
        found = list[tuple[int, int]]()
        ended = set[int]()
        taken = set[int]()

        async def ask(node: str, led: list[int]) -> None:
            request = FindEvents(topic.name, topic.partitions, led, wanted, at_home, is_whole)
            try:
                if node == self._fanout.me:  # The short timeout is for nodes that may be gone.
                    response = await self._fanout.request(node, request, EventsFound)
                else:
                    response = await router.request(node, request, EventsFound, SEARCH)
            except ChronosError:
                silent.add(node)
            else:
                found.extend((rows[row], index) for row, index in response.places)
                ended.update(rows[row] for row in response.ended)
                taken.update(rows[row] for row in response.taken)
                unknown.difference_update(led)

        async with trio.open_nursery() as nursery:
            for node, led in by_leader.items():
                if node not in silent:
                    nursery.start_soon(ask, node, led)
        return _Found(sorted(found), ended, taken, sorted(unknown))

    async def _serve(self, _peer: str, request: FindEvents) -> EventsFound:
        batch = EventBatch(request.batch)
        ids = batch.ids()
        keys = [batch.key(i) for i in range(batch.count)]
        by_home: defaultdict[int, list[int]] = defaultdict(list)
        for i, message_id in enumerate(ids):
            by_home[partition_for(keys[i], message_id, request.partition_count)].append(i)
        found = EventsFound([])
        for index in request.partitions:
            leader = self._broker.partition(request.topic, index, request.partition_count)
            own = by_home[index]
            rows = own if request.at_home else sorted(set(range(batch.count)).difference(own))
            known = await leader.offsets_of([ids[i] for i in rows])
            offsets = {
                i: at
                for i, at in zip(rows, known, strict=True)
                if at is not None and leader.may_show(at)
            }
            stored = await compared(leader, batch, offsets)
            for (i, at), existing in zip(offsets.items(), stored, strict=True):
                if existing.key == keys[i]:
                    found.places.append((i, index))
                    is_same = existing.same_due and (existing.same_content or not request.is_whole)
                    is_repeat = is_same or leader.is_id_reserved(at)
                    if is_repeat and at not in leader.timers.pending:
                        found.ended.append(i)
                elif existing.key and keys[i] and at in leader.timers.pending:
                    found.taken.append(i)
            await trio.lowlevel.checkpoint()
        return found

    def _warn(self, topic: TopicInfo, partitions: Sequence[int], consequence: str) -> None:
        if trio.current_time() >= self._warn_at_s:
            self._warn_at_s = trio.current_time() + _WARN_S
            logger.warning(
                "cannot search %d partition(s) of topic %s now, so %s",
                len(partitions),
                topic.name,
                consequence,
            )


def bare(batch: EventBatch, rows: Iterable[int]) -> EventBatch:
    """Return the ids, due times and keys of some events."""
    some = [Row(batch.message_id(i), batch.due[i], batch.key(i) or b"", b"", b"") for i in rows]
    return EventBatch(encode_batch(some))


async def compared(
    partition: Partition, batch: EventBatch, offsets: dict[int, int]
) -> list[Existing]:
    """Compare some rows of a batch with the stored events at their offsets."""
    rows = iter(offsets)
    found = list[Existing]()

    def collect(_first: int, page: Page) -> None:
        found.extend(Existing.of(batch, next(rows), page.batch, j) for j in range(page.batch.count))

    await partition.events.visit(np.array(list(offsets.values()), np.int64), collect)
    return found
