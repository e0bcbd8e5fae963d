"""Runs a request on its partition's leader, which is this node or another."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Protocol, TypeVar, cast

import trio

from chronosdb.common.advice import FAILOVER_ADVICE, SEE_STATUS, STALL_ADVICE
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.partition.writing.proposals import Placement, PublishOutcome
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers import former_messages
from chronosdb.node.peers.fanout import RESPONSE_TIMEOUT_MS, Fanout
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.concurrency.fair_slots import FairSlots
from chronosdb.node.runtime.errors import from_log_error
from chronosdb.node.runtime.scheduling.forwarding_hold import ForwardingHold
from chronosdb.raft import OLDEST_LEVEL, TopicInfo
from chronosdb.wal import LogClosed
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotLeader, Overloaded, Timeout
from chronosdb.wire.former import current_response, former_response

R_co = TypeVar("R_co", bound=m.Message, covariant=True)


@dataclass(frozen=True, slots=True, eq=False)
class Traffic:
    """A class of requests to other nodes. Each has its own limit, so that none delays another."""

    #: Concurrent requests for one topic, to each node or in all; see `FairSlots`. A peer serves 512.
    limit: int
    per_node: bool = True
    timeout_ms: int = RESPONSE_TIMEOUT_MS
    #: Whether the timeout includes the wait for a free slot.
    times_queue: bool = False
    #: Whether the requests of one turn share a frame.
    bundled: bool = False


#: Dead letters and the events of schedules.
INTERNAL: Final = Traffic(64)
#: Short requests of clients.
CLIENT: Final = Traffic(64, times_queue=True, bundled=True)
#: Listings and bulk changes, which can take long.
SCAN: Final = Traffic(32, per_node=False, timeout_ms=25_000)
#: The search for the events that a transaction changes. Its commit waits for two of these.
SEARCH: Final = Traffic(32, timeout_ms=750, times_queue=True)
#: Leasing and settling events over HTTP.
PULL: Final = Traffic(64, bundled=True)
#: Requests for a share of a group's limits.
QUOTA: Final = Traffic(32, timeout_ms=1000, times_queue=True)
#: Asks the Raft leader whether a topic exists, before a client is told that it does not.
DENIAL: Final = Traffic(16, timeout_ms=500, times_queue=True, bundled=True)
#: The effects of committed transactions.
RELAY: Final = Traffic(64)
#: Waits for the jobs that were running at a split.
LOANS: Final = Traffic(32)

#: The requests that only add events; see `Broker.partition`.
_PUBLISHES: Final[frozenset[type]] = frozenset({m.Publish, f.ForwardPublish})
#: A timeout grows by a second for this many bytes of events, so that a slow link can carry them. A
#: connection on which nothing flows is closed sooner, and that fails its requests.
_SLOW_BYTES_PER_S: Final = 256 * 1024
#: The timeouts of waits for local partitions, by those extra seconds.
_TIMEOUTS: Final = trio.lowlevel.RunVar[dict[int, Timeouts] | None]("partition timeouts")


class Routable(Protocol[R_co]):
    """A request for one partition, with the class of its response."""

    @property
    def topic(self) -> str: ...
    @property
    def partition(self) -> int: ...
    @classmethod
    def expected(cls) -> type[R_co]: ...


class _Route(NamedTuple):
    handler: Callable[[Partition, Any], Awaitable[m.Message]]
    traffic: Traffic
    response: type[m.Message]


class Topics(Protocol):
    """The part of the broker that the router uses."""

    def topic(self, name: str) -> TopicInfo:
        """Return a topic. Raises NotFound."""
        ...

    def partition(
        self, topic: str, index: int, expected_count: int = 0, *, to_publish: bool = False
    ) -> Partition:
        """Return a partition that this node leads; see `Broker.partition` for the errors."""
        ...

    async def ensure_open(self, topic: str, index: int | None = None) -> None:
        """Open partitions on first use. Raises ChronosError."""
        ...

    async def lookup[T](self, find: Callable[[], T]) -> T:
        """Run a metadata lookup, and repeat it on the latest metadata if it raises NotFound."""
        ...


class Router:
    """Sends each request to the leader of its partition, on this node or another.

    A request is forwarded at most once. If leadership has moved, it fails with a retryable error.
    A forwarded request must fit into one peer frame (8 MiB).
    """

    def __init__(
        self, topics: Topics, metadata: Metadata, fanout: Fanout, hold: ForwardingHold
    ) -> None:
        self._hold = hold
        self._topics = topics
        self._metadata = metadata
        self._fanout = fanout
        self._routes: dict[type, _Route] = {}
        self._slots: dict[tuple[Traffic, str], FairSlots] = {}
        self.serve(m.Publish, self._publish, INTERNAL)
        for kind in former_messages.FORMER_REQUESTS:
            fanout.serve(kind, self._from_former_peer)

    def serve[Q: m.Call[Any]](
        self,
        kind: type[Q],
        handler: Callable[[Partition, Q], Awaitable[m.Message]],
        traffic: Traffic = CLIENT,
        response: type[m.Message] | None = None,
    ) -> None:
        """Register the handler that runs requests of a kind on a partition that this node leads.

        `response` is the class of its result, if that is not the one that the request declares.
        """
        self._routes[kind] = _Route(handler, traffic, response or kind.response)
        self._fanout.serve(kind, self._from_peer)

    async def _from_peer(self, _peer: str, request: Any) -> m.Message:
        kind = type(request)
        find = partial(self._topics.partition, *_address(request), to_publish=kind in _PUBLISHES)
        return await self._routes[kind].handler(await self._topics.lookup(find), request)

    async def _from_former_peer(self, peer: str, request: m.Message) -> m.Message:
        response = await self._from_peer(peer, former_messages.current_request(request))
        return cast("m.Message", former_response(request, response))

    async def call[R: m.Message](
        self, request: Routable[R], traffic: Traffic | None = None, *, forward: bool = True
    ) -> R:
        """Run a request on its partition's leader. `traffic` overrides the class of its kind.

        Raises:
            NotFound: see `here`.
            NotLeader: another node leads the partition, and `forward` is false.
            ChronosError: any other failure. The request may or may not have taken effect.
        """
        route = self._routes[type(request)]
        address = _address(request)
        await self._topics.ensure_open(request.topic, request.partition)
        partition = (
            await self._topics.lookup(partial(self.here, *address, type(request) in _PUBLISHES))
            if forward
            else self._topics.partition(*address)
        )
        if partition is None:
            return await self.forward(request, traffic or route.traffic)
        try:
            return cast("R", await route.handler(partition, request))
        except LogClosed as error:  # The leader has stepped down. A peer would answer the same.
            raise from_log_error(error) from None

    async def forward[R: m.Message](self, request: Routable[R], traffic: Traffic) -> R:
        """Send a request to the other node that leads its partition. Raises ChronosError."""
        message = cast("m.Message", request)
        if message.level > max(OLDEST_LEVEL, self._metadata.view.feature_level) and (
            former := former_messages.former_request(message)
        ):
            return cast("R", current_response(await self.forward(cast("Any", former), traffic)))
        require_level(self._metadata.view, message.level, message.feature)
        leader = self._remote_leader(request.topic, request.partition)
        route = self._routes.get(type(request))
        response = request.expected() if route is None else cast("type[R]", route.response)
        try:
            return await self.request(leader, message, response, traffic)
        except Timeout as error:
            if SEE_STATUS in error.message:
                raise
            where = f"partition {request.partition} of topic {request.topic!r}"
            why = f"{error.message}; node {leader} leads {where}: {FAILOVER_ADVICE}"
            raise Timeout(why, details=error.details) from None

    async def request[R: m.Message](
        self, node: str, message: m.Message, response: type[R], traffic: Traffic
    ) -> R:
        """Send a request to a node, within the limits of `traffic`; see `Fanout.request`."""
        key = traffic, node if traffic.per_node else ""
        if (slots := self._slots.get(key)) is None:
            slots = self._slots[key] = FairSlots(traffic.limit)
        topic = getattr(message, "topic", "")
        lane = node, topic
        extra_s = len(getattr(message, "batch", b"")) // _SLOW_BYTES_PER_S
        within_ms = traffic.timeout_ms + 1000 * extra_s
        send = partial(self._fanout.request, within_ms=within_ms, bundled=traffic.bundled)
        await trio.lowlevel.checkpoint_if_cancelled()
        if slots.take(lane):  # Without a queue, the request needs no second timeout.
            try:
                return await send(node, message, response)
            finally:
                slots.release(lane)
        if traffic is CLIENT:
            self._hold.note_queued(topic, slots.backlog(lane))
        with trio.move_on_after(within_ms / 1000 if traffic.times_queue else inf):
            await slots.wait(lane)
            try:
                result = await send(node, message, response)
            finally:
                slots.release(lane)
            if traffic is CLIENT:
                self._hold.note_answered(topic, slots.backlog(lane))
            return result
        raise timeout_error()

    def leader(self, topic: str, index: int) -> str:
        """Return the name of a partition's leader; see `here` for the errors."""
        is_local = self.here(topic, index) is not None
        return self._fanout.me if is_local else self._remote_leader(topic, index)

    def leaders(self, topic: str) -> set[str]:
        """Return the nodes that lead some partition of a topic, or raise NotFound."""
        leaders = self._topics.topic(topic).leaders
        return set(leaders) - {""} if self._fanout.has_peers else {self._fanout.me}

    def here(
        self, topic: str, index: int, expected_count: int = 0, to_publish: bool = False
    ) -> Partition | None:
        """Return the partition if this node leads it, or None if another node does.

        Raises:
            NotFound: no such topic or partition, or the partition count is not `expected_count`.
            Overloaded: the partition has no leader.
        """
        try:
            return self._topics.partition(topic, index, expected_count, to_publish=to_publish)
        except NotLeader:
            return None

    async def publish(self, topic: str, index: int, batch: EventBatch, partitions: int = 0) -> None:
        """Publish events that the node itself creates, such as dead letters.

        Waits for at least a quorum of replicas, even if the topic's `acks` setting asks for less.
        `partitions` is the count with which `index` was chosen, or 0 if that need not be checked.

        Raises:
            ChronosError: the batch may or may not have been stored.
        """
        await self.call(m.Publish(f.NO_REQUEST, topic, index, batch.blob, partitions=partitions))

    def publish_here(
        self, partition: Partition, batch: EventBatch, outcome: PublishOutcome
    ) -> None:
        """Queue a publish to a partition that this node leads; call `outcome` with the result.

        This is for events that the node itself creates, such as dead letters.
        """
        settings = self._topics.topic(partition.id.topic).settings
        leader_only = settings.get("acks") == Acks.LEADER
        partition.publish(batch, outcome, Acks.QUORUM if leader_only else None)

    async def published(self, partition: Partition, batch: EventBatch) -> Placement:
        """Publish a batch to a local partition, wait until it is stored and return its offsets.

        This is for events that the node itself creates. Raises ChronosError on failure.
        """
        submit = partial(self.publish_here, partition, batch)
        return await await_callback_in_time(submit, len(batch.blob))

    async def change(
        self, topic: str, index: int, message_id: bytes, due_ms: int | None, partitions: int = 0
    ) -> Change:
        """Reschedule an event, or cancel it if `due_ms` is None. See `publish` for `partitions`.

        Raises:
            ChronosError: the change may or may not have been applied.
        """
        request = m.ChangeEvent(
            f.NO_REQUEST, topic, index, m.Selector(message_id), due_ms, partitions
        )
        return cast("Change", (await self.call(request, INTERNAL)).outcome)

    def _remote_leader(self, topic: str, index: int) -> str:
        leader = self._topics.topic(topic).leaders[index]
        if leader in {"", self._fanout.me}:
            raise Overloaded(
                f"partition {index} of topic {topic!r} has no leader now; {SEE_STATUS}"
            )
        return leader

    async def _publish(self, partition: Partition, request: m.Publish) -> m.Published:
        # Skip the publish limits: a dead letter has more headers than the original event.
        await self.published(partition, EventBatch(request.batch))
        return m.Published(f.NO_REQUEST, 0)


