"""The coordinator of Kafka transactions.

A transactional id belongs to one partition of an internal topic, whose leader coordinates it. That
partition's log holds the transaction's records and offsets until it ends. After a commit the relay
takes them to their partitions, which therefore never see an open or aborted transaction.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.api.kafka.placing import Origin, Placer
from chronosdb.node.api.locator import Locator
from chronosdb.node.api.transactions import COPIES_MAX
from chronosdb.node.broker.broker import KAFKA_TRANSACTION_TOPIC, Broker
from chronosdb.node.broker.relay import entry_of
from chronosdb.node.broker.router import RELAY, await_callback_in_time
from chronosdb.node.groups.kafka.offsets import OffsetStore
from chronosdb.node.groups.kafka.values import Caller
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.producer_records import Identity
from chronosdb.node.partition.stored.relay_records import KafkaEntry, Serial, entries_of
from chronosdb.node.partition.views.producers import Released
from chronosdb.node.partition.writing import producers
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.produce import Sequenced
from chronosdb.node.partition.writing.proposals import WriteProposal
from chronosdb.node.partition.writing.staging import Staging
from chronosdb.node.peers import kafka_messages as k
from chronosdb.node.peers.fanout_messages import NO_REQUEST, Offset
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import TopicInfo
from chronosdb.wal import Draft
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.effects import Effects
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound, Overloaded
from chronosdb.wire.limits import MAX_TRANSACTION_BYTES

logger = logging.getLogger(__name__)

#: The longest that a request waits for committed transactions to reach their partitions.
_FLUSH_S: Final = 2.0
_TIMEOUT_CHECK_S: Final = 1.0
_CONCURRENT: Final = 32
#: Bytes of a record's headers and stored results, and of an entry's fields besides its names and batch.
_RECORD_OVERHEAD: Final = 256
_ENTRY_OVERHEAD: Final = 64


def key_of(user: str, transactional_id: str) -> bytes:
    """Identify a transactional id. Each user has its own ids, and can fence no other user."""
    return blake2b(m.encode((user, transactional_id)), digest_size=16).digest()


class KafkaTransactions:
    """Serves transactional producers. Only `hold_*` and `unstable` work away from the coordinator."""

    def __init__(
        self,
        env: Environment,
        broker: Broker,
        locator: Locator,
        placer: Placer,
        offsets: OffsetStore,
    ) -> None:
        self._env = env
        self._broker = broker
        self._locator = locator
        self._placer = placer
        self._offsets = offsets
        #: The partitions that this node leads and that may have open transactions.
        self._watched: dict[Partition, None] = {}
        self._wake = Signal()
        broker.router.serve(k.HoldItems, _add_items)
        broker.router.serve(k.FindUnstable, self._find_unstable)
        broker.router.serve(k.RelayItems, self._receive, RELAY)

    def watch(self, leader: Partition) -> None:
        """Enforce the timeouts of a partition's open transactions."""
        if leader.producers.open:
            self._watched[leader] = None
            self._wake.set()

    async def run(self) -> None:
        """Abort overdue transactions until cancelled."""
        while True:
            await self._wake.wait()
            while self._watched:
                await trio.sleep(_TIMEOUT_CHECK_S)
                for leader in list(self._watched):
                    if leader.stopping or not leader.producers.open:
                        del self._watched[leader]
                    else:
                        with suppress(ChronosError):  # The next check tries again.
                            await self._abort_overdue(leader)

    async def node_of(self, key: bytes) -> str:
        """Return the node that coordinates a producer."""
        topic = await self._broker.kafka_transaction_topic()
        index = partition_for(None, key, topic.partitions)
        await self._broker.ensure_open(topic.name, index)
        return self._broker.router.leader(topic.name, index)

    async def initialize(self, key: bytes, claimed: Identity | None, timeout_ms: int) -> Identity:
        """Fence the id's earlier producers, and wait until all that they committed is visible."""
        leader = await self._leader(key)
        spare_id = self._new_id()
        identity = Identity(-1, -1)

        def decide(staging: Staging) -> Draft | None:
            nonlocal identity
            draft = producers.initialize(staging, key, claimed, timeout_ms, spare_id)
            producer = producers.current(staging, key)
            assert producer is not None
            identity = producer.identity
            return draft

        await _write(leader, decide)
        if not await self._flush(leader, key):
            raise producers.Refusal.CONCURRENT_TRANSACTIONS.error(
                "a committed transaction of this id has not reached all its partitions yet"
            )
        return identity

    async def begin(self, key: bytes, identity: Identity) -> None:
        """Open a transaction, unless the producer has an open one."""
        leader = await self._leader(key)
        decide = partial(producers.begin, key=key, identity=identity)
        await _write(leader, decide, then=partial(self.watch, leader))

    async def end(self, key: bytes, identity: Identity, *, commit: bool) -> None:
        """Commit or abort a transaction, and give a commit some time to become visible."""
        leader = await self._leader(key)
        await _write(leader, partial(producers.end, key=key, identity=identity, commit=commit))
        if commit:
            await self._flush(leader, key)

    async def hold_records(
        self,
        key: bytes,
        topic: str,
        index: int,
        effects: Effects,
        sequenced: Sequenced,
        *,
        origin: Origin,
    ) -> None:
        """Add a batch to a transaction. A cancellation goes to every partition that may need it."""
        info = await self._broker.lookup(partial(self._broker.topic, topic))
        if not 0 <= index < info.partitions:
            raise NotFound(f"topic {topic!r} has no partition {index}")
        limits = Limits(topic, self._broker.max_delay_ms(topic), 0)
        limits.check_due(max(effects.batch.due), self._env.clock.now_ms())
        placed = await self._placer.place(info, index, effects, origin, checks=False)
        routed = {place: set(rows) for place, rows in placed.items()}
        routed = routed or {index: set(range(effects.batch.count))}
        if cancels := [i for i, verb in enumerate(effects.verbs) if verb]:
            if len(cancels) * info.partitions > COPIES_MAX:
                raise InvalidArgument(
                    f"a batch's cancellations times its topic's partitions exceed {COPIES_MAX}:"
                    " lower batch.size"
                )
            some = effects.select(cancels)
            places = await self._locator.route(info, some)
            if (now := self._broker.topic(topic)).is_sealing or now.partitions != info.partitions:
                raise Overloaded(f"topic {topic!r} is being split; try again")
            for place, rows in places.items():
                routed.setdefault(place, set()).update(cancels[row] for row in rows)
        items = [_item(_log(info, place), effects, rows) for place, rows in routed.items()]
        producer_id, epoch, sequence, may_start, digest = sequenced
        numbering = k.Numbering(_log(info, index), sequence, effects.batch.count, may_start)
        await self._send(key, Identity(producer_id, epoch), items, numbering, digest)

    async def hold_offsets(
        self,
        key: bytes,
        identity: Identity,
        topic: str,
        group: str,
        *,
        caller: Caller,
        offsets: Mapping[int, Offset],
    ) -> list[int]:
        """Add offsets to a transaction, at the group's coordinator; return the known partitions."""
        async with self._offsets.committing_later(topic, group, caller) as info:
            known = [index for index in offsets if index < info.partitions]
            items = [
                k.Item(_log(info, i), b"", b"", (group, offsets[i].position, offsets[i].metadata))
                for i in known
            ]
            if items:
                await self._send(key, identity, items, None)
        return known

    async def unstable(self, topic: str, group: str) -> set[int]:
        """Return the partitions whose offset is in a transaction that is open or not yet visible."""
        found: set[int] = set()
        try:
            info = await self._broker.lookup(partial(self._broker.topic, KAFKA_TRANSACTION_TOPIC))
        except NotFound:
            return found

        async def ask(index: int) -> None:
            request = k.FindUnstable(info.name, index, topic, group)
            found.update((await self._broker.router.call(request)).partitions)

        await run_each(range(info.partitions), ask, _CONCURRENT)
        return found

    async def _leader(self, key: bytes) -> Partition:
        """Return a producer's coordinating partition. Raises NotLeader if it is on another node."""
        topic = await self._broker.kafka_transaction_topic()
        index = partition_for(None, key, topic.partitions)
        await self._broker.ensure_open(topic.name, index)
        return self._broker.partition(topic.name, index)

    def _new_id(self) -> int:
        return self._env.random.getrandbits(63)

    async def _send(
        self,
        key: bytes,
        identity: Identity,
        items: list[k.Item],
        numbering: k.Numbering | None,
        digest: int | None = None,
    ) -> None:
        _check_size(items, MAX_TRANSACTION_BYTES)
        topic = await self._broker.kafka_transaction_topic()
        index = partition_for(None, key, topic.partitions)
        request = k.HoldItems(topic.name, index, key, *identity, items, numbering, digest)
        await self._broker.router.call(request)

    async def _abort_overdue(self, leader: Partition) -> None:
        async def abort(key: bytes) -> None:
            await _write(leader, partial(producers.time_out, key=key, spare_id=self._new_id()))

        now_ms = self._env.clock.now_ms()
        states = leader.producers.open
        if overdue := [key for key, one in states.items() if producers.is_overdue(one, now_ms)]:
            await run_each(overdue, abort, _CONCURRENT)
            logger.info("aborted %d Kafka transactions that exceeded their timeout", len(overdue))

    async def _flush(self, leader: Partition, key: bytes) -> bool:
        """Wait briefly for a producer's committed transactions; return whether all are visible."""
        own = [one for one in leader.producers.released() if one.key == key]
        with trio.move_on_after(_FLUSH_S):
            await self._broker.relay.flush(leader, {log: None for t in own for log, _ in t.last})
        return all(self._is_visible(leader, one) for one in own)

    def _is_visible(self, leader: Partition, transaction: Released) -> bool:
        return all(self._broker.relay.has_applied(leader, *last) for last in transaction.last)

    async def _find_unstable(self, leader: Partition, request: k.FindUnstable) -> k.Unstable:
        """Count an offset until its whole transaction is visible: its reader may restore state."""
        view = leader.producers
        offsets: list[Iterable[tuple[str, m.LogName]]] = [h.offsets for h in view.held.values()]
        offsets += (one.offsets for one in view.released() if not self._is_visible(leader, one))
        wanted = request.group, request.consumed
        logs = {log for some in offsets for group, log in some if (group, log.topic) == wanted}
        return k.Unstable(sorted(log.partition for log in logs))

    async def _receive(self, leader: Partition, request: k.RelayItems) -> k.ItemsApplied:
        """Apply committed entries, without the offsets of groups that have been deleted since."""
        entries = [(Serial(*serial), entry_of(item)) for serial, item in request.items]
        groups = {entry.offset.group for _, entry in entries if entry.offset}
        gone = {group for group in sorted(groups) if not await self._offsets.accepts(leader, group)}
        entries = [
            (serial, replace(one, offset=None) if one.offset and one.offset.group in gone else one)
            for serial, one in entries
        ]
        return k.ItemsApplied(await self._broker.relay.receive(leader, request.source, entries))


