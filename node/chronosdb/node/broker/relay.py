"""Relays the effects of committed transactions from a partition's outbox to other partitions.

Each pair of source and target has its own task, so an unreachable target delays no other. The task
sends entries in order and repeats them until they are confirmed. The target stores the serial of
the last entry together with its effects, and so applies each entry once (guarantee I20).
"""

import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Final, Protocol, TypeAlias

import trio

from chronosdb.node.broker import dead_letters, router
from chronosdb.node.broker.lanes import Lanes
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records, relay_records
from chronosdb.node.partition.stored.relay_records import (
    NO_SERIAL,
    Entry,
    KafkaEntry,
    Numbered,
    Serial,
    leading,
)
from chronosdb.node.partition.writing import failed_effects
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.proposals import Outcome, WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.kafka_messages import Item, RelayItems
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.raft import TopicInfo
from chronosdb.wal import Draft
from chronosdb.wire.effects import Effects, may_reach_fired
from chronosdb.wire.errors import ChronosError, NotFound, NotLeader
from chronosdb.wire.messages import LogName

logger = logging.getLogger(__name__)

#: A lane that has caught up collects entries for this many times the duration of its last request,
#: up to a limit, so that they share one fsync of the target.
_COLLECT_FACTOR: Final = 8
_COLLECT_MAX_S: Final = 0.01
#: A busy lane logs its progress this often. Later entries are only sent again after a failover.
_CONFIRM_S: Final = 0.1
_RETRY_MIN_S: Final = 0.05
_RETRY_MAX_S: Final = 1.0
_WARN_S: Final = 10.0

_WriteEffects: TypeAlias = Callable[
    [Partition, Sequence[Effects], Callable[[FiredEvents], Awaitable[Serial]]], Awaitable[Serial]
]


class Topics(router.Topics, dead_letters.Topics, Protocol):
    """The part of the broker that the relay uses."""


@dataclass(slots=True)
class _Lane:
    source: Partition
    target: LogName
    #: The target has applied the entries up to this one.
    applied: Serial = NO_SERIAL
    #: Set, and replaced, when `applied` grows.
    progress: trio.Event = field(default_factory=trio.Event)
    #: Set when a client waits for this lane, which then does not wait for more entries.
    awaited: Signal = field(default_factory=Signal)
    #: Held from reading entries until their request has ended.
    sending: trio.Lock = field(default_factory=trio.Lock)
    failing: bool = False

    @property
    def queue(self) -> Sequence[Numbered]:
        return self.source.outbox.queues.get(self.target, ())

    @property
    def is_behind(self) -> bool:
        return bool(self.queue) and self.queue[-1][0] > self.applied

    def is_forwarding(self) -> bool:
        """Tell whether the next entries are Kafka records that go to their keys' new partition.

        They belong to no transaction, so a backup may hold them without their source's record.
        """
        unsent = (entry for serial, entry in self.queue if serial > self.applied)
        is_own_topic = self.target.topic == self.source.id.topic
        return is_own_topic and isinstance(next(unsent, None), KafkaEntry)

    def unsent(self) -> list[Numbered]:
        """Return the entries of the next request."""
        unsent = (one for one in self.queue if one[0] > self.applied)
        # Probe with one entry: requests that time out pile up at the target.
        first = leading(unsent, 0 if self.failing else self.source.transaction_bytes)
        # The target compares repeated ids by other rules if a request has Kafka's entries.
        return list(takewhile(lambda one: type(one[1]) is type(first[0][1]), first))


