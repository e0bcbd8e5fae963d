"""Request routing.

Requests for a partition go to its cached leader; others go to any node. If the cached leader is
stale, the client refreshes it and retries within the same deadline. A standalone node receives all
requests, with no leader tracking.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, Protocol, TypeAlias

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection, RequestFactory
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import LeaderCache, Partition
from chronosdb.client.network.metadata_refresher import MetadataRefresher
from chronosdb.client.network.pool import CONNECT_TIMEOUT_S, ConnectionPool
from chronosdb.client.network.retry import Retry
from chronosdb.client.network.routes import UNREACHABLE
from chronosdb.client.runtime.errors import not_sent
from chronosdb.common.advice import FAILOVER_ADVICE, STALL_ADVICE
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    ChronosError,
    Conflict,
    ConnectionLost,
    NotFound,
    NotLeader,
    Overloaded,
    Timeout,
)

#: The refresh interval while a partition has no leader.
LEADER_POLL_S: Final = 0.25
#: A change of leader usually takes milliseconds, so retries then wait this share of their backoff.
_CHANGE_SHARE: Final = 1 / 8
#: Check for a leader change if a response takes longer than this.
SLOW_RESPONSE_S: Final = 1.0
#: The most requests that `call_each` has in flight at once.
IN_FLIGHT: Final = 64

#: A request in flight: its connection and response future.
SentRequest: TypeAlias = tuple[Connection, ResponseFuture]
Send: TypeAlias = Callable[[RequestFactory, Connection], SentRequest]


class Sequencer(Protocol):
    """Decides when the requests of `Cluster.call_all` are sent and retried."""

    def can_be_followed(self) -> bool:
        """Tell whether a request may start before those in flight have finished."""

    async def start(
        self, partition: Partition, make_request: RequestFactory, send: Send
    ) -> SentRequest | None:
        """Do as `Cluster.start`."""

    async def finish[R: m.Message](
        self,
        partition: Partition,
        make_request: RequestFactory,
        first: SentRequest | None,
        expected: type[R],
    ) -> R:
        """Do as `Cluster.finish`."""


class Cluster:
    """A router that sends each request to the right node and retries until its deadline."""

    def __init__(self, nodes: ConnectionPool, retry: Retry, tasks: TaskGroup) -> None:
        self.retry = retry
        self.leaders = LeaderCache()
        #: Yields an unused `stream` for `PublishInOrder`.
        self.stream_ids = count()
        self.client_name = nodes.client_name
        self._nodes = nodes
        self._refresher = MetadataRefresher(self.leaders, nodes, tasks)
        nodes.on_leaders_changed = self._refresher.notify
        nodes.on_reconnect = self.leaders.reset_versions

    @property
    def clustered(self) -> bool:
        """Whether the client is connected to a cluster rather than a standalone node."""
        return self._nodes.clustered

    @property
    def closed(self) -> bool:
        """Whether the client is closed."""
        return self._nodes.closed

    # ---- requests ----------------------------------------------------------------------------

    async def call[R: m.Message](
        self, request: m.Request[R], partition: Partition | None = None
    ) -> R:
        """Send a request with retries, and return its response.

        A `PartitionRequest` goes to its partition's leader. Another request goes to the leader of
        `partition` if that is given, or else to any node that supports its feature level.

        Raises:
            Conflict: the leader, or every reachable node, runs a version that lacks the request.
            ChronosError: see `Retry.run`.
        """
        if isinstance(request, m.PartitionRequest):
            partition = Partition(request.topic, request.partition)
        if partition is not None:
            return await self.finish(partition, request.numbered, None, request.expected())
        return await self._on_any_node(request, lambda connection: connection.call(request))

    async def call_counted[R: m.Message](self, request: m.Request[R]) -> tuple[R, int]:
        """Do as `call` for a request to any node, and also return how often it was sent."""
        attempts = 0

        async def once(connection: Connection) -> R:
            nonlocal attempts
            attempts += 1
            return await connection.call(request)

        return await self._on_any_node(request, once), attempts

    async def call_each[R: m.Message](self, requests: Sequence[m.PartitionRequest[R]]) -> list[R]:
        """Pipeline small requests of one kind to their leaders; see `call_all`."""
        if not requests:
            return []
        addressed = ((Partition(one.topic, one.partition), one.numbered, 1) for one in requests)
        return await self.call_all(addressed, requests[0].expected(), IN_FLIGHT)

    async def _find_upgraded(self, request: m.Message, older: Connection) -> Connection:
        """Return a connection to a node that supports `request`, which the node `older` lacks.

        Raise Conflict if no reachable node does.
        """
        if self.clustered:
            for node in (await older.call(m.DescribeCluster(0, None))).cluster.nodes:
                with suppress(ChronosError), anyio.move_on_after(CONNECT_TIMEOUT_S):
                    connection = await self.node(node.address)
                    if connection.welcome.feature_level >= request.level:
                        return connection
        raise Conflict(
            f"{request.feature} needs feature level {request.level}, and no reachable node supports"
            " it: upgrade ChronosDB on the nodes",
            details={"feature_level": request.level},
        )

    async def delete(self, request: m.Request[m.Done]) -> str:
        """Send a request that deletes an object, such as a topic, to any node, with retries.

        NotFound on a retry counts as success if an earlier attempt may have deleted the object.
        Return the node's warning, which is usually empty.

        Raises:
            NotFound: the object did not exist.
            ChronosError: see `Retry.run`.
        """
        maybe_deleted = False

        async def once(connection: Connection) -> str:
            nonlocal maybe_deleted
            try:
                return (await connection.call(request)).warning
            except NotFound:
                if not maybe_deleted:
                    raise
                return ""
            except ChronosError as error:
                maybe_deleted = maybe_deleted or not isinstance(error, Overloaded)
                raise

        return await self._on_any_node(request, once)

    async def _on_any_node[T](
        self, request: m.Message, once: Callable[[Connection], Awaitable[T]]
    ) -> T:
        """Call `once` with a connection to any node that supports `request`, with retries.

        If the retries run out, later requests avoid the node that was tried last.
        """
        tried: Connection | None = None

        async def attempt() -> T:
            nonlocal tried
            tried = await self._nodes.any()
            if tried.welcome.feature_level < request.level:
                return await once(await self._find_upgraded(request, tried))
            return await once(tried)

        try:
            return await self.retry.run(attempt)
        except ChronosError as error:
            if error.retryable and tried is not None:
                self._nodes.avoid(tried)
            raise

    async def call_all[R: m.Message](
        self,
        requests: Iterable[tuple[Partition, RequestFactory, int]],
        expected: type[R],
        budget: int,
        outcomes: list[R | ChronosError | None] | None = None,
        share: Callable[[Connection, RequestFactory], ResponseFuture | None] = lambda *_: None,
        *,
        sequencer: Sequencer | None = None,
    ) -> list[R]:
        """Pipeline requests to their partitions' leaders, and return the responses in order.

        Each item of `requests` is a partition, a function that builds the request, and its size.
        The sizes in flight total at most `budget`, except that a larger request is sent alone. Each
        request has its own deadline.

        On failure, the list `outcomes` receives the response or error of each request begun so
        far, or None for one that was not sent.

        `share` may merge the first attempt of a request into another request. It then returns the
        future of the response, and otherwise None.

        Raises:
            ChronosError: the first failure. Later requests may have succeeded.
        """
        responses: list[R] = []
        in_flight: deque[tuple[Partition, RequestFactory, SentRequest | None, int]] = deque()
        size = 0
        abandoned = False
        via: Sequencer = sequencer or self

        def unless_abandoned(make_request: RequestFactory, request: int) -> m.Message:
            # Drop abandoned requests, which would otherwise pile up on a slow connection.
            if abandoned:
                raise not_sent()
            return make_request(request)

        def send(make_request: RequestFactory, to: Connection) -> SentRequest:
            guarded = partial(unless_abandoned, make_request)
            return to, share(to, make_request) or to.send_deferred(guarded)

        async def finish_oldest() -> int:
            partition, make_request, sent_request, nbytes = in_flight.popleft()
            responses.append(await via.finish(partition, make_request, sent_request, expected))
            return nbytes

        try:
            for partition, make_request, nbytes in requests:
                while in_flight and (size + nbytes > budget or not via.can_be_followed()):
                    size -= await finish_oldest()
                sent_request = await via.start(partition, make_request, send)
                in_flight.append((partition, make_request, sent_request, nbytes))
                size += nbytes
            while in_flight:
                await finish_oldest()
        except ChronosError as error:
            if outcomes is not None:
                # Wait for the other requests, except after a retryable error, which has used up the
                # timeout.
                until_s = anyio.current_time() + (0 if error.retryable else self.retry.timeout_s)
                outcomes += [*responses, error]
                outcomes += [await _outcome(sent, expected, until_s) for _, _, sent, _ in in_flight]
            raise
        finally:
            abandoned = True
        return responses

    def can_be_followed(self) -> bool:
        """Return True: without another `Sequencer`, requests may overtake each other."""
        return True

    async def start(
        self, partition: Partition, make_request: RequestFactory, send: Send
    ) -> SentRequest | None:
        """Make a request's first attempt with `send`. Return None if there is no connection yet."""
        if self._nodes.clustered:
            to = self.open(partition) or await self._try_connection(partition)
        else:
            to = self._nodes.some
        return None if to is None else send(make_request, to)

    # ---- connections -------------------------------------------------------------------------

    async def connection(self, partition: Partition) -> Connection:
        """Return a connection to a partition's leader.

        Raises:
            ChronosError: the leader is unreachable.
        """
        while address := self.leaders.of(partition):
            # The leader can change during the wait, so look it up on each iteration.
            if (connection := self._leader_at(address, partition)) is not None:
                return connection
            with anyio.move_on_after(SLOW_RESPONSE_S) as waiting:
                await self._nodes.changed.wait()
            if waiting.cancelled_caught:  # The node that would announce a change may be gone too.
                self._refresher.notify(partition.topic)
        return await self._nodes.any()

    def _leader_at(self, address: str, partition: Partition) -> Connection | None:
        """Do as `ConnectionPool.at`, with an error that says why that node is needed."""
        try:
            return self._nodes.at(address)
        except ConnectionLost as error:
            if not (self.clustered and error.retryable):
                raise
            advice = "" if UNREACHABLE in error.details else f": {FAILOVER_ADVICE}"
            raise type(error)(
                f"{error.message}; that node leads partition {partition.number} of topic"
                f" {partition.topic!r}{advice}",
                details=error.details,
            ) from error

    async def node(self, address: str) -> Connection:
        """Return a connection to the node at `address`; see `ConnectionPool.node`."""
        return await self._nodes.node(address)

    # ---- leaders -----------------------------------------------------------------------------

    def update_topic(self, reply: m.TopicReply) -> None:
        """Update the cached leaders and node addresses from a topic description."""
        self._refresher.update(reply)

    def unreachable(self, topics: Iterable[str]) -> tuple[tuple[str, int], ...]:
        """List the partitions of `topics` to whose leaders connecting fails. Safe in any thread."""
        return tuple(
            (topic, number)
            for topic in sorted(set(topics))
            for number, address in enumerate(self.leaders.peek(topic))
            if self._nodes.is_failing(address)
        )

    def note_leader(self, partition: Partition, connection: Connection) -> None:
        """Refresh the cache in the background unless it knows the node `connection` as leader.

        Call this when that node has acted as the partition's leader.
        """
        if self.clustered and self.leaders.of(partition) != connection.welcome.address:
            self._refresher.notify(partition.topic, connection)

    async def refresh(self, topic: str) -> None:
        """Try to fetch a topic's current partition leaders into the cache."""
        await self._refresher.refresh(topic)

    async def pause(self, partition: Partition, error: ChronosError, delay_s: float) -> None:
        """Wait before retrying a failed request.

        If the error suggests that the partition's leader changed, also look up the leader again.
        """
        if not self.clustered:
            await anyio.sleep(delay_s)
            return
        leaderless = not isinstance(error, Overloaded) or "leader" in error.details
        if "leader" in error.details and delay_s < self.retry.backoff.cap_s / 2:
            delay_s *= _CHANGE_SHARE
        with anyio.move_on_after(min(delay_s, LEADER_POLL_S) if leaderless else delay_s):
            await self.leaders.changed.wait()
        if leaderless:
            await self.refresh(partition.topic)

    async def exists_elsewhere(self, partition: Partition, error: NotFound) -> bool:
        """Return whether a partition exists even though one node answered NotFound.

        That node's metadata may be stale, so the topic's leaders are fetched again.
        """
        if not self.clustered or error.details:
            return False
        await self.refresh(partition.topic)
        return partition.number < len(self.leaders.all(partition.topic))

    # ---- attempts ----------------------------------------------------------------------------

    async def response[R: m.Message](
        self,
        partition: Partition,
        target: Connection,
        reply: ResponseFuture,
        expected: type[R],
    ) -> R:
        """Wait for a response, watching for a leader change if it is slow.

        Raises:
            NotLeader: another node became the leader before a response arrived.
            ChronosError: see `ResponseFuture.wait`.
        """
        if not self.clustered:
            return await reply.wait(expected)
        with anyio.move_on_after(SLOW_RESPONSE_S):
            return await reply.wait(expected)
        while True:
            await self.refresh(partition.topic)
            if error := self.deposed_error(partition, target, reply):
                raise error
            with self.leaders.until_change(LEADER_POLL_S):
                return await reply.wait(expected)

    def deposed_error(
        self, partition: Partition, target: Connection, reply: ResponseFuture
    ) -> NotLeader | None:
        """Return the error for a request that is unanswered while another node leads, or None."""
        if reply.resolved or self.leaders.of(partition) in {"", target.welcome.address}:
            return None
        return NotLeader(
            f"no response from {target.welcome.address}, which no longer leads partition"
            f" {partition.number}; the outcome is unknown"
        )

    def open(self, partition: Partition) -> Connection | None:
        """Return the open connection to a partition's leader, or None."""
        address = self.leaders.of(partition)
        if not address:
            return self._nodes.some
        with suppress(ChronosError):
            return self._nodes.at(address)
        return None

    async def _try_connection(self, partition: Partition) -> Connection | None:
        """Wait briefly for a connection to a partition's leader; return None on failure."""
        with suppress(ChronosError), anyio.move_on_after(CONNECT_TIMEOUT_S):
            return await self.connection(partition)
        return None

    async def finish[R: m.Message](
        self,
        partition: Partition,
        make_request: RequestFactory,
        first: SentRequest | None,
        expected: type[R],
        spent_s: float = 0,
    ) -> R:
        """Complete a request to a partition's leader, retrying as needed; return the response.

        If the caller has already sent the request once, it passes that attempt as `first`.
        `spent_s` is the part of the timeout that has passed already.
        """
        if first is not None and isinstance(response := first[1].response, expected):
            return response
        attempts = iter((first,))

        async def attempt() -> R:
            sent_request = next(attempts, None)
            if self._nodes.clustered:
                try:
                    return await self._attempt(partition, make_request, sent_request, expected)
                except NotFound as error:
                    error.retryable = await self.exists_elsewhere(partition, error)
                    raise
            _, reply = sent_request or _send_on(await self._nodes.any(), make_request)
            return await reply.wait(expected)

        return await self.retry.run(attempt, partial(self.pause, partition), spent_s)

    async def _attempt[R: m.Message](
        self,
        partition: Partition,
        make_request: RequestFactory,
        sent_request: SentRequest | None,
        expected: type[R],
    ) -> R:
        """Make one attempt in a cluster.

        If the node is gone or no longer leads, and another leader is known, that one is tried at
        once, without a backoff.
        """
        connection, reply = sent_request or _send_on(await self.connection(partition), make_request)
        try:
            return await self.response(partition, connection, reply, expected)
        except (NotLeader, ConnectionLost) as error:
            alternative = self._alternative(partition, connection.welcome.address, error)
            if not alternative or not error.retryable:
                raise
            first = error
        connection, reply = _send_on(await self._nodes.node(alternative), make_request)
        try:
            return await self.response(partition, connection, reply, expected)
        except Overloaded:
            if first.details.get("leader"):
                raise
            # Overloaded promises that nothing was stored, but the first attempt may have been.
            raise first from None

    def _alternative(self, partition: Partition, tried: str, error: ChronosError) -> str:
        """Return the address of the likely new leader after a request failed, or "" if unknown."""
        hint = error.details.get("leader")
        if isinstance(hint, str) and hint:
            # Follow the leader hint, but refresh too, because the hint may be stale.
            self._refresher.notify(partition.topic)
            return hint
        leader = self.leaders.of(partition)
        return "" if leader == tried else leader


async def _outcome[R: m.Message](
    sent_request: SentRequest | None, expected: type[R], until_s: float
) -> R | ChronosError | None:
    """Wait for a request's response or error without retrying it; None if it was not sent."""
    if sent_request is None:
        return None
    with anyio.CancelScope(deadline=until_s):
        try:
            return await sent_request[1].wait(expected)
        except ChronosError as error:
            return error
    return Timeout(f"no answer arrived in time; the outcome is unknown; {STALL_ADVICE}")


def _send_on(connection: Connection, make_request: RequestFactory) -> SentRequest:
    return connection, connection.send_request(make_request)
