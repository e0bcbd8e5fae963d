"""All other nodes of the cluster: send to them, hear them, know which can be reached."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

import trio

from chronosdb.node.peers.handshake import LocalNode, Refusal, Refused
from chronosdb.node.peers.link import Link, LinkContext
from chronosdb.node.peers.listener import Handler, Listener, ListenerContext
from chronosdb.node.peers.membership import PeerInfo, PeerList
from chronosdb.node.runtime.environment import Listeners, Network
from chronosdb.node.runtime.random_source import RandomSource

logger = logging.getLogger(__name__)


class RemovedFromCluster(Exception):
    """The cluster does not want this node any more, and says why. Start no more."""


class Peers:
    """The node's side of the cluster's connections."""

    def __init__(
        self,
        me: LocalNode,
        network: Network,
        random: RandomSource,
        told: Mapping[str, str] | None = None,
    ) -> None:
        """`told`: where others are, by name, as this start was told."""
        self._peer_list = PeerList({})
        self._links: dict[str, tuple[Link, trio.CancelScope]] = {}
        self._nursery: trio.Nursery | None = None
        self._handlers: dict[int, Handler] = {}
        self._watchers: list[tuple[Callable[[str], None], Callable[[str], None]]] = []
        self._listeners: list[Callable[[str], None]] = []
        self._expelled: RemovedFromCluster | None = None
        self._listener = Listener(
            ListenerContext(me, self._peer_list, random.randbytes, self._handlers, self._heard)
        )
        self._owner = LinkContext(
            me,
            told or {},
            self._peer_list,
            network,
            random.random,
            random.randbytes,
            self._up,
            self._down,
            self._refused,
        )
        self._me = me

    @property
    def expelled(self) -> RemovedFromCluster | None:
        """Set once a node of the cluster has said that this one is not wanted."""
        return self._expelled

    def handle(self, channel: int, handler: Handler) -> None:
        """Give what comes in on `channel` to `handler`; before `run`."""
        assert channel not in self._handlers, channel
        self._handlers[channel] = handler

    def watch(self, on_up: Callable[[str], None], on_down: Callable[[str], None]) -> None:
        """Hear of each peer that can be reached from now on, and that cannot."""
        self._watchers.append((on_up, on_down))

    def watch_hearing(self, on_heard: Callable[[str], None]) -> None:
        """Hear of each peer whose words come in on a new connection: what was on the old one is lost."""
        self._listeners.append(on_heard)

    def set_peers(self, members: Mapping[str, PeerInfo]) -> None:
        """From now on these are the other nodes. Who is not among them, or was removed, is cut off."""
        assert self._me.node_id not in members, members
        self._peer_list.members = dict(members)
        wanted = {
            name: one.address for name, one in members.items() if one.address and not one.removed
        }
        for name in [n for n, (link, _) in self._links.items() if wanted.get(n) != link.address]:
            self._links.pop(name)[1].cancel()
        for name in [name for name in self._listener.heard if self._unwanted(name)]:
            self._listener.drop(name)
        for name in [name for name in wanted if name not in self._links]:
            self._links[name] = Link(self._owner, name, wanted[name]), trio.CancelScope()
            self._start(name)

    def levels(self) -> dict[str, int | None]:
        """Return the feature level that each member supports; None before its first handshake."""
        members, levels = self._peer_list.members, self._peer_list.levels
        return {name: levels.get(name) for name, one in members.items() if not one.removed}

    def require_level(self, level: int) -> None:
        """Disconnect peers that do not support this feature level, and refuse them from now on."""
        self._peer_list.required_level = level
        for name in [name for name in self._links if self._peer_list.is_outdated(name)]:
            self._links.pop(name)[1].cancel()
        self.set_peers(self._peer_list.members)

    def is_up(self, peer: str) -> bool:
        """Whether what is sent to this peer has a chance to arrive."""
        return peer in self._links and self._links[peer][0].is_up

    def has_capacity(self, peer: str) -> bool:
        """Whether something large may be sent to it now."""
        return peer in self._links and self._links[peer][0].has_capacity

    def send(self, peer: str, channel: int, body: bytes) -> bool:
        """Send a frame without waiting; False if it is lost already."""
        return peer in self._links and self._links[peer][0].send(channel, body)

    async def run(
        self, listeners: Listeners, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Keep the connections, until cancelled."""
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
        member = self._peer_list.members.get(peer)
        return member is None or member.removed or self._peer_list.is_outdated(peer)

    def _up(self, peer: str) -> None:
        for on_up, _ in self._watchers:
            on_up(peer)

    def _down(self, peer: str) -> None:
        for _, on_down in self._watchers:
            on_down(peer)

    def _heard(self, peer: str) -> None:
        for on_heard in self._listeners:
            on_heard(peer)

    def _refused(self, peer: str, refused: Refused) -> None:
        """A proven refusal for good ends this node; anything else may be a mistake, or a lie."""
        if refused.proven and refused.refusal in {Refusal.REMOVED, Refusal.BIRTH}:
            self._expelled = RemovedFromCluster(f"peer {peer} says: {refused}")
            self._down(peer)


async def _run_link(link: Link, scope: trio.CancelScope) -> None:
    with scope:
        await link.run()
