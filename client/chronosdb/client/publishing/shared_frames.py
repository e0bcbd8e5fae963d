"""Lets the small batches of concurrent `publish_many` calls share one request per partition.

A call that is spread over many partitions has few events for each, and a request costs about as
much as twenty events. A batch therefore joins an earlier one for the same partition that is still
queued on the connection. No request is held back, so sharing adds no latency.

Only the first attempt is shared. Each batch gets the response that it would have got alone.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from chronosdb.client.network.connection import Connection, RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.columns import FRAME_EVENTS, Columns, encode_together
from chronosdb.client.publishing.partial_failure import REJECTIONS
from chronosdb.client.runtime.errors import not_sent, to_error, to_failed
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ProtocolError

#: A larger batch gains little from sharing a request.
SMALL_BATCH_BYTES: Final = 32 * 1024
_FRAME_BYTES: Final = 256 * 1024


@dataclass(slots=True)
class SmallBatch:
    """All events of one `publish_many` call for one partition."""

    partition: Partition
    partitions: int
    acks: int | None
    columns: Columns
    indices: Sequence[int]
    nbytes: int
    #: Set once the caller has stopped waiting. The events are then not sent.
    abandoned: bool = False

    def __call__(self, request: int) -> m.Publish:
        """Build a request for this batch alone."""
        return _request([] if self.abandoned else [self], request)


@dataclass(slots=True, weakref_slot=True)
class _SharedFrame:
    """One publish request that several batches share. Each has a future for its own response."""

    members: list[tuple[SmallBatch, ResponseFuture]] = field(default_factory=list)
    nbytes: int = 0
    events: int = 0
    #: True until the request is encoded or has failed.
    is_open: bool = True

    def takes(self, batch: SmallBatch) -> bool:
        return (
            self.is_open
            and self.nbytes + batch.nbytes <= _FRAME_BYTES
            and self.events + len(batch.indices) <= FRAME_EVENTS
        )

    def add(self, batch: SmallBatch) -> ResponseFuture:
        reply = ResponseFuture(0)
        self.members.append((batch, reply))
        self.nbytes += batch.nbytes
        self.events += len(batch.indices)
        return reply

    def build(self, request: int) -> m.Publish:
        self.is_open = False
        self.members = [member for member in self.members if not member[0].abandoned]
        return _request([batch for batch, _ in self.members], request)

    def resolve(self, connection: Connection, response: m.Answer) -> None:
        """Pass each batch its part of the response."""
        self.is_open = False
        shared = len(self.members) > 1
        if shared and isinstance(response, m.Published):
            parts = _split(response, [len(batch.indices) for batch, _ in self.members])
            for (_, reply), part in zip(self.members, parts, strict=True):
                reply.resolve(part)
        elif (
            shared and isinstance(response, m.Failed) and isinstance(to_error(response), REJECTIONS)
        ):
            # Nothing was stored. The cause may be one batch or their total size, so send each one
            # alone.
            for batch, reply in self.members:
                connection.send_deferred(batch).then(reply.resolve)
        else:
            for _, reply in self.members:
                reply.resolve(response)


class SharedFrames:
    """The queued publish requests of a client that further batches can join."""

    def __init__(self) -> None:
        #: A frame disappears from here once its connection has resolved it.
        self._newest = WeakValueDictionary[Hashable, _SharedFrame]()

    def share(self, connection: Connection, batch: RequestFactory) -> ResponseFuture | None:
        """Queue a `SmallBatch`, in an unsent request if possible, and return its response future.

        Return None for any other kind of request, which the caller then sends itself.
        """
        if not isinstance(batch, SmallBatch):
            return None
        key = connection, batch.partition, batch.partitions, batch.acks
        frame = self._newest.get(key)
        if frame is not None and frame.takes(batch):
            return frame.add(batch)
        frame = self._newest[key] = _SharedFrame()
        reply = frame.add(batch)
        connection.send_deferred(frame.build).then(partial(frame.resolve, connection))
        return reply


def check_count(response: m.Published, count: int) -> None:
    """Raise ProtocolError if a response lists results for other than `count` events."""
    if (len(response.offsets), len(response.duplicates)) not in {(0, 0), (8 * count, count)}:
        raise ProtocolError(
            f"invalid response: the result for {count} events does not have {count} entries"
        )


def _request(batches: Sequence[SmallBatch], request: int) -> m.Publish:
    if not batches:
        raise not_sent()
    first = batches[0]
    encoded = encode_together([(batch.columns, batch.indices) for batch in batches])
    return m.Publish(request, *first.partition, memoryview(encoded), first.acks, first.partitions)


def _split(whole: m.Published, counts: Sequence[int]) -> Iterator[m.Answer]:
    """Split a response into those of consecutive batches with the given numbers of events."""
    try:
        check_count(whole, sum(counts))
    except ProtocolError as error:
        yield from [to_failed(error)] * len(counts)
        return
    start = 0
    states = whole.states
    for count in counts:
        if whole.offsets:
            offsets = whole.offsets[8 * start : 8 * (start + count)]
            duplicates = whole.duplicates[start : start + count]
            known = count - duplicates.count(0)
            first = int.from_bytes(offsets[:8], "little")
            yield m.Published(whole.request, first, offsets, duplicates, states[:known])
            states = states[known:]
        else:
            yield m.Published(whole.request, whole.first_offset + start)
        start += count
