"""The Kafka addresses of a cluster's nodes, and the leaders of its partitions."""

import zlib
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.fanout import Fanout
from chronosdb.raft import TopicInfo
from chronosdb.wire.errors import ChronosError

#: How long a client's request waits for other nodes, before it uses what this node knows.
_WAIT_MS: Final = 500


def node_number(name: str) -> int:
    """Return a node's broker id. It depends only on the name, so membership changes keep it."""
    return zlib.crc32(name.encode()) % 10**9


class Endpoint(NamedTuple):
    """A node's Kafka listener."""

    number: int
    host: str
    port: int
    rack: str


@dataclass(frozen=True, slots=True)
class Routes:
    """The metadata with which a Kafka client finds partition leaders."""

    cluster_id: str
    #: The Raft leader, if one is known.
    controller: str | None
    me: str
    #: The live nodes that have a Kafka listener, by name.
    nodes: dict[str, Endpoint]
    topics: list[TopicInfo]


class RouteFinder:
    """Asks each node for its Kafka address, and remembers it until that node restarts."""

    def __init__(
        self, cluster_id: str, metadata: Metadata, fanout: Fanout, own: tuple[str, int] | None
    ) -> None:
        self._cluster_id = cluster_id
        self._metadata = metadata
        self._fanout = fanout
        self._addresses = {fanout.me: own}
        #: The incarnation of each other node when it was asked.
        self._asked: dict[str, int] = {}
        fanout.serve(f.GetKafkaAddress, self._serve)

    async def find(self, names: list[str] | None) -> Routes:
        """Return the routes to those of the named topics that exist; None selects all topics."""
        metadata = self._metadata
        me = self._fanout.me
        if any(name not in metadata.view.topics for name in names or ()):
            # Another node may have just created the topic.
            with trio.move_on_after(_WAIT_MS / 1000), suppress(ChronosError):
                await metadata.read()
        await self._refresh()
        view = metadata.view
        nodes = {
            node: Endpoint(node_number(node), *address, view.nodes[node].rack)
            for node in sorted({me, *self._fanout.nodes()})
            if (address := self._addresses.get(node)) is not None
        }
        wanted = sorted(view.topics) if names is None else names
        topics = [view.topics[name] for name in wanted if name in view.topics]
        return Routes(self._cluster_id, metadata.leader, me, nodes, topics)

    async def _refresh(self) -> None:
        view = self._metadata.view
        fanout = self._fanout
        stale = [
            node
            for node in fanout.nodes()
            if node != fanout.me and self._asked.get(node) != view.nodes[node].incarnation
        ]
        if not stale:
            return
        replies = await fanout.each(stale, f.GetKafkaAddress(), f.KafkaAddress, within_ms=_WAIT_MS)
        for node, reply in replies.items():
            if not isinstance(reply, ChronosError):
                self._addresses[node] = reply.address
                self._asked[node] = view.nodes[node].incarnation

    async def _serve(self, _peer: str, _request: f.GetKafkaAddress) -> f.KafkaAddress:
        return f.KafkaAddress(self._addresses[self._fanout.me])
