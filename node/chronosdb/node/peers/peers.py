"""The transport between this node and all other nodes of the cluster."""

import logging
from collections.abc import Awaitable, Callable, Mapping

import trio

from chronosdb.node.datadir.bootstrap import is_restored
from chronosdb.node.peers.frames import Channel
from chronosdb.node.peers.handshake import Displaced, LocalNode, Refusal, Refused
from chronosdb.node.peers.link import Link, LinkContext
from chronosdb.node.peers.listener import Handler, Listener, ListenerContext
from chronosdb.node.peers.membership import PeerInfo, PeerList
from chronosdb.node.runtime.environment import Listeners, Network
from chronosdb.node.runtime.network.streams import RelayStream, Stream
from chronosdb.node.runtime.random_source import RandomSource

logger = logging.getLogger(__name__)


class RemovedFromCluster(Exception):
    """The cluster has permanently rejected this node, which must not be restarted."""


class Peers:
    """This node's inbound and outbound peer connections."""

    def __init__(
        self,
        me: LocalNode,
        network: Network,
        random: RandomSource,
        configured_addresses: Mapping[str, str] | None = None,
    ) -> None:
        self._peer_list = PeerList({})
        self._links: dict[str, tuple[Link, trio.CancelScope]] = {}
        self._nursery: trio.Nursery | None = None
        self._handlers: dict[int, Handler] = {}
        self._watchers: list[tuple[Callable[[str], None], Callable[[str], None]]] = []
        self._inbound_watchers: list[Callable[[str], None]] = []
        self._removal_error: RemovedFromCluster | None = None
        #: The workers that this node's supervisor has seen exit, until they connect again.
        self._exited: set[str] = set()
        #: Called when `refusing`, `exited` or `unreached` may have changed.
        self.on_finding: Callable[[], None] = lambda: None
        self._listener = Listener(
            ListenerContext(
                me,
                self._peer_list,
                random.randbytes,
                self._handlers,
                self._on_inbound,
                self._found,
                self._is_alone,
                self._displaced,
            )
        )
        self._context = LinkContext(
            me,
            configured_addresses or {},
            self._peer_list,
            network,
            random.random,
            random.randbytes,
            self._up,
            self._down,
            self._refused,
            self._found,
        )
        self._me = me

    @property
    def removal_error(self) -> RemovedFromCluster | None:
        """The fatal error to raise if the cluster has permanently rejected this node, or None."""
        return self._removal_error

    def handle(self, channel: int, handler: Handler) -> None:
        """Register the handler for one kind of peer traffic, before the transport starts."""
        assert channel not in self._handlers, channel
        self._handlers[channel] = handler

    def watch(self, on_up: Callable[[str], None], on_down: Callable[[str], None]) -> None:
        """Register callbacks for outbound connections that open and close."""
        self._watchers.append((on_up, on_down))

    def watch_inbound(self, on_connected: Callable[[str], None]) -> None:
        """Register a callback that runs when a peer connects to this node, and at its first frame.

        Either means that the peer's earlier frames may have been lost.
        """
        self._inbound_watchers.append(on_connected)

    def set_peers(self, members: Mapping[str, PeerInfo]) -> None:
        """Replace the peer list, disconnecting nodes that are absent from it or removed."""
        assert self._me.node_id not in members, members
        self._peer_list.members = dict(members)
        wanted = {
            name: info.address
            for name, info in members.items()
            if info.address and not info.removed
        }
        for name in [n for n, (link, _) in self._links.items() if wanted.get(n) != link.address]:
            self._links.pop(name)[1].cancel()
        for name in [name for name in self._listener.connected if self._unwanted(name)]:
            self._listener.drop(name)
        for name in [name for name in wanted if name not in self._links]:
            self._links[name] = Link(self._context, name, wanted[name]), trio.CancelScope()
            self._start(name)

    def levels(self) -> dict[str, int | None]:
        """Return the feature level that each peer supports; None before its first handshake."""
        members = self._peer_list.members
        levels = self._peer_list.levels
        return {name: levels.get(name) for name, info in members.items() if not info.removed}

    def require_level(self, level: int) -> None:
        """Disconnect peers that do not support this feature level, and refuse them from now on."""
        self._peer_list.required_level = level
        for name in [name for name in self._links if self._peer_list.is_outdated(name)]:
            self._links.pop(name)[1].cancel()
        self.set_peers(self._peer_list.members)

    def is_up(self, peer: str) -> bool:
        """Return whether the outbound connection to `peer` is open."""
        return peer in self._links and self._links[peer][0].is_up

    def is_untried(self, peer: str) -> bool:
        """Return whether the first dials to `peer` have not failed yet."""
        return peer in self._links and bool(self._links[peer][0].untried)

    def has_answered(self, peer: str, since_s: float) -> bool:
        """Return whether `peer` is connected, and has answered a ping after a time."""
        return self.is_up(peer) and self._links[peer][0].answered_s > since_s

    def is_heard(self, peer: str) -> bool:
        """Return whether `peer` has a connection to this node."""
        return peer in self._listener.connected

    def refusing(self) -> list[str]:
        """List the peers that look crashed: their connections are closed, and their ports refuse."""
        closed = [peer for peer, (link, _) in self._links.items() if link.is_port_closed]
        return [peer for peer in closed if not self.is_heard(peer)]

    def exited(self) -> list[str]:
        """List the workers of this machine that are known to have exited."""
        return sorted(peer for peer in self._exited if not self.is_heard(peer))

    def note_exit(self, peer: str) -> None:
        """Note that this node's supervisor has seen another worker exit."""
        logger.info("the supervisor reports that worker %s has exited", peer)
        self._exited.add(peer)
        self._found()

    def unreached(self, since_s: float) -> list[str]:
        """List the peers that get no large packets, or have answered no ping after a time."""
        return [
            peer
            for peer, (link, _) in self._links.items()
            if link.drops_large_packets or max(link.answered_s, link.created_s) < since_s
        ]

    def has_capacity(self, peer: str, channel: int = Channel.CALLS) -> bool:
        """Return whether the link to `peer` can take a large frame on a channel."""
        return peer in self._links and self._links[peer][0].has_capacity(channel)

    def send(self, peer: str, channel: int, body: bytes) -> bool:
        """Queue a frame without blocking; return False if it is dropped."""
        return peer in self._links and self._links[peer][0].send(channel, body)

    async def open_tunnel(self, peer: str) -> RelayStream:
        """Open a connection for one relayed client to a peer that is up; see `Link.open_tunnel`."""
        return await self._links[peer][0].open_tunnel()

    def serve_tunnels(self, serve: Callable[[Stream], Awaitable[None]]) -> None:
        """Register the function that serves the clients which peers relay to this node."""
        self._listener.serve_tunnel = serve

    async def run(
        self, listeners: Listeners, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Maintain all peer connections, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for name in self._links:
                self._start(name)
            task_status.started()
            await self._listener.run(listeners)

    def _start(self, peer: str) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(_run_link, *self._links[peer])

    def _unwanted(self, peer: str) -> bool:
        info = self._peer_list.members.get(peer)
        return info is None or info.removed or self._peer_list.is_outdated(peer)

    def _up(self, peer: str) -> None:
        for on_up, _ in self._watchers:
            on_up(peer)

    def _down(self, peer: str) -> None:
        for _, on_down in self._watchers:
            on_down(peer)

    def _found(self) -> None:
        self.on_finding()

    def _on_inbound(self, peer: str) -> None:
        self._exited.discard(peer)
        if peer in self._links:
            self._links[peer][0].note_inbound()
        for on_connected in self._inbound_watchers:
            on_connected(peer)

    def _is_alone(self) -> bool:
        """Tell whether this node has founded a cluster that no other has joined.

        Its volume may be missing, and the cluster id with it. A restored node is new on purpose.
        """
        return not self._peer_list.members and not is_restored(self._me.cluster_id)

    def _displaced(self, error: Displaced) -> None:
        self._removal_error = RemovedFromCluster(str(error))

    def _refused(self, peer: str, refused: Refused) -> None:
        """Stop this node if an authenticated peer rejects it for good; ignore other refusals."""
        if refused.proven and refused.refusal in {Refusal.REMOVED, Refusal.DIRECTORY}:
            advice = f"; {self._me.advice}" if refused.refusal is Refusal.DIRECTORY else ""
            self._removal_error = RemovedFromCluster(f"refused by peer {peer}: {refused}{advice}")
            self._down(peer)


async def _run_link(link: Link, scope: trio.CancelScope) -> None:
    with scope:
        await link.run()