def _address(request: Routable[Any]) -> tuple[str, int, int]:
    """Return a request's topic and partition, and the partition count that it expects or 0."""
    return request.topic, request.partition, getattr(request, "partitions", 0)


async def await_callback_in_time[T](
    submit: Callable[[Callable[[T | ChronosError], None]], None], nbytes: int = 0
) -> T:
    """Call `submit` with a callback, and wait for the result passed to that callback.

    The wait has a timeout, because a partition with too few in-sync replicas may never respond.
    It is longer if `nbytes` of events must be replicated.

    Raises:
        Timeout: the request may still complete later.
    """
    if (known := _TIMEOUTS.get(None)) is None:
        _TIMEOUTS.set(known := {})
    extra_s = nbytes // _SLOW_BYTES_PER_S
    if (timeouts := known.get(extra_s)) is None:
        timeouts = known[extra_s] = Timeouts(RESPONSE_TIMEOUT_MS / 1000 + extra_s)
    if not (outcomes := await timeouts.wait(submit)):
        raise timeout_error()
    if isinstance(outcomes[0], ChronosError):
        raise cast("ChronosError", outcomes.pop())  # Its traceback refers to this frame.
    return outcomes[0]


def timeout_error() -> Timeout:
    """Return the error for a partition that did not respond in time."""
    return Timeout(f"a partition did not respond within {RESPONSE_TIMEOUT_MS} ms; {STALL_ADVICE}")
