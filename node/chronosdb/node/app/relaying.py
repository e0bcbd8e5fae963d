"""Decides whether, and to which member of the cluster, a client's connection is relayed."""

from collections.abc import Awaitable, Callable

from chronosdb.node.app.mode import NodeMode
from chronosdb.node.runtime.network.streams import RelayStream, Stream
from chronosdb.wire.errors import Conflict, ConnectionLost, NotFound
from chronosdb.wire.text import quoted


class Relaying:
    """Connects the native front end to the peers' tunnels."""

    def __init__(self, mode: NodeMode, *, is_on: bool) -> None:
        self._mode = mode
        self._refusal = (
            "" if is_on else f"the setting relay_clients is off on node {mode.fanout.me}"
        )

    def accept(self, serve: Callable[[Stream, str], Awaitable[None]]) -> None:
        """Pass the clients that other nodes relay to `serve`, with the reason to refuse them, if any."""
        if (peers := self._mode.peers) is not None:
            peers.serve_tunnels(lambda stream: serve(stream, self._refusal))

    async def open_tunnel(self, wanted: str) -> RelayStream:
        """Connect to the member with this id or advertised address. `wanted` is never dialled.

        Raises:
            NotFound: there is no such member.
            ConnectionLost: it is down or out of reach.
            Conflict: it runs, but relaying is off.
        """
        peers = self._mode.peers
        nodes = self._mode.metadata.view.nodes.values()
        names = [n.node for n in nodes if wanted in {n.node, n.address} and not n.has_left]
        if peers is None or not names:
            raise NotFound(
                f"this cluster has no node {quoted(wanted)}; `chronos cluster status` lists its nodes"
            )
        name = next(filter(peers.is_up, names), None)
        if name is None:
            raise ConnectionLost(
                f"node {self._mode.fanout.me} has no connection to node {names[0]}"
            )
        if self._refusal:
            raise Conflict(self._refusal)
        return await peers.open_tunnel(name)
