"""Decides in which partitions of a split topic a Kafka producer's records are stored (I5, I33).

A producer chooses partitions itself, and goes on with the former count for minutes after a split.
So two kinds of record are stored elsewhere than it has asked:

- One that repeats an event of another partition goes there, and is then a duplicate.
- Soon after a split, one that was sent to its key's former partition follows that key's events,
  unless its producer has shown that it knew the new count.

A topic that was never split stores every record where it was sent.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeAlias, final

import trio

from chronosdb.node.api.locator import bare, compared
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import CLIENT
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.relay_records import KafkaEntry, entries_of
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.produce import Forwarded, ProducedBatch
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.kafka_messages import FindRepeats, RepeatsFound
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.raft import TopicInfo
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Effects
from chronosdb.wire.errors import Overloaded, ids_taken

_CONCURRENT_SEARCHES: Final = 16

#: The row of a batch, and a partition.
_Places = set[tuple[int, int]]
#: The timestamp of the first record that one connection has sent to a new partition, by the topic's
#: id and partition count.
KnownCounts: TypeAlias = dict[tuple[int, int], int]


class Origin(NamedTuple):
    """What the node knows about the producer of a batch."""

    #: False if all ids were generated, so that no record can be a repeat.
    has_ids: bool
    #: The timestamp of the batch's first record, on the producer's clock.
    created_ms: int
    known_counts: KnownCounts

    def knew_count(self, topic: TopicInfo, index: int) -> bool:
        """Tell whether the producer knew of the last split when it chose partition `index`.

        Only a record for a new partition proves that. A metadata response does not, because a
        producer may still send the records that it had queued before it. A record with the same
        timestamp as the proof can be one of those.
        """
        key = topic.id, topic.partitions
        if index >= topic.past_splits[-1].partitions:
            self.known_counts.setdefault(key, self.created_ms)
            return True
        return key in self.known_counts and self.known_counts[key] < self.created_ms


@final
class Placer:
    """Places the records that this node receives, and answers the searches of other nodes."""

    def __init__(self, broker: Broker, fanout: Fanout, now_ms: Callable[[], int]) -> None:
        self._broker = broker
        self._fanout = fanout
        self._now_ms = now_ms
        fanout.serve(FindRepeats, self._serve)

    async def place(
        self, topic: TopicInfo, index: int, effects: Effects, origin: Origin, *, checks: bool
    ) -> dict[int, list[int]]:
        """Return the rows for each partition, or nothing if all stay in partition `index`.

        Raises:
            Conflict: `checks` is set, and another partition would refuse a row.
            ChronosError: a partition cannot be searched.
        """
        if not topic.past_splits:
            return {}
        batch = effects.batch
        places = [index] * batch.count
        if topic.was_just_split(self._now_ms()) and not origin.knew_count(topic, index):
            ancestry = Ancestry.of(topic)
            keys = batch.keys()
            places = [ancestry.now_in(index, key, offset=-1) if key else index for key in keys]
        if origin.has_ids:
            clashes = await self._follow_repeats(topic, index, effects, places)
            if checks and clashes:
                names = [batch.message_id(i).decode(errors="replace") for i in clashes]
                raise ids_taken(names, is_batch=batch.count > 1)
        routed = defaultdict[int, list[int]](list)
        for row, place in enumerate(places):
            routed[place].append(row)
        return {} if routed.keys() == {index} else routed

    async def forwarded(
        self, leader: Partition, topic: TopicInfo, effects: Effects, origin: Origin
    ) -> Forwarded | None:
        """Divide a batch that was sent to `leader`, unless all of it stays there; see `place`.

        Raises:
            Overloaded: a target is out of reach, so each of the producer's retries would add a copy.
        """
        index = leader.id.partition
        routed = await self.place(topic, index, effects, origin, checks=True)
        if not routed:
            return None
        limits = Limits(topic.name, self._broker.max_delay_ms(topic.name), 0)
        limits.check_due(max(effects.batch.due), self._now_ms())
        own = routed.pop(index, [])
        entries = [
            KafkaEntry(entry.target, entry.verbs, entry.batch, None)
            for place, rows in routed.items()
            for entry in entries_of(
                m.LogName(topic.name, topic.id, place),
                effects.select(rows),
                leader.transaction_bytes,
            )
        ]
        for target in {entry.target for entry in entries}:
            if self._broker.relay.is_failing(leader, target):
                raise Overloaded(
                    f"some records belong to partition {target.partition} since the topic's split,"
                    " and that is out of reach; nothing was stored: try again"
                )
        return Forwarded(own, entries)

    async def wait_for_arrival(self, leader: Partition, forwarded: Forwarded) -> None:
        """Wait until committed records have reached their partitions. Call with a timeout.

        If they were acknowledged sooner, a later event of the same key could overtake them.
        """
        targets = [entry.target for entry in forwarded.entries]
        await self._broker.relay.wait_until_applied(leader, targets)

    async def _follow_repeats(
        self, topic: TopicInfo, index: int, effects: Effects, places: list[int]
    ) -> list[int]:
        """Change the `places` of the rows that repeat an event, and return those that conflict."""
        batch = effects.batch
        rows = [row for row, verb in enumerate(effects.verbs) if not verb]
        others = (other for other in range(topic.partitions) if other != index)
        known, _ = await self._search(topic, others, batch, rows, is_whole=False)
        # Only the rows that may leave are worth sending with their payloads.
        known |= {(row, places[row]) for row in rows if places[row] != index}
        rows = sorted({row for row, _ in known})
        partitions = {index, *(partition for _, partition in known)}
        held, clashes = await self._search(topic, partitions, batch, rows, is_whole=True)
        for row, partition in sorted(held):
            if (row, places[row]) not in held:
                places[row] = partition
        return [row for row in rows if places[row] != index and (row, places[row]) in clashes]

    async def _search(
        self,
        topic: TopicInfo,
        partitions: Iterable[int],
        batch: EventBatch,
        rows: Sequence[int],
        *,
        is_whole: bool,
    ) -> tuple[_Places, _Places]:
        """Look for some rows in some partitions, and return the lists of `RepeatsFound`."""
        held = _Places()
        clashes = _Places()
        if not rows:
            return held, clashes
        router = self._broker.router
        await self._broker.ensure_open(topic.name)
        by_leader = defaultdict[str, list[int]](list)
        for partition in sorted(partitions):
            by_leader[router.leader(topic.name, partition)].append(partition)
        wanted = (batch.select(rows) if is_whole else bare(batch, rows)).blob

        async def ask(node: str) -> None:
            request = FindRepeats(topic.name, topic.partitions, by_leader[node], wanted, is_whole)
            found = await router.request(node, request, RepeatsFound, CLIENT)
            held.update((rows[row], partition) for row, partition in found.held)
            clashes.update((rows[row], partition) for row, partition in found.clashes)

        await run_each(by_leader, ask, _CONCURRENT_SEARCHES)
        return held, clashes

    async def _serve(self, _peer: str, request: FindRepeats) -> RepeatsFound:
        batch = ProducedBatch(request.batch)
        ids = batch.ids()
        found = RepeatsFound([], [])
        for index in request.partitions:
            leader = await self._broker.lookup(
                partial(self._broker.partition, request.topic, index, request.partition_count)
            )
            known = {i: at for i, at in enumerate(await leader.offsets_of(ids)) if at is not None}
            shown = {i: at for i, at in known.items() if leader.may_show(at)}
            stored = dict(zip(shown, await compared(leader, batch, shown), strict=True))
            for row, offset in known.items():
                existing = stored.get(row)
                is_same = existing is not None and existing.same_content
                is_reserved = leader.is_id_reserved(offset)
                if is_reserved and not is_same:
                    found.clashes.append((row, index))
                if existing is not None and existing.key == batch.key(row):
                    is_repeat = existing.same_due and (is_same or not request.is_whole)
                    if is_reserved or is_repeat:
                        found.held.append((row, index))
            await trio.lowlevel.checkpoint()
        return found
