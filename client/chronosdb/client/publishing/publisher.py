"""Publishing of many events: groups them by partition and pipelines the publish requests."""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import repeat
from typing import Final, NamedTuple, cast

from chronosdb.client.network.cluster import Cluster, SentRequest
from chronosdb.client.network.connection import Connection, RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.columns import (
    Columns,
    columns_of,
    picked,
)
from chronosdb.client.publishing.guard import Guard, request_of
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.partial_failure import describe_failure
from chronosdb.client.publishing.pipeline import OrderedBatch, lone_batch
from chronosdb.client.publishing.shared_frames import (
    SMALL_BATCH_BYTES,
    SharedFrames,
    SmallBatch,
    check_count,
)
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.topics import Topics
from chronosdb.common.arguments import check_text
from chronosdb.common.reuse import REPLACE, Reuse
from chronosdb.wire import Event, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument
from chronosdb.wire.messages.events import states_of

#: The limit on encoded bytes in flight per `publish_many` call.
IN_FLIGHT_BYTES: Final = 8 * 1024 * 1024
_KEY_CHARS: Final = 256


class Destination(NamedTuple):
    """The target of a publish request: a partition, the topic's partition count and `acks`.

    Only events with the same destination can be batched together.
    """

    partition: Partition
    partitions: int
    acks: int | None


class FirstAttempt(NamedTuple):
    """A publish request for one event that was sent without the batcher."""

    to: Destination
    sent_request: SentRequest

    def response_on(self, connection: Connection, _: RequestFactory) -> ResponseFuture | None:
        """Return the future of the response, unless the partition now has another connection."""
        used, reply = self.sent_request
        return reply if connection is used else None


class ReusingCall(NamedTuple):
    """A publish call with `replace` or `if_pending`, which reuses the ids of earlier events.

    A message id cannot deduplicate the retries of such a call. So the call has its own `id`, from
    which `replace_token` derives a token for each request.
    """

    reuse: Reuse
    id: bytes
    began_ms: int
    now_ms: Callable[[], int]
    guard: Guard | None = None

    def request(self) -> Callable[..., m.ReuseIds]:
        """Return the constructor of the request to send now.

        If the call has been delayed, the request says for how long. The node then judges which
        events were pending as of the time of the call.
        """
        if self.guard is not None:
            return request_of(self.guard)
        return self.reuse.request_after(self.now_ms() - self.began_ms)


class _Piece(NamedTuple):
    """The target partition and the indices of the events that go into one publish request."""

    partition: int
    indices: Sequence[int]
    #: Set if these events may share a request with those of other calls.
    small: SmallBatch | None = None


async def publish_events(
    cluster: Cluster,
    topics: Topics,
    topic: str,
    events: Sequence[Event],
    new_ids: IdGenerator,
    *,
    shared: SharedFrames,
    acks: int | None,
    reusing: ReusingCall | None = None,
    first: FirstAttempt | None = None,
    order: OrderedBatch | None = None,
) -> list[PublishResult]:
    """Publish `events` to their partitions, and return one result per event, in order.

    Ids are assigned before the first attempt, so retries never store an event twice. With
    `reusing`, the events replace or keep those that have their ids. If another thread has already
    sent the only event once, `first` is that attempt. `order` keeps them behind earlier batches.

    Raises:
        NotFound: no such topic.
        ChronosError: one request failed. Its details list the events that were stored.
    """
    if not events:
        return []
    columns = columns_of(events, new_ids)
    if reusing is not None and any(event.message_id is None for event in events):
        raise reusing.reuse.missing_id("every event")
    publish = partial(
        _publish,
        cluster,
        topic,
        columns,
        acks,
        stored=[],
        sent=iter((first,)),
        shared=shared,
        reusing=reusing,
        order=order,
    )
    return await topics.routed(topic, publish)


