"""Who belongs to the cluster, as far as this node knows: whom it dials and whom it lets in."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from typing_extensions import override

from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.peers.handshake import PeerValidator, Refusal
from chronosdb.raft import NodeInfo
from chronosdb.wal import Disk

_FORMAT: Final = 1


class PeerInfo(msgspec.Struct, frozen=True):
    """Another node."""

    #: Where it listens for peers, "host:port"; empty if that is not known yet.
    address: str
    #: Its data directory's name; empty if it never said.
    birth: str = ""
    removed: bool = False


class PeerList(PeerValidator):
    """All other nodes by name."""

    def __init__(self, members: Mapping[str, PeerInfo]) -> None:
        self.members = members
        #: Peers that do not support this feature level are refused.
        self.required_level = 0
        #: The feature level that each member supported at its last handshake.
        self.levels: dict[str, int] = {}

    def is_outdated(self, node: str) -> bool:
        """Return whether a member last ran a version that is too old for the cluster."""
        return self.levels.get(node, self.required_level) < self.required_level

    @override
    def judge(self, node: str, birth: str, level: int) -> tuple[Refusal, str] | None:
        member = self.members.get(node)
        if member is None:
            return Refusal.UNKNOWN, f"node {node} is not admitted to this cluster"
        if member.removed:
            return Refusal.REMOVED, f"node {node} was removed from this cluster for good"
        if member.birth not in {"", birth}:
            return Refusal.BIRTH, (
                f"node {node} has another data directory; one that lost its disk must come back"
                " under another name"
            )
        self.levels[node] = level
        if self.is_outdated(node):
            return Refusal.PROTOCOL, (
                f"the cluster needs feature level {self.required_level}, but node {node} supports"
                f" only level {level}: upgrade ChronosDB on that node"
            )
        return None


def peers_of(known: Mapping[str, PeerInfo], nodes: Mapping[str, NodeInfo]) -> dict[str, PeerInfo]:
    """All nodes: those that were known before, and what the metadata says now."""
    members = dict(known)
    for name, node in nodes.items():
        before = members.get(name, PeerInfo(""))
        members[name] = PeerInfo(
            node.peer_address or before.address,
            node.birth or before.birth,
            removed=node.has_left,
        )
    return members


def write_peer_list(disk: Disk, path: str, members: Mapping[str, PeerInfo]) -> None:
    """Keep what is known of other nodes over a restart.

    The metadata has it, too, but a node that starts has applied nothing until it has heard of a
    leader, and would refuse every node that came after it was set up, the leader among them.
    """
    disk.write_file_atomic(path, msgspec.json.encode(_File(_FORMAT, dict(members))))


def read_peer_list(disk: Disk, path: str) -> dict[str, PeerInfo]:
    """What was known last; nobody if nothing was written.

    Raises:
        ConfigError: the file cannot be read.
    """
    file = read_json_file(disk, path, _DECODER, _FORMAT)
    return {} if file is None else file.members


class _File(msgspec.Struct, frozen=True):
    format: int
    members: dict[str, PeerInfo]


_DECODER: Final = msgspec.json.Decoder(_File)