def _item(target: m.LogName, effects: Effects, rows: Collection[int]) -> k.Item:
    """Return some rows of a batch as an item, in their order."""
    some = effects if len(rows) == effects.batch.count else effects.select(sorted(rows))
    return k.Item(target, some.verbs, bytes(some.batch.blob), None)


async def _add_items(leader: Partition, request: k.HoldItems) -> m.Done:
    limit = leader.transaction_bytes
    entries: list[KafkaEntry] = []
    for entry in map(entry_of, request.items):
        parts = entries_of(entry.target, entry.effects, limit) if entry.verbs else [entry]
        entries += (KafkaEntry(one.target, one.verbs, one.batch, entry.offset) for one in parts)
    nbytes = _check_size(entries, limit)
    batch = None
    identity = Identity(request.producer_id, request.epoch)
    if (numbering := request.numbering) is not None:
        # Sequence numbers are per partition, and stored results are per producer id.
        digest = blake2b(m.encode((request.producer_id, numbering.target)), digest_size=8).digest()
        stream = int.from_bytes(digest) >> 1
        assert request.digest is not None
        sequenced = Sequenced(
            stream, request.epoch, numbering.sequence, numbering.may_start, request.digest
        )
        batch = sequenced, numbering.records
    await _write(
        leader,
        partial(
            producers.add_to_transaction,
            key=request.key,
            identity=identity,
            entries=entries,
            batch=batch,
        ),
        nbytes,
    )
    return m.Done(NO_REQUEST)


def _check_size(items: Iterable[k.Item | KafkaEntry], limit: int) -> int:
    """Return an upper bound on the size of a record with these items, if it is within `limit`."""
    nbytes = _RECORD_OVERHEAD + sum(
        _ENTRY_OVERHEAD + len(m.encode((one.target, one.verbs, one.offset))) + len(one.batch)
        for one in items
    )
    if nbytes > limit:
        raise InvalidArgument(
            f"a transactional batch of {nbytes} bytes exceeds the limit of {limit}:"
            " lower batch.size"
        )
    return nbytes


async def _write(
    leader: Partition,
    decide: Callable[[Staging], Draft | None],
    nbytes: int = _RECORD_OVERHEAD,
    then: Callable[[], None] = lambda: None,
) -> None:
    """Commit a decision. `then` is called with the outcome, even if the caller has gone."""

    def submit(outcome: Callable[[ChronosError | None], None]) -> None:
        def decided(error: ChronosError | None) -> None:
            then()
            outcome(error)

        leader.submit(WriteProposal(decide, decided, nbytes, sheddable=True))

    await await_callback_in_time(submit)


def _log(topic: TopicInfo, index: int) -> m.LogName:
    return m.LogName(topic.name, topic.id, index)