async def _publish(
    cluster: Cluster,
    topic: str,
    columns: Columns,
    acks: int | None,
    partitions: int,
    *,
    stored: list[tuple[_Piece, m.Published]],
    sent: Iterator[FirstAttempt | None],
    shared: SharedFrames,
    reusing: ReusingCall | None,
    order: OrderedBatch | None,
) -> list[PublishResult]:
    """Publish events to a topic that is believed to have `partitions` partitions.

    `stored` holds what earlier attempts have stored before a split, which is not sent again.
    `sent` yields, only once, an attempt that is already on its way.
    """
    pieces: list[_Piece] = []
    widest = columns.widest
    may_share = reusing is None and order is None
    groups = _unstored(columns.by_partition(partitions), stored)
    for number, group in groups.items():
        nbytes = widest * len(group)
        if may_share and nbytes <= SMALL_BATCH_BYTES:
            small = SmallBatch(Partition(topic, number), partitions, acks, columns, group, nbytes)
            pieces.append(_Piece(number, group, small))
        else:
            pieces += (_Piece(number, indices) for indices in columns.cut(group))
    requests = _requests(topic, partitions, columns, pieces, acks, reusing=reusing)
    if may_share and len(pieces) > len(groups):
        order = lone_batch(cluster)
    if order is not None:
        requests = order.track(requests, partitions)
    # A retry can overtake a pipelined request, and the last replacement of an id must win.
    may_overtake = reusing is not None and len(pieces) > len(groups)
    one_by_one = may_overtake and len(set(columns.ids)) < len(columns.ids)
    outcomes: list[m.Published | ChronosError | None] = []
    first = next(sent, None)
    share = first.response_on if first and first.to.partitions == partitions else shared.share
    try:
        responses = await cluster.call_all(
            requests,
            m.Published,
            0 if one_by_one else IN_FLIGHT_BYTES,
            outcomes,
            share,
            sequencer=order,
        )
    except ChronosError as error:
        begun = [*stored, *zip(pieces, outcomes, strict=False)]
        is_split = error.details.get("was_split", False)
        stored[:] = [(p, one) for p, one in begun if is_split and isinstance(one, m.Published)]
        by_index = ((piece.indices, outcome) for piece, outcome in begun)
        raise describe_failure(error, len(columns.ids), by_index) from None
    finally:
        for piece in pieces:
            if piece.small is not None:
                piece.small.abandoned = True
    return _in_order(columns, [*stored, *zip(pieces, responses, strict=True)])


def _unstored(
    groups: dict[int, list[int]], stored: Sequence[tuple[_Piece, m.Published]]
) -> dict[int, list[int]]:
    """Remove the stored events from each partition's indices."""
    if not stored:
        return groups
    done = {index for piece, _ in stored for index in piece.indices}
    rest = ((number, [i for i in group if i not in done]) for number, group in groups.items())
    return {number: group for number, group in rest if group}


def partition_of(event: Event, partitions: int) -> int:
    """Return the partition for an event, chosen by its key or, without a key, its message id."""
    if partitions == 1:
        return 0
    assert event.message_id is not None
    return partition_for(event.key, event.message_id.encode(), partitions)


async def partition_finder(cluster: Cluster, topics: Topics, topic: str) -> Callable[[Event], int]:
    """Return a function that maps an event to its partition number (0 if the topic is unknown).

    The function keeps the first partition count that it learns, even after a split. A change could
    reorder buffered events that have the same key.
    """
    count = 0
    with suppress(ChronosError):
        count = await topics.partitions(topic)

    def find(event: Event) -> int:
        nonlocal count
        count = count or len(cluster.leaders.all(topic))
        return partition_of(event, count or 1)

    return find


def _requests(
    topic: str,
    partitions: int,
    columns: Columns,
    pieces: Sequence[_Piece],
    acks: int | None,
    *,
    reusing: ReusingCall | None,
) -> Iterator[tuple[Partition, RequestFactory, int]]:
    """Yield publish requests, encoding each only when it can be sent."""
    for piece in pieces:
        if piece.small is not None:
            yield piece.small.partition, piece.small, piece.small.nbytes
            continue
        partition = Partition(topic, piece.partition)
        batch = memoryview(columns.encode(piece.indices))
        if reusing is None:
            request = publish_request(partition, partitions, batch, acks)
        else:
            token = replace_token(reusing.id, piece.indices[0], picked(columns.ids, piece.indices))
            fields = topic, piece.partition, batch, token, acks, partitions
            request = partial(_reusing_request, reusing, fields)
        yield partition, request, len(batch)


