"""Finding out who leads: many may ask at the same time, and again and again; the nodes are asked once."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.leader_cache import MAX_KNOWN, LeaderCache
from chronosdb.client.network.pool import ConnectionPool
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound

#: A topic is not described twice within this time.
REST_S: Final = 0.05
#: So many nodes are believed that there is no such topic. One alone may not have heard of it yet.
LACKING: Final = 2
#: So many times running nodes are believed that are no majority, where there is a connection to no other.
BELIEVED: Final = 4
#: A node that does not answer within this time is left for another.
ANSWER_S: Final = 1.0


class _Enquiry:
    """A topic that is being asked about, or was a moment ago."""

    def __init__(self, told_by: Connection | None) -> None:
        #: Set when the answer is there, or there is none.
        self.done = anyio.Event()
        #: A node that has more to say than what was asked so far; None: any node is as good.
        self.told_by = told_by
        #: How many nodes have said by now that there is no such topic.
        self.lacking = 0


class MetadataRefresher:
    """Keeps `leaders` up to date, topic by topic, when somebody has reason to doubt it."""

    def __init__(self, leaders: LeaderCache, nodes: ConnectionPool, tasks: TaskGroup) -> None:
        self._leaders = leaders
        self._nodes = nodes
        self._tasks = tasks
        #: Invariant: one task for each.
        self._enquiries: dict[str, _Enquiry] = {}
        #: By topic, the address of the node that was asked last.
        self._asked_last: dict[str, str] = {}
        #: How many times running there was no majority to ask. The others may have cut those off.
        self._alone = 0

    async def refresh(self, topic: str) -> None:
        """Return when a node has said who leads a topic, just before or from now on; or none did."""
        if not self._nodes.closed:
            await self._enquiry(topic, None).done.wait()

    def told(self, topic: str, connection: Connection | None = None) -> None:
        """A topic's leaders have changed; the node behind `connection` knows more."""
        if self._leaders.all(topic) and not self._nodes.closed:
            self._enquiry(topic, connection)

    def learn(self, reply: m.TopicReply) -> None:
        """A node has described a topic."""
        self._nodes.learn(reply.nodes)
        if self._leaders.learn(reply):
            self._nodes.changed.fire()  # for those who wait for a node that does not lead any more

    def _enquiry(self, topic: str, told_by: Connection | None) -> _Enquiry:
        enquiry = self._enquiries.get(topic)
        if enquiry is None:
            enquiry = self._enquiries[topic] = _Enquiry(told_by)
            self._tasks.start_soon(self._enquire, topic, enquiry)
        elif told_by is not None:
            enquiry.told_by = told_by
        return enquiry

    async def _enquire(self, topic: str, enquiry: _Enquiry) -> None:
        again = True
        while again:
            told_by, enquiry.told_by = enquiry.told_by, None
            enquiry.lacking = 0
            if not await self._ask(topic, told_by, enquiry) and enquiry.lacking:
                self._leaders.forget(topic)
            enquiry.done.set()
            await anyio.sleep(REST_S)
            again = enquiry.told_by is not None
        del self._enquiries[topic]

    async def _ask(self, topic: str, told_by: Connection | None, enquiry: _Enquiry) -> bool:
        """Whether a node has described the topic."""
        with suppress(ChronosError), anyio.move_on_after(ANSWER_S):
            await self._nodes.any()
        candidates = self._candidates(topic, told_by)
        self._alone = self._alone + 1 if len(candidates) <= len(self._nodes.others()) else 0
        if self._alone > BELIEVED:
            self._alone = 0
            described = await self._others_describe(topic, enquiry)
            if described or enquiry.lacking == LACKING:
                return described
        for connection in candidates:
            self._asked_last[topic] = connection.welcome.address
            if len(self._asked_last) > MAX_KNOWN:
                del self._asked_last[next(iter(self._asked_last))]
            if await self._described(topic, connection, enquiry):
                return True
            if enquiry.lacking == LACKING:
                return False
        return await self._others_describe(topic, enquiry)

    async def _others_describe(self, topic: str, enquiry: _Enquiry) -> bool:
        """Whether one of the nodes has that there is no connection to."""
        for address in self._nodes.others():
            with suppress(ChronosError), anyio.move_on_after(ANSWER_S):
                connection = await self._nodes.node(address)
                if await self._described(topic, connection, enquiry):
                    return True
            if enquiry.lacking == LACKING:
                break
        return False

    def _candidates(self, topic: str, told_by: Connection | None) -> Sequence[Connection]:
        """Whom to ask: who knows more, and then who was heard of last, for others may be dead.

        But not the same one twice running: a node that the others have cut off, and that led until then,
        answers as quickly as ever, and will not know better.
        """
        last = self._asked_last.get(topic)
        found = sorted(
            self._nodes.open(), key=lambda one: (one.welcome.address == last, -one.heard_s)
        )
        if told_by is not None and not told_by.lost.is_set():
            found.insert(0, told_by)
        # There may be two connections to one node: it has one say.
        by_node: dict[str, Connection] = {}
        for connection in found:
            by_node.setdefault(connection.welcome.address, connection)
        return list(by_node.values())

    async def _described(self, topic: str, connection: Connection, enquiry: _Enquiry) -> bool:
        with anyio.move_on_after(ANSWER_S):
            try:
                reply = connection.ask(lambda request: m.DescribeTopic(request, topic))
                self.learn(await reply.wait(m.TopicReply))
            except NotFound:
                enquiry.lacking += 1
            except ChronosError:
                pass  # another node may know
            else:
                return True
        return False
