"""Publishes and lookups on a partition's leader, and their responses."""

from array import array
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Final

import numpy as np
from msgspec import Struct

from chronosdb.node.broker.router import Router, await_callback_in_time
from chronosdb.node.fired.stories import NO_EVENT, encode_event
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ForwardPublish
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.events import STATES, states_of
from chronosdb.wire.single import single_event

_GET_MANY_BYTES: Final = 1024 * 1024
#: The ids that one step of heavy work looks up.
_STEP_IDS: Final = 512


class PublishResult(Struct, frozen=True):
    """The offset of each event of a batch, and whether the event had already been stored."""

    offsets: list[int]
    duplicates: list[bool]
    #: The state of each duplicate's original; None for a new event.
    states: Sequence[str | None]
    #: How long each duplicate's original has been stored, by its offset, if the leader has said so.
    ages_ms: dict[int, int] = {}

    @classmethod
    def of(cls, response: m.Published, count: int) -> PublishResult:
        """Decode the response to a publish of `count` events."""
        states = states_of(response, count)
        if response.offsets:
            offsets = array("q", response.offsets).tolist()
            originals = compress(offsets, response.duplicates)
            ages_ms = dict(zip(originals, array("q", response.ages), strict=False))
            return cls(offsets, list(map(bool, response.duplicates)), states, ages_ms)
        first = response.first_offset
        return cls(list(range(first, first + count)), [False] * count, states)


def serve(router: Router) -> None:
    """Register the handlers that publish and look up events."""
    router.serve(ForwardPublish, _publish)


async def _publish(partition: Partition, request: ForwardPublish) -> m.Published:
    batch = single_event(request.batch) or EventBatch(request.batch)
    placement: Placement = await await_callback_in_time(
        partial(partition.publish, batch, acks=request.acks), len(request.batch)
    )
    return encode_placement(placement)


async def get(partition: Partition, request: m.Get) -> m.GetReply:
    """Look up an event by its id, and read it."""
    found = await partition.read(partition.find, request.message_id)
    if found is None:
        return NO_EVENT
    return encode_event(partition, found, await partition.events.one(found.offset))


async def get_many(partition: Partition, request: m.GetMany) -> m.GotMany:
    """Look up events by their ids, and read as many of them as fit into a response."""
    ids = request.message_ids
    found = []
    for at in range(0, len(ids), _STEP_IDS):
        if at:
            await partition.give_way()
        some = await partition.read(partition.find_many, ids[at : at + _STEP_IDS])
        found += [(at + i, one) for i, one in some.items()]
    offsets = np.array([one.offset for _, one in found], np.int64)
    pages = await partition.events.pages(offsets, _GET_MANY_BYTES) if found else []
    rows = (Slice(page, row, row + 1) for page in pages for row in range(page.batch.count))
    events = [
        (i, encode_event(partition, one, row)) for (i, one), row in zip(found, rows, strict=False)
    ]
    answered = found[len(events)][0] if len(events) < len(found) else len(ids)
    return m.GotMany(NO_REQUEST, answered, events)


def encode_placement(placement: Placement) -> m.Published:
    """Build the response to a publish: each event's offset, and whether it was a duplicate."""
    if placement.offsets is None:
        return m.Published(NO_REQUEST, placement.first_offset)
    assert placement.duplicates is not None
    offsets = array("q", placement.offsets).tobytes()
    duplicates = bytes(placement.duplicates)
    states = bytes(map(STATES.index, placement.states))
    ages = array("q", placement.ages_ms).tobytes()
    return m.Published(NO_REQUEST, placement.first_offset, offsets, duplicates, states, ages)


def report_placement(
    done: Callable[[m.Published | ChronosError], None], result: Placement | ChronosError
) -> None:
    """Pass the outcome of a publish on, as a response or an error."""
    done(result if isinstance(result, ChronosError) else encode_placement(result))