def _reusing_request(reusing: ReusingCall, fields: tuple[object, ...], number: int) -> m.Message:
    return reusing.request()(number, *fields)


def reusing_call(
    reuse: Reuse | None,
    idempotency_key: str | None,
    new_ids: IdGenerator,
    seams: Seams,
    guard: Guard | None = None,
) -> ReusingCall | None:
    """Check the arguments of a call that reuses ids, and give the call its own id.

    That id is `idempotency_key`, or else a generated one. Return None for a plain publish.
    """
    if guard is not None and not (isinstance(guard, Guard) and reuse == REPLACE):
        raise InvalidArgument("guard takes a Guard, and needs replace=True without other options")
    if idempotency_key is None:
        return (
            ReusingCall(reuse, new_ids.token(), seams.now_ms(), seams.now_ms, guard)
            if reuse
            else None
        )
    if not (reuse and check_text("idempotency_key", idempotency_key, _KEY_CHARS)):
        raise InvalidArgument(
            "idempotency_key must not be empty, and needs replace=True or if_pending;"
            " otherwise message_id alone makes a publish idempotent"
        )
    return ReusingCall(reuse, idempotency_key.encode(), seams.now_ms(), seams.now_ms, guard)


def replace_token(call_id: bytes, first: int, ids: Iterable[bytes]) -> bytes:
    """Return the token by which a node recognizes a retry of one request of a `ReusingCall`.

    The request holds the events with `ids`, which begin at index `first` of the call.
    """
    content = b"\xff".join((b"%d" % first, *ids, b"", call_id))  # Ids are UTF-8, and not empty.
    return blake2b(content, digest_size=16, person=b"replace").digest()


def publish_request(
    partition: Partition,
    partitions: int,
    batch: memoryview,
    acks: int | None = None,
) -> RequestFactory:
    """Return a function that builds a publish request for a batch, given a request id.

    `partitions` is the number of partitions that the client believes the topic has.
    """
    topic, number = partition
    return lambda request: m.Publish(request, topic, number, batch, acks, partitions)


def _in_order(
    columns: Columns, stored: Sequence[tuple[_Piece, m.Published]]
) -> list[PublishResult]:
    """Merge the responses into one result per event, in the order of the call's events."""
    names = columns.message_ids
    if len(stored) == 1:
        return results(names, stored[0][0].partition, stored[0][1])
    ordered = cast("list[PublishResult]", [None] * len(names))
    for (partition, indices, _), response in stored:
        if response.offsets or response.duplicates:
            found = results(picked(names, indices), partition, response)
            for index, result in zip(indices, found, strict=True):
                ordered[index] = result
        else:
            # With many partitions a piece has few events, and `results` would cost more than they.
            for offset, index in enumerate(indices, response.first_offset):
                ordered[index] = PublishResult(names[index], partition, offset, False)
    return ordered


def results(names: Sequence[str], partition: int, response: m.Published) -> list[PublishResult]:
    """Decode a publish response into one result per event; raise ProtocolError if counts differ."""
    count = len(names)
    if count == 1 and not (response.offsets or response.duplicates):
        return [PublishResult(names[0], partition, response.first_offset, duplicate=False)]
    offsets: Sequence[int] = range(response.first_offset, response.first_offset + count)
    duplicates: Sequence[bool] = [False] * count
    if response.offsets or response.duplicates:
        check_count(response, count)
        offsets = array("q", response.offsets)
        duplicates = [flag != 0 for flag in response.duplicates]
    return list(
        map(
            PublishResult, names, repeat(partition), offsets, duplicates, states_of(response, count)
        )
    )
