"""A node that has only its connections to peers."""

import trio

from chronosdb.node.peers.frames import Channel
from chronosdb.node.peers.handshake import LocalNode
from chronosdb.node.peers.membership import PeerInfo
from chronosdb.node.peers.peers import Peers
from chronosdb.raft import LATEST_LEVEL
from chronosdb.testing.random_source import Random
from tests.support.memory_network import MemoryHosts

SECRET = b"the secret of the tests"


class Node:
    """A node's peer transport and the frames it has received."""

    def __init__(
        self, hosts: MemoryHosts, name: str, others: str, host: str = "", level: int = LATEST_LEVEL
    ) -> None:
        self.host = host or name
        self.network = hosts.at(self.host)
        self.received: list[tuple[str, bytes]] = []
        self.peers = Peers(
            LocalNode("c1", name, f"birth{name}", SECRET, level), self.network, Random(name)
        )
        self.peers.handle(Channel.RAFT, lambda peer, body: self.received.append((peer, body)))
        self.peers.set_peers({other: PeerInfo(f"{other}:1") for other in others})

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        listeners = await self.network.listen(self.host, 1)
        await self.peers.run(listeners, task_status)

    def send(self, peer: str, body: bytes) -> bool:
        return self.peers.send(peer, Channel.RAFT, body)
