"""Refreshing of partition leaders. Concurrent refreshes of a topic share one request."""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.leader_cache import MAX_KNOWN, LeaderCache
from chronosdb.client.network.pool import ConnectionPool
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound

#: The minimum interval between refreshes of a topic, and that if a node has announced a change.
MIN_INTERVAL_S: Final = 0.05
_ANNOUNCED_INTERVAL_S: Final = 0.01
#: The number of nodes that must report a topic as missing. A single node may be lagging.
NOT_FOUND_QUORUM: Final = 2
#: Try another node if there is no response within this time.
RESPONSE_TIMEOUT_S: Final = 1.0


class _Refresh:
    """The state of a running or just completed lookup of one topic's partition leaders."""

    def __init__(self, notifier: Connection | None) -> None:
        #: Set when the refresh succeeds or fails.
        self.done = anyio.Event()
        #: The connection that announced a leader change since the last request, if any.
        self.notifier = notifier
        #: The number of nodes that reported the topic as missing.
        self.not_found = 0
        #: Encloses a lookup that began without a notifier, or the rest after a lookup. Either is
        #: cancelled as soon as there is a notifier to ask, since other nodes may be down.
        self.unannounced = anyio.CancelScope()


class MetadataRefresher:
    """A service that updates the leader cache on demand, one topic at a time."""

    def __init__(self, leaders: LeaderCache, nodes: ConnectionPool, tasks: TaskGroup) -> None:
        self._leaders = leaders
        self._nodes = nodes
        self._tasks = tasks
        #: Invariant: each entry has one running task.
        self._refreshes: dict[str, _Refresh] = {}
        #: By topic, the address of the node that was asked last.
        self._last_queried: dict[str, str] = {}
        #: The topic and the address of each running `_double_check`.
        self._checks: set[tuple[str, str]] = set()

    async def refresh(self, topic: str) -> None:
        """Start or join a refresh of a topic's leaders, and wait until it succeeds or fails."""
        if not self._nodes.closed:
            await self._start(topic, None).done.wait()

    def notify(self, topic: str, connection: Connection | None = None) -> None:
        """Start a background lookup of a topic's partition leaders, because they may have changed.

        The node on `connection` is asked first, without waiting for a search among the others.
        Topics that are not cached are ignored.
        """
        if self._leaders.all(topic) and not self._nodes.closed:
            self._start(topic, connection)

    def update(self, reply: m.TopicReply) -> None:
        """Update the cached leaders and node addresses from a topic description."""
        self._nodes.update_addresses(reply.nodes)
        if self._leaders.update(reply):
            self._nodes.changed.fire()  # Wake tasks that are connecting to a former leader.

    def _start(self, topic: str, notifier: Connection | None) -> _Refresh:
        """Return the topic's running refresh, or start one. `notifier` is the node to ask first."""
        state = self._refreshes.get(topic)
        if state is None:
            state = self._refreshes[topic] = _Refresh(notifier)
            self._tasks.start_soon(self._run, topic, state)
        elif notifier is not None:
            state.notifier = notifier
            state.unannounced.cancel()
        return state

    async def _run(self, topic: str, state: _Refresh) -> None:
        """Look up a topic's leaders, and do so again if a change is announced meanwhile."""
        again = True
        while again:
            notifier, state.notifier = state.notifier, None
            state.not_found = 0
            state.unannounced = anyio.CancelScope()
            with state.unannounced if notifier is None else nullcontext():
                if not await self._query_nodes(topic, notifier, state) and state.not_found:
                    self._leaders.forget(topic)
            if state.unannounced.cancelled_caught:
                continue
            state.done.set()
            await anyio.sleep(_ANNOUNCED_INTERVAL_S)
            if state.notifier is None:
                with anyio.CancelScope() as state.unannounced:
                    await anyio.sleep(MIN_INTERVAL_S - _ANNOUNCED_INTERVAL_S)
            again = state.notifier is not None
        del self._refreshes[topic]

    async def _query_nodes(self, topic: str, notifier: Connection | None, state: _Refresh) -> bool:
        """Ask one node after another for a topic's partition leaders; return True on success."""
        with suppress(ChronosError), anyio.move_on_after(RESPONSE_TIMEOUT_S):
            await self._nodes.any()
        for connection in self._candidates(topic, notifier):
            self._last_queried[topic] = connection.welcome.address
            if len(self._last_queried) > MAX_KNOWN:
                del self._last_queried[next(iter(self._last_queried))]
            if await self._described(topic, connection, state):
                return True
            if state.not_found == NOT_FOUND_QUORUM:
                return False
        return await self._others_describe(topic, state)

    async def _others_describe(self, topic: str, state: _Refresh) -> bool:
        """Look up a topic's leaders on the nodes to which the client has no connection yet.

        Return True on success.
        """
        for address in self._nodes.others():
            with suppress(ChronosError), anyio.move_on_after(RESPONSE_TIMEOUT_S):
                connection = await self._nodes.node(address)
                if await self._described(topic, connection, state):
                    return True
            if state.not_found == NOT_FOUND_QUORUM:
                break
        return False

    def _candidates(self, topic: str, notifier: Connection | None) -> Sequence[Connection]:
        """Return the open connections, sorted by which node to ask first for a topic's leaders.

        A node that announced a leader change comes first. The others follow, most recently heard
        from first. The node used for the previous lookup goes to the end, in case it is stale.
        """
        last = self._last_queried.get(topic)
        found = sorted(
            self._nodes.open(), key=lambda one: (one.welcome.address == last, -one.received_s)
        )
        if notifier is not None and not notifier.lost.is_set():
            found.insert(0, notifier)
        # Count each node once, even if it has two connections.
        by_node: dict[str, Connection] = {}
        for connection in found:
            by_node.setdefault(connection.welcome.address, connection)
        return list(by_node.values())

    async def _described(self, topic: str, connection: Connection, state: _Refresh) -> bool:
        """Ask one node for a topic's leaders, cache them, and return True on success."""
        with anyio.move_on_after(RESPONSE_TIMEOUT_S):
            try:
                reply = connection.send_request(lambda request: m.DescribeTopic(request, topic))
                self.update(described := await reply.wait(m.TopicReply))
            except NotFound:
                state.not_found += 1
            except ChronosError:
                pass  # another node may know
            else:
                if described.is_unsure and not self._nodes.closed:
                    for address in self._nodes.next_two(but=connection.welcome.address):
                        self._tasks.start_soon(self._double_check, topic, address)
                return True
        return False

    async def _double_check(self, topic: str, address: str) -> None:
        """Ask another node, because one was unsure. It may be down, so nothing waits for this."""
        if (topic, address) in self._checks:
            return
        self._checks.add((topic, address))
        with suppress(ChronosError), anyio.move_on_after(RESPONSE_TIMEOUT_S):
            connection = await self._nodes.node(address)
            self.update(await connection.call(m.DescribeTopic(0, topic)))
        self._checks.remove((topic, address))