class EffectRelay:
    """Sends the outboxes of the partitions that this node leads, and receives those of others."""

    def __init__(self, topics: Topics, routes: router.Router) -> None:
        self._topics = topics
        self._router = routes
        #: Replaced by the layer that can ask consumers about fired events.
        self.write_effects: _WriteEffects = lambda _leader, _effects, submit: submit(FiredEvents())
        self._lanes = Lanes[tuple[Partition, LogName], _Lane]()
        #: Held by a failing lane, so that a stuck target ties up a single request.
        self._probing = KeyedLock[LogName]()
        routes.serve(f.RelayEffects, self._receive, router.RELAY)

    def watch(self, source: Partition) -> None:
        """Relay a partition's outbox for as long as this node leads the partition."""
        outbox = source.outbox
        outbox.on_added = partial(self._open_lane, source)
        for target in outbox.queues:
            self._open_lane(source, target)

    async def flush(self, source: Partition, targets: Iterable[LogName]) -> None:
        """Wait until the targets have applied the entries queued so far. Call with a timeout."""
        lanes = [self._lanes.get((source, target)) for target in targets]
        for lane, last in [(lane, lane.queue[-1][0]) for lane in lanes if lane and lane.queue]:
            while lane.applied < last and not lane.failing:
                lane.awaited.set()
                await lane.progress.wait()

    async def wait_until_applied(self, source: Partition, targets: Iterable[LogName]) -> None:
        """Do as `flush`, but also wait for targets that fail. Call with a timeout.

        Raises:
            NotLeader: the source's next leader will relay the entries.
        """
        queues = source.outbox.queues
        last = {target: queues[target][-1][0] for target in targets if target in queues}
        for target, serial in last.items():
            while not self.has_applied(source, target, serial):
                if source.stopping or (lane := self._lanes.get((source, target))) is None:
                    raise NotLeader("the partition's leader has changed; try again")
                lane.awaited.set()
                with trio.move_on_after(_RETRY_MAX_S):
                    await lane.progress.wait()

    def is_failing(self, source: Partition, target: LogName) -> bool:
        """Tell whether the last attempt to send a source's entries to a target has failed."""
        lane = self._lanes.get((source, target))
        return lane is not None and lane.failing

    def has_applied(self, source: Partition, target: LogName, serial: Serial) -> bool:
        """Tell whether a target is known to have applied an entry of the source's outbox."""
        lane = self._lanes.get((source, target))
        return not source.outbox.has(target, serial) or bool(lane and lane.applied >= serial)

    async def receive(
        self, partition: Partition, source: bytes, entries: Sequence[Numbered]
    ) -> Serial:
        """Apply a source's entries for one partition, and return the last serial applied."""
        for target in {entry.target for _, entry in entries}:
            self._topic_of(target)

        async def submit(fired: FiredEvents) -> Serial:
            receive = partial(partition.receive, source, entries, fired)
            return await router.await_callback_in_time(receive)

        with_terms = [one.effects for _, one in entries if may_reach_fired(one.verbs)]
        return await self.write_effects(partition, with_terms, submit)

    def sources(self, topics: Container[str]) -> set[Partition]:
        """Return this node's partitions that hold effects for some topics."""
        return {source for source, target in self._lanes if target.topic in topics}

    async def wait_for_sent(self, source: Partition, topics: Container[str]) -> None:
        """Wait for the requests that are carrying a source's effects to some topics."""
        for lane in list(self._lanes.values()):
            if lane.source is source and lane.target.topic in topics:
                async with lane.sending:
                    pass

    def is_relaying(self, topic: str) -> bool:
        """Tell whether this node's partitions of a topic hold effects for other topics."""
        return any(source.id.topic == topic != target.topic for source, target in self._lanes)

    def stop(self) -> None:
        """Stop relaying. Each partition's next leader continues from its log."""
        self._lanes.stop()

    async def run(self) -> None:
        """Relay effects until stopped."""
        await self._lanes.run(self._drain)

    def _open_lane(self, source: Partition, target: LogName) -> None:
        if (source, target) not in self._lanes and not source.stopping:
            self._lanes.open((source, target), _Lane(source, target))

    async def _drain(self, lane: _Lane) -> None:
        source = lane.source
        target = lane.target
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        warn_at_s = trio.current_time() + _WARN_S
        while lane.queue and not source.stopping:
            try:
                await self._relay_some(lane)
            except ChronosError as error:
                lane.failing = True
                if trio.current_time() >= warn_at_s:
                    warn_at_s = trio.current_time() + 6 * _WARN_S
                    logger.warning(
                        "cannot relay transactions of partition %s/%d to %s/%d, will retry: %s",
                        source.id.topic,
                        source.id.partition,
                        target.topic,
                        target.partition,
                        error,
                    )
                await trio.sleep(backoff.next_s())
            else:
                backoff.reset()
                warn_at_s = trio.current_time() + _WARN_S

    async def _relay_some(self, lane: _Lane) -> None:
        """Send entries for a moment, then log how far the target has got."""
        source = lane.source
        confirm_at_s = trio.current_time() + _CONFIRM_S
        while lane.is_behind and trio.current_time() < confirm_at_s and not source.stopping:
            if not lane.is_forwarding():
                await source.relay_gate.step()
            newest = lane.queue[-1][0]
            began_s = trio.current_time()
            if (topic := await self._resolve(lane.target)) is None:
                entries = lane.unsent()
                lane.failing = False
                await _confirm(lane, entries[-1][0], [one for _, one in entries if one.verbs])
                return
            probing = self._probing.exclusive(lane.target) if lane.failing else nullcontext()
            async with probing, lane.sending:
                lane.applied = await self._send(lane, topic, lane.unsent())
            lane.progress.set()
            lane.progress = trio.Event()
            lane.failing = False
            if lane.applied >= newest:
                collect_s = _COLLECT_FACTOR * (trio.current_time() - began_s)
                with trio.move_on_after(min(collect_s, _COLLECT_MAX_S)):
                    await lane.awaited.wait()
        if await source.relay_gate.wait(unless=lane.is_forwarding):
            await _confirm(lane, lane.applied)

    async def _resolve(self, target: LogName) -> TopicInfo | None:
        """Return the target's topic, or None if it has been deleted."""
        if not target.topic_id:
            return await self._topics.dead_letter_topic(target.topic)
        try:
            return await self._topics.lookup(partial(self._topic_of, target))
        except NotFound:
            return None

    def _topic_of(self, target: LogName) -> TopicInfo:
        topic = self._topics.topic(target.topic)
        if topic.id != target.topic_id:
            raise NotFound(f"topic {target.topic!r} was deleted and created again")
        return topic

    async def _send(self, lane: _Lane, topic: TopicInfo, entries: Sequence[Numbered]) -> Serial:
        target = LogName(topic.name, topic.id, lane.target.partition)
        # A source's dead letters and its effects on a dead-letter topic are separate sequences.
        source = lane.source.id.log_id + (b"" if lane.target.topic_id else b"!")
        if any(isinstance(entry, KafkaEntry) for _, entry in entries):
            items = RelayItems(
                target.topic, target.partition, source, [(at, _item(one)) for at, one in entries]
            )
            serial = (await self._router.call(items)).serial
        else:
            rows = f.RelayEffects(source, target, [(at, e.verbs, e.batch) for at, e in entries])
            serial = (await self._router.call(rows)).serial
        return min(Serial(*serial), entries[-1][0])

    async def _receive(self, partition: Partition, request: f.RelayEffects) -> f.EffectsApplied:
        target = request.target
        entries = [
            (Serial(*at), Entry(target, verbs, batch)) for at, verbs, batch in request.entries
        ]
        return f.EffectsApplied(await self.receive(partition, request.source, entries))


