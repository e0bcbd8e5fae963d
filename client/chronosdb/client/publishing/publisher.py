"""Publishing: events to columns, columns to partitions, frames in flight, results back in order."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import Final, NamedTuple

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.columns import Columns, columns_of, picked
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.results import PublishResult
from chronosdb.client.topics import Topics
from chronosdb.wire import Event, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded, ProtocolError, Timeout

#: Encoded events of one `publish_many` that may be on their way at once.
IN_FLIGHT_BYTES: Final = 8 * 1024 * 1024


class _Piece(NamedTuple):
    """Events that travel in one frame: their indices among all of the call's."""

    partition: int
    indices: Sequence[int]


async def publish_events(
    cluster: Cluster,
    topics: Topics,
    topic: str,
    events: Sequence[Event],
    new_ids: IdGenerator,
    *,
    acks: int | None,
) -> list[PublishResult]:
    """Store `events`; one result each, in their order. `acks` as in `Publish`.

    Ids are fixed before the first attempt, so that however often a frame is sent, each of its events
    is stored once.

    Raises:
        NotFound: no such topic.
        ChronosError: of the first frame that failed; other frames may be stored.
    """
    if not events:
        return []
    columns = columns_of(events, new_ids)
    return await topics.routed(topic, partial(_publish, cluster, topic, columns, acks))


async def _publish(
    cluster: Cluster, topic: str, columns: Columns, acks: int | None, partitions: int
) -> list[PublishResult]:
    pieces = [
        _Piece(partition, indices)
        for partition, group in columns.by_partition(partitions).items()
        for indices in columns.cut(group)
    ]
    asks = _asks(topic, partitions, columns, pieces, acks)
    try:
        answers = await cluster.call_all(asks, m.Published, IN_FLIGHT_BYTES)
    except Overloaded as error:
        if len(pieces) == 1:
            raise
        # That one stored nothing; the others may have.
        raise Timeout(f"{error.message}; the outcome of the other events is unknown") from None
    return _in_order(columns, pieces, answers)


def partition_of(event: Event, partitions: int) -> int:
    """Where an event with an id goes, of so many partitions."""
    if partitions == 1:
        return 0
    assert event.message_id is not None
    return partition_for(event.key, event.message_id.encode(), partitions)


async def partition_finder(cluster: Cluster, topics: Topics, topic: str) -> Callable[[Event], int]:
    """Tells where an event with an id goes, as far as is known: of a topic that nobody describes, to 0.

    It is asked for now: events of one key would else overtake those that came before the topic was known.
    """
    with suppress(ChronosError):
        await topics.partitions(topic)
    return lambda event: partition_of(event, len(cluster.leaders.all(topic)) or 1)


def _asks(
    topic: str, partitions: int, columns: Columns, pieces: Sequence[_Piece], acks: int | None
) -> Iterator[tuple[Partition, RequestFactory, int]]:
    """The requests; each is encoded only when there is room for it in flight."""
    for piece in pieces:
        partition = Partition(topic, piece.partition)
        batch = memoryview(columns.encode(piece.indices))
        yield partition, publish_request(partition, partitions, batch, acks), len(batch)


def publish_request(
    partition: Partition, partitions: int, batch: memoryview, acks: int | None = None
) -> RequestFactory:
    """Stores an encoded batch in a partition, chosen of so many."""
    topic, number = partition
    return lambda request: m.Publish(request, topic, number, batch, acks, partitions)


def _in_order(
    columns: Columns, pieces: Sequence[_Piece], answers: Sequence[m.Published]
) -> list[PublishResult]:
    found = [
        results(picked(columns.message_ids, piece.indices), piece.partition, answer)
        for piece, answer in zip(pieces, answers, strict=True)
    ]
    if len(found) == 1:
        return found[0]
    by_index = {
        index: result
        for piece, some in zip(pieces, found, strict=True)
        for index, result in zip(piece.indices, some, strict=True)
    }
    return [by_index[index] for index in range(len(columns.ids))]


def results(names: Sequence[str], partition: int, answer: m.Published) -> list[PublishResult]:
    """Where the events with these ids are; raises ProtocolError when `answer` is not about so many."""
    count = len(names)
    offsets: Sequence[int] = range(answer.first_offset, answer.first_offset + count)
    duplicates: Sequence[bool] = [False] * count
    if answer.offsets or answer.duplicates:
        if len(answer.offsets) != 8 * count or len(answer.duplicates) != count:
            raise ProtocolError(f"a reply to {count} events does not have {count} entries")
        offsets = array("q", answer.offsets)
        duplicates = [flag != 0 for flag in answer.duplicates]
    return list(map(PublishResult, names, repeat(partition), offsets, duplicates))
