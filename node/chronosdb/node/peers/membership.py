"""The local peer list, which determines the nodes to dial and to accept."""

from collections.abc import Mapping
from typing import Final, override

import msgspec

from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.peers.handshake import PeerValidator, Refusal
from chronosdb.raft import OLDEST_LEVEL, NodeInfo
from chronosdb.wal import Disk

_FORMAT: Final = 1


class PeerInfo(msgspec.Struct, frozen=True):
    """A peer's address, directory id and removal status."""

    #: The peer listener's "host:port"; empty if unknown.
    address: str
    #: The data directory id; empty if unknown.
    directory_id: str = msgspec.field(default="", name="birth")
    removed: bool = False


class PeerList(PeerValidator):
    """The other nodes of the cluster, by name. Decides which of them may connect."""

    def __init__(self, members: Mapping[str, PeerInfo]) -> None:
        self.members = members
        #: Peers that do not support this feature level are refused.
        self.required_level: int = OLDEST_LEVEL
        #: The feature level that each peer supported at its last handshake.
        self.levels: dict[str, int] = {}

    def directory_id(self, node: str) -> str:
        """Return the id of the data directory that a peer has enrolled with, or "" if unknown."""
        return self.members[node].directory_id if node in self.members else ""

    def is_outdated(self, node: str) -> bool:
        """Return whether a peer last ran a version that is too old for the cluster."""
        return self.levels.get(node, self.required_level) < self.required_level

    @override
    def check_peer(self, node: str, directory_id: str, level: int) -> tuple[Refusal, str] | None:
        peer = self.members.get(node)
        if peer is None:
            return Refusal.UNKNOWN, f"node {node} is not admitted to this cluster"
        if peer.removed:
            return Refusal.REMOVED, f"node {node} was removed from this cluster permanently"
        if peer.directory_id not in {"", directory_id}:
            return Refusal.DIRECTORY, f"node {node} has another data directory than before"
        self.levels[node] = level
        if self.is_outdated(node):
            return Refusal.PROTOCOL, (
                f"node {node} supports only level {level}, and its peer needs feature level"
                f" {self.required_level}: see the manual's page on upgrades"
            )
        return None


def peers_of(known: Mapping[str, PeerInfo], nodes: Mapping[str, NodeInfo]) -> dict[str, PeerInfo]:
    """Merge the nodes in the metadata into the known peers."""
    members = dict(known)
    for name, node in nodes.items():
        before = members.get(name, PeerInfo(""))
        members[name] = PeerInfo(
            node.peer_address or before.address,
            node.directory_id or before.directory_id,
            removed=node.has_left,
        )
    return members


def write_peer_list(disk: Disk, path: str, members: Mapping[str, PeerInfo]) -> None:
    """Store the peer list for the next start.

    A restarted node applies no log entries until it reaches a leader. Without this file it would
    refuse every node added since its bootstrap, possibly including the leader.
    """
    disk.write_file_atomic(path, msgspec.json.encode(_File(_FORMAT, dict(members))))


def read_peer_list(disk: Disk, path: str) -> dict[str, PeerInfo]:
    """Load the stored peer list; return an empty one if the file is missing.

    Raises:
        ConfigError: the file cannot be read.
    """
    file = read_json_file(disk, path, _DECODER, _FORMAT)
    return {} if file is None else file.members


class _File(msgspec.Struct, frozen=True):
    format: int
    members: dict[str, PeerInfo]


_DECODER: Final = msgspec.json.Decoder(_File)