def entry_of(item: Item) -> KafkaEntry:
    """Convert the part of a peer message to an outbox entry."""
    offset = None if item.offset is None else records.Group(*item.offset)
    return KafkaEntry(item.target, item.verbs, item.batch, offset)


def _item(entry: Entry) -> Item:
    offset = entry.offset if isinstance(entry, KafkaEntry) else None
    fields = None if offset is None else (offset.group, offset.start, offset.metadata)
    return Item(entry.target, entry.verbs, entry.batch, fields)


async def _confirm(lane: _Lane, last: Serial, orphans: Sequence[Entry] = ()) -> None:
    """Remove the entries up to `last` from the outbox, and dead-letter those of a deleted topic."""
    source = lane.source

    def draft(staging: Staging) -> Draft:
        relayed = relay_records.relayed(lane.target, last, staging.now_ms, staging.epoch)
        if not orphans:
            return relayed
        effects = Effects.joined([entry.effects for entry in orphans])
        letters = failed_effects.dead_letters(
            lane.target,
            effects,
            dict.fromkeys(range(len(effects.verbs)), "the topic was deleted"),
            origin=(source.id.log_id, last),
            now_ms=staging.now_ms,
            record_bytes=source.transaction_bytes,
        )
        staging.has_effects = True
        return records.atomic(
            [relayed, relay_records.enqueue(letters, staging.now_ms, staging.epoch)]
        )

    def submit(outcome: Outcome) -> None:
        nbytes = sum(entry.weight for entry in orphans)
        source.submit(WriteProposal(draft, outcome, nbytes, sheddable=bool(orphans)))

    await source.relay_gate.step()
    await await_callback(submit)
