"""Validates transactions, routes their effects to partitions, and commits them."""

import struct
from array import array
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from itertools import pairwise
from typing import Final

import trio

from chronosdb.common.reuse import Reuse
from chronosdb.node.api.events import encode_placement
from chronosdb.node.api.gathering import Gatherings
from chronosdb.node.api.locator import Locator
from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import await_callback_in_time, timeout_error
from chronosdb.node.fired.superseding import Superseder
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.relay_records import Entry, entries_of
from chronosdb.node.partition.writing.deadlines import check_wait
from chronosdb.node.partition.writing.fired_events import FiredEvents
from chronosdb.node.partition.writing.limits import Limits
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome
from chronosdb.node.partition.writing.transactions import CommitResult, Inputs, Transaction
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ForwardTransact
from chronosdb.node.runtime.concurrency.future import Future, await_callback
from chronosdb.raft import FeatureLevel, TopicInfo
from chronosdb.sched import RunSet
from chronosdb.wire import EventBatch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.effects import CHANGES, Effects, Verb, check_transaction_size
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound, ids_taken
from chronosdb.wire.limits import MAX_ACK_RUNS, MAX_DELAY_MS
from chronosdb.wire.messages.transactions import MAX_LISTED_DROPS
from chronosdb.wire.tasks import JOB_GROUP
from chronosdb.wire.text import text_id

#: The longest that a transaction without an input event waits for its effects to become visible.
_FLUSH_S: Final = 1.0
#: A cancel or reschedule without a key may be copied to every partition of its topic.
COPIES_MAX: Final = 100_000


