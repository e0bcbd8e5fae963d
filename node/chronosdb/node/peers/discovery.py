"""Peer discovery for a node that has no contact with a Raft leader.

A new or long-absent node may not know the current leader. It would then refuse the leader's
connections and be unable to respond, so it fetches the peer lists of the nodes it does know.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
import trio

from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.wire.unreadable import UNREADABLE

logger = logging.getLogger(__name__)

#: The polling interval and request timeout. An election usually finishes sooner.
_INTERVAL_S: Final = 1.0
_DECODER: Final = msgspec.msgpack.Decoder(dict[str, PeerInfo])


class PeerDiscovery:
    """Fetches other nodes' peer lists and serves this node's."""

    def __init__(
        self,
        rpc: RpcEndpoint,
        known: Callable[[], Mapping[str, PeerInfo]],
        add_peers: Callable[[Mapping[str, PeerInfo]], None],
    ) -> None:
        self._rpc = rpc
        self._known = known
        self._add_peers = add_peers
        rpc.serve("roster", self._serve)

    async def run(self, is_lost: Callable[[], bool]) -> None:
        """Fetch peer lists whenever the `is_lost` callback reports no Raft leader contact."""
        while True:
            await wait_until(next_tick_s(_INTERVAL_S))
            for node, info in list(self._known().items()):
                if is_lost() and not info.removed:
                    await self._fetch(node)

    async def _fetch(self, node: str) -> None:
        with trio.move_on_after(_INTERVAL_S):
            try:
                peers = _DECODER.decode(await self._rpc.request(node, "roster", b""))
            except (RpcFailed, *UNREADABLE) as error:
                logger.debug("cannot fetch the peer list of node %s: %s", node, error)
            else:
                self._add_peers(peers)

    async def _serve(self, _peer: str, _body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return msgspec.msgpack.encode(dict(self._known()))
