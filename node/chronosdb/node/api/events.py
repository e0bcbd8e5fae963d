"""Event operations on a partition, and their forwarding to the partition's leader."""

from __future__ import annotations

from array import array
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import await_callback_in_time
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.pending import Page
from chronosdb.node.partition.stored.page import fitting
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ForwardPublish
from chronosdb.raft import FeatureLevel
from chronosdb.wire import BatchBuilder, EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.messages.events import STATES, states_of

NO_EVENT: Final = m.GetReply(NO_REQUEST, "")
#: A page of pending events ends once it reaches this size, or the smaller size requested.
_PAGE_BYTES: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class PublishResult:
    """The offset of each event of a batch, and whether the event had already been stored."""

    offsets: list[int]
    duplicates: list[bool]
    #: The state of each duplicate's original; None for a new event.
    states: list[str | None]


class Forwarder:
    """Runs a validated and authorized request on the partition's leader, local or remote.

    A request is forwarded at most once. If leadership has moved, it fails with a retryable error.
    A forwarded batch must fit into one peer frame (8 MiB).
    """

    def __init__(self, broker: Broker, metadata: Metadata, fanout: Fanout) -> None:
        self._broker = broker
        self._router = broker.router
        self._metadata = metadata
        fanout.serve(ForwardPublish, self._serve_publish)
        fanout.serve(m.Replace, self._serve_publish)
        fanout.serve(m.Get, self._serve_get)

    async def publish(
        self, request: ForwardPublish | m.Replace, batch: EventBatch
    ) -> PublishResult:
        """Store a batch of events on the partition's leader, forwarding the request if needed.

        `batch` holds the request's events, already decoded.
        """
        if (partition := await self._local(request)) is not None:
            response = await _publish(partition, batch, request)
        else:
            require_level(self._metadata.view, FeatureLevel.V1, "forwarding a publish")
            response = await self._router.forward(request, m.Published)
        states = states_of(response, batch.count)
        if response.offsets:
            offsets = array("q", response.offsets).tolist()
            return PublishResult(offsets, list(map(bool, response.duplicates)), states)
        first = response.first_offset
        return PublishResult(list(range(first, first + batch.count)), [False] * batch.count, states)

    def require_upgraded(self, action: str) -> None:
        """Raise Conflict, naming `action`, while some node may be unable to read ATOMIC records."""
        require_level(self._metadata.view, FeatureLevel.V1, action)

    async def get(self, request: m.Get) -> m.GetReply:
        """Look up an event by message id."""
        if (partition := await self._local(request)) is not None:
            return await _get(partition, request.message_id)
        require_level(self._metadata.view, FeatureLevel.V1, "forwarding an event lookup")
        return await self._router.forward(request, m.GetReply)

    async def change(self, request: m.Change) -> Change:
        """Cancel or reschedule an event, forwarding the request to the partition's leader.

        This also works if the leader runs an older release of ChronosDB.
        """
        if (partition := await self._local(request)) is not None:
            submit = partial(partition.change, request.message_id, request.due_ms)
            return await await_callback_in_time(submit)
        return cast("Change", (await self._router.forward(request, m.Changed)).outcome)

    async def _local(
        self, request: ForwardPublish | m.Replace | m.Get | m.Change
    ) -> Partition | None:
        await self._broker.ensure_open(request.topic, request.partition)
        return await self._broker.lookup(
            partial(self._router.here, request.topic, request.partition, request.partitions)
        )

    async def _led(self, request: ForwardPublish | m.Replace | m.Get) -> Partition:
        return await self._broker.lookup(
            partial(self._broker.partition, request.topic, request.partition, request.partitions)
        )

    async def _serve_publish(self, _peer: str, request: ForwardPublish | m.Replace) -> m.Published:
        return await _publish(await self._led(request), EventBatch(request.batch), request)

    async def _serve_get(self, _peer: str, request: m.Get) -> m.GetReply:
        return await _get(await self._led(request), request.message_id)


async def _publish(
    partition: Partition, batch: EventBatch, request: ForwardPublish | m.Replace
) -> m.Published:
    token = request.token if isinstance(request, m.Replace) else b""
    placement: Placement = await await_callback_in_time(
        partial(partition.publish, batch, acks=request.acks, token=token)
    )
    return encode_placement(placement)


async def _get(partition: Partition, message_id: bytes) -> m.GetReply:
    found = partition.find(message_id)
    if found is None:
        return NO_EVENT
    return encode_event(found, await partition.events.one(found.offset))


def encode_placement(placement: Placement) -> m.Published:
    """Build the response to a publish: each event's offset, and whether it was a duplicate."""
    if placement.offsets is None:
        return m.Published(NO_REQUEST, placement.first_offset)
    assert placement.duplicates is not None
    offsets = array("q", placement.offsets).tobytes()
    duplicates, states = bytes(placement.duplicates), bytes(map(STATES.index, placement.states))
    return m.Published(NO_REQUEST, placement.first_offset, offsets, duplicates, states)


def encode_event(found: Found, event: Slice) -> m.GetReply:
    """Build the response to an event lookup: the event, its state and its current due time."""
    batch = event.stored.batch.select([event.start])
    if found.moved_ms is not None:
        batch = batch.with_due(found.moved_ms.to_bytes(8, "little", signed=True))
    published_ms = event.stored.published_at(event.start)
    return m.GetReply(NO_REQUEST, found.state, found.offset, published_ms, batch.blob)


async def read_page(partition: Partition, page: Page, page_bytes: int) -> m.PendingPage:
    """Build one page of a pending-event listing. Events beyond `page_bytes` go on the next page."""
    nbytes = min(page_bytes or _PAGE_BYTES, _PAGE_BYTES)
    builder = BatchBuilder()
    published: list[bytes] = []
    is_full = False
    while builder.count < page.rows.size and not is_full:
        for events in await partition.events.pages(page.rows.offsets[builder.count :], nbytes):
            stop = fitting(events.batch, 0, events.batch.count, nbytes - builder.nbytes)
            builder.add(events.batch, 0, stop)
            published.append(events.published_column(0, stop))
            if is_full := stop < events.batch.count or builder.nbytes >= nbytes:
                break
    count = builder.count
    due_ms, offsets = page.rows.due_ms[:count], page.rows.offsets[:count]
    cut = count < page.rows.size
    return m.PendingPage(
        NO_REQUEST,
        memoryview(offsets.tobytes()),
        memoryview(b"".join(published)),
        memoryview(builder.build(due_ms.tobytes()) if count else b""),
        (int(due_ms[-1]), int(offsets[-1])) if cut else page.next,
    )