class Transactions:
    """Commits the transactions that this node receives."""

    def __init__(
        self, broker: Broker, locator: Locator, superseder: Superseder, now_ms: Callable[[], int]
    ) -> None:
        self.gatherings = Gatherings()
        self._superseder = superseder
        self._broker = broker
        self._locator = locator
        self._now_ms = now_ms
        broker.router.serve(ForwardTransact, self._transact_here)
        broker.router.serve(m.ReuseIds, self._reuse_here)
        broker.relay.write_effects = superseder.write

    async def commit(
        self,
        leader: Partition,
        request_id: bytes,
        inputs: Inputs,
        effects: Sequence[m.TopicEffects],
    ) -> m.Committed:
        """Commit effects together with the ack of `inputs`, which are deliveries of `leader`."""
        routed, dropped, targets = await self._routed(effects)
        if targets:  # A partition can be sealed only with an empty outbox.
            targets.append(self._broker.topic(leader.id.topic))

        async def commit(fired: FiredEvents) -> CommitResult:
            submit = partial(leader.commit, Transaction(request_id, routed, inputs), fired)
            return await await_callback(partial(self._broker.effect_gate.submit, targets, submit))

        own = None if isinstance(routed, ChronosError) else routed.get(leader.log_name)
        if own is not None and (name := await _sent_again(leader, inputs, own)):
            routed = _swallowed(leader.id.topic, name)
        result = await self._superseder.write(leader, [] if own is None else [own], commit)
        return _committed(result, dropped)

    def may_be_displaced(self, topic: str) -> bool:
        """Tell whether a replacement must search all partitions of a topic. Raises NotFound."""
        return self._locator.may_be_displaced(self._broker.topic(topic))

    async def replace(
        self, leader: Partition, request: m.ReuseIds, outcome: PublishOutcome
    ) -> None:
        """Queue a replacement. Events that are in other partitions are cancelled as its effects."""
        batch = EventBatch(request.batch)
        reuse = Reuse.of(request)
        entries = await self._cancels_elsewhere(leader, batch, reuse)
        self.gatherings.make_way(leader, request.batch)
        submit = partial(
            leader.publish,
            batch,
            acks=request.acks,
            request_id=request.token,
            reuse=reuse,
            elsewhere=entries,
        )
        if not entries:
            submit(outcome)
            return
        placement: Placement = await await_callback_in_time(submit)
        await self._flush(leader, entries)
        outcome(placement)

    async def reuse_fired(self, leader: Partition, request: m.ReuseIds) -> m.Published:
        """Write a replace, a keep or a job's publish that may depend on fired events."""
        batch = EventBatch(request.batch)
        reuse = Reuse.of(request, leader.now_ms)
        entries = await self._cancels_elsewhere(leader, batch, reuse)

        async def write(fired: FiredEvents) -> Placement:
            done = Future[Placement | ChronosError]()

            def submit() -> None:
                options = request.acks, request.token, reuse
                try:
                    leader.publish(batch, done.set, *options, elsewhere=entries, fired=fired)
                except ChronosError as error:
                    done.set(error)

            await self.gatherings.submit(leader, batch, reuse.called_ms, submit)
            return await _in_time(done)

        effects = Effects(bytes([reuse.verb]) * batch.count, batch)
        placement = await self._superseder.write(leader, [effects], write, reuse.terms)
        if entries:
            await self._flush(leader, entries)
        return encode_placement(placement)

    async def _cancels_elsewhere(
        self, leader: Partition, batch: EventBatch, reuse: Reuse
    ) -> list[Entry]:
        """Return the effects that cancel the replaced events which are in other partitions."""
        topic = self._broker.topic(leader.id.topic)
        effects = Effects(bytes([reuse.verb]) * batch.count, batch)
        return [
            entry
            for index, cancels in (await self._locator.displaced(topic, effects)).items()
            for entry in entries_of(_log(topic, index), cancels, leader.transaction_bytes)
        ]

    async def _flush(self, leader: Partition, entries: Sequence[Entry]) -> None:
        with trio.move_on_after(_FLUSH_S):
            await self._broker.relay.flush(leader, [entry.target for entry in entries])

    async def transact(
        self, user: str, transaction_id: bytes, effects: list[m.TopicEffects]
    ) -> m.Committed:
        """Commit effects in the internal topic that remembers each user's transaction ids."""
        _check_size(effects)
        request_id = blake2b(m.encode((user, transaction_id)), digest_size=16).digest()
        topic = await self._broker.transaction_topic()
        index = partition_for(None, request_id, topic.partitions)
        return await self._broker.router.call(
            ForwardTransact(topic.name, index, request_id, effects)
        )

    async def _reuse_here(self, leader: Partition, request: m.ReuseIds) -> m.Published:
        if request.guard is not None:
            raise InvalidArgument("a client must send a guarded replacement to the leader itself")
        if not request.is_plain:
            return await self.reuse_fired(leader, request)
        done = Future[Placement | ChronosError]()
        await self.replace(leader, request, done.set)
        return encode_placement(await _in_time(done))

    async def _transact_here(self, leader: Partition, request: ForwardTransact) -> m.Committed:
        effects, dropped, targets = await self._routed(request.effects)
        commit = partial(leader.commit, Transaction(request.token, effects), FiredEvents())
        result: CommitResult = await await_callback_in_time(
            partial(self._broker.effect_gate.submit, targets, commit)
        )
        if not isinstance(effects, ChronosError):
            with trio.move_on_after(_FLUSH_S):
                await self._broker.relay.flush(leader, effects)
        return _committed(result, dropped)

    async def _routed(
        self, effects: Sequence[m.TopicEffects]
    ) -> tuple[dict[m.LogName, Effects] | ChronosError, list[tuple[str, bytes]], list[TopicInfo]]:
        """Split effects by partition. Also list the publishes that will be dropped, and the topics.

        An error is returned, because a repeated commit ignores it.
        """
        try:
            checked = await self._broker.lookup(partial(self._checked, effects))
        except (NotFound, InvalidArgument) as error:
            return error, [], []
        routed: dict[m.LogName, Effects] = {}
        dropped: list[tuple[str, bytes]] = []
        # Until then, jobs are plain events, as in the previous release.
        is_upgraded = self._broker.feature_level >= FeatureLevel.V10
        for sent, (topic, plain) in zip(effects, checked, strict=True):
            some = plain
            sends = dict(sent.sends) if is_upgraded else {}
            if sent.called or sends:
                some = plain.with_terms(array("q", sent.called), sends)
            if sent.has_ids and (names := await self._locator.dropped(topic, some)):
                if sent.is_strict and is_upgraded:
                    return _swallowed(topic.name, names[0]), [], []
                dropped += ((topic.name, one) for one in names)
            if topic.partitions == 1:
                routed[_log(topic, 0)] = some
                continue
            for index, indices in (await self._locator.route(topic, some)).items():
                routed[_log(topic, index)] = some.select(indices)
            for index, cancels in (await self._locator.displaced(topic, some)).items():
                own = routed.get(log := _log(topic, index))
                routed[log] = cancels if own is None else Effects.joined([own, cancels])
        return routed, dropped, [topic for topic, _ in checked]

    def _checked(self, all_effects: Sequence[m.TopicEffects]) -> list[tuple[TopicInfo, Effects]]:
        _check_size(all_effects)
        if len({one.topic for one in all_effects}) < len(all_effects):
            raise InvalidArgument("a transaction must list all its effects on a topic together")
        checked = []
        copies = 0
        for one in all_effects:
            topic = self._broker.topic(one.topic)
            effects, max_wait_ms = _decoded(one)
            if max_wait_ms:
                check_wait(max_wait_ms, topic.name, self._broker.dedup_window_ms(topic.name))
            if max_delay_ms := self._broker.max_delay_ms(topic.name):
                Limits(topic.name, max_delay_ms, 0).check_due(
                    max(effects.batch.due), self._now_ms()
                )
            if topic.partitions > 1:
                rows = zip(effects.verbs, effects.batch.key_len, strict=True)
                copies += topic.partitions * sum(verb in CHANGES and not key for verb, key in rows)
            checked.append((topic, effects))
        if copies > COPIES_MAX:
            raise InvalidArgument(
                "a cancel or reschedule without a key goes to every partition, and this transaction"
                f" would need more than {COPIES_MAX} copies: pass keys, or split the transaction"
            )
        return checked


