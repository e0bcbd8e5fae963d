"""The checks of a Kafka producer's batch, and the steps that follow its commit."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import numpy as np

from chronosdb.node.api.access import Action, Needs, Permission
from chronosdb.node.api.resources import on_topic
from chronosdb.node.broker.router import Router
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.reader import Fired, decode
from chronosdb.node.partition.writing.produce import (
    OutOfSequence,
    ProducedBatch,
    Sequenced,
    StaleProducer,
)
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.effects import Effects, Verb
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.limits import MAX_KAFKA_KEY_BYTES

__all__ = [
    "FollowUp",
    "OutOfSequence",
    "Produced",
    "Sequenced",
    "StaleProducer",
    "cancel_elsewhere",
    "change_to_cancel",
    "produced_effects",
    "report_position",
]

_CONCURRENT_CANCELS: Final = 32

#: What is left to await after a commit. It returns the position, or raises ChronosError.
FollowUp: TypeAlias = Callable[[], Awaitable[int | None]]
#: The outcome of a batch. The number is its first event's position, which is None unless all its
#: events fired immediately and in order.
Produced: TypeAlias = int | FollowUp | ChronosError | None


def change_to_cancel(
    session: object, topic: str, _index: int, _batch: bytes, verbs: bytes, *_: object, **__: object
) -> Needs:
    """Return the permission that a batch needs besides `publish`."""
    return (Permission(Action.CHANGE, on_topic(session, topic)),) if Verb.CANCEL in verbs else ()


def produced_effects(batch: bytes, verbs: bytes) -> Effects:
    """Decode and check a batch with one `Verb` per event. Raises ChronosError."""
    events = ProducedBatch(batch)
    if not len(verbs) == verbs.count(Verb.PUBLISH) + verbs.count(Verb.CANCEL) == events.count:
        raise InvalidArgument("each event must be either published or cancelled")
    events.check_limits(MAX_KAFKA_KEY_BYTES)
    return Effects(verbs, events)


def report_position(
    done: Callable[[Produced], None],
    partition: Partition,
    count: int,
    otherwise: FollowUp | None,
    placement: Placement | ChronosError,
) -> None:
    """Pass on a batch's outcome. It is `otherwise` unless all `count` records became new events."""
    if isinstance(placement, ChronosError):
        done(placement)
    elif placement.offsets is None:
        done(_first_position(partition, placement.first_offset, count))
    else:
        done(otherwise)


def _first_position(partition: Partition, offset: int, count: int) -> int | FollowUp | None:
    """Return the position of the first of `count` events that fired as soon as they were stored.

    Return None unless they fired together and in offset order, starting with the one at `offset`.
    """
    pending = partition.timers.pending
    end = partition.end_position
    if offset in pending or offset + count - 1 in pending:
        return None

    def find(fired: object) -> int | None:
        if not isinstance(fired, Fired) or fired.stop > end:
            return None
        offsets = fired.due.offsets
        at = int((offsets == offset).argmax())
        in_order = np.array_equal(offsets[at : at + count], np.arange(offset, offset + count))
        return fired.start + at if in_order else None

    def read() -> int | None:
        log = partition.history().log
        with suppress(WalError):  # The events are stored even if their position is unknown.
            return find(decode(log.at_position(log.at_offset(offset).position)))
        return None

    position = find(partition.events.cached.fire(end - 1))
    return partial(partition.events.in_thread, read) if position is None else position


async def cancel_elsewhere(
    router: Router, partition: Partition, partitions: int, effects: Effects
) -> None:
    """Apply a batch's cancellations to the topic's other partitions, where that is needed.

    Kafka clients send a record without a key to any partition, and hash keys in different ways.
    """
    topic = partition.id.topic
    batch = effects.batch

    async def is_here(i: int) -> bool:
        [offset] = await partition.offsets_of([batch.message_id(i)])
        if offset is None or not partition.may_show(offset):
            return False
        stored, row, _ = await partition.events.one(offset)
        return stored.batch.key(row) == batch.key(i)

    rows = [
        i
        for i, verb in enumerate(effects.verbs)
        if verb and (batch.key(i) is None or not await is_here(i))
    ]
    work = ((i, p) for i in rows for p in range(partitions) if p != partition.id.partition)

    async def cancel(place: tuple[int, int]) -> None:
        i, index = place
        if (key := batch.key(i)) is not None:
            found = await router.call(m.Get(NO_REQUEST, topic, index, batch.message_id(i)))
            if not found.state or EventBatch(found.batch).key(0) != key:
                return
        await router.call(m.ChangeEvent(NO_REQUEST, topic, index, m.Selector(batch.message_id(i))))

    await run_each(work, cancel, _CONCURRENT_CANCELS)