async def _in_time(done: Future[Placement | ChronosError]) -> Placement:
    """Wait for the outcome of a publish, and raise it if it is an error."""
    with trio.move_on_after(RESPONSE_TIMEOUT_MS / 1000):
        if isinstance(placement := await done.get(), ChronosError):
            raise placement
        return placement
    raise timeout_error()


async def _sent_again(leader: Partition, inputs: Inputs, effects: Effects) -> bytes | None:
    """Return the id of a job that a transaction both ends and sends, which would store nothing."""
    if inputs.group != JOB_GROUP or Verb.PUBLISH_JOB not in effects.verbs:
        return None
    # Each id's first effect decides: a later one finds the event that an earlier one has added.
    first = dict(reversed(list(zip(effects.batch.ids(), effects.verbs, strict=True))))
    ids = [name for name, verb in first.items() if verb == Verb.PUBLISH_JOB]
    names = dict(zip(await leader.offsets_of(ids), ids, strict=True))
    fired = [at for at in names if at is not None and at not in leader.timers.pending]
    ending = RunSet(inputs.runs)
    firings = await leader.firings(at for at in fired if at not in leader.timers.cancelled)
    return next((names[at] for at, one in firings.items() if one.position in ending), None)


def _swallowed(topic: str, message_id: bytes) -> Conflict:
    name = text_id(message_id)
    return Conflict(
        f"the transaction was not committed, because its publish of {name!r} to {topic!r} would"
        " store nothing: an event with that id has fired or was cancelled within the dedup window;"
        " to arm it again, pass replace=True",
        details={"topic": topic, **ids_taken([name]).details},
    )


def _log(topic: TopicInfo, index: int) -> m.LogName:
    return m.LogName(topic.name, topic.id, index)


def _committed(result: CommitResult, dropped: list[tuple[str, bytes]]) -> m.Committed:
    # A repeated commit finds its own events.
    return m.Committed(NO_REQUEST, *result, [] if result.duplicate else dropped[:MAX_LISTED_DROPS])


def decode_leases(raw: memoryview) -> list[tuple[int, int, int]]:
    """Decode the (start, stop, attempt) triples of a `Commit`. Raises InvalidArgument."""
    if len(raw) % 24 or not 1 <= len(raw) // 24 <= MAX_ACK_RUNS:
        raise InvalidArgument(f"a transaction acknowledges 1 to {MAX_ACK_RUNS} ranges of positions")
    leases: list[tuple[int, int, int]] = list(struct.iter_unpack("<qqq", raw))
    is_ascending = all(first[1] <= second[0] for first, second in pairwise(leases))
    if not is_ascending or not all(0 <= start < stop for start, stop, _ in leases):
        raise InvalidArgument("a transaction's ranges of positions must be ascending and not empty")
    return leases


def _check_size(effects: Sequence[m.TopicEffects]) -> None:
    count = sum(len(one.verbs) for one in effects)
    nbytes = sum(len(one.batch) for one in effects)
    check_transaction_size(len(effects), count, nbytes)


def _decoded(one: m.TopicEffects) -> tuple[Effects, int]:
    """Validate a topic's effects, and return them with their longest `max_wait`, or 0."""
    batch = EventBatch(one.batch)
    if len(one.verbs) != batch.count:
        raise InvalidArgument(f"each effect on topic {one.topic!r} needs exactly one verb")
    effects = Effects(one.verbs, batch)
    unpacked, terms = effects.unpacked()
    unpacked.batch.check_limits()
    waits_ms = {i: own.max_wait_ms for i, own in terms.items()}
    for i, wait_ms in waits_ms.items():
        if wait_ms > MAX_DELAY_MS or (one.verbs[i] == Verb.DEBOUNCE and not wait_ms):
            raise InvalidArgument(f"max_wait must be 1 to {MAX_DELAY_MS} ms")
        if wait_ms and one.verbs[i] == Verb.KEEP_UNSTARTED:
            raise InvalidArgument("a keep takes no max_wait")
    if len(one.called) not in {0, 8 * batch.count}:
        raise InvalidArgument(f"`called` needs 8 bytes for each effect on topic {one.topic!r}")
    if one.called and min(array("q", one.called)) < 0:
        raise InvalidArgument("the time of a call cannot be negative")
    if any(i >= batch.count or one.verbs[i] in CHANGES for i, _ in one.sends):
        raise InvalidArgument(f"`sends` must name publishes on topic {one.topic!r}")
    for i, verb in enumerate(one.verbs):
        if verb in CHANGES and (batch.payload_len[i] or batch.meta_len[i]):
            raise InvalidArgument("a cancel or reschedule takes neither a payload nor headers")
    return effects, max(waits_ms.values(), default=0)
