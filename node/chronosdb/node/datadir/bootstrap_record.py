"""The bootstrap record: a cluster node's name, cluster and initial peers.

It is written once, at the node's first start in a cluster; afterwards the Raft log takes
precedence. A directory without one belongs to a standalone node.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.wal import Disk

_FORMAT: Final = 1
_DIRECTORY_ID_BITS: Final = 128


class BootstrapRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's name, cluster id and initial peers, saved at first start in the file `charter`."""

    format: int
    cluster_id: str
    node_id: str
    #: Random. Invariant: a node with the same id has never lost its directory.
    directory_id: str = msgspec.field(name="birth")
    #: This node's peer address.
    address: str
    #: The other initial nodes and their peer addresses.
    peers: dict[str, str]
    #: Whether the node starts as a non-voter in an existing cluster.
    joins: bool
    #: The node whose lost disk this directory replaces, or "". The settings still have that name.
    replaces: str = ""


_DECODER: Final = msgspec.json.Decoder(BootstrapRecord)


def write_bootstrap_record(
    disk: Disk,
    path: str,
    random: RandomSource,
    *,
    cluster_id: str,
    node_id: str,
    address: str,
    peers: Mapping[str, str],
    joins: bool,
    replaces: str = "",
) -> BootstrapRecord:
    """Write the bootstrap record of a new cluster node, with a fresh directory id.

    Raises:
        ConfigError: a record exists, the node is its own peer, or it joins without peers.
    """
    if disk.exists(path):
        raise ConfigError([f"{path} exists: this node was set up before"])
    if node_id in peers:
        raise ConfigError([f"node {node_id} cannot be its own peer"])
    if joins and not peers:
        raise ConfigError(["a joining node needs the address of an existing node: set join"])
    directory_id = f"{random.getrandbits(_DIRECTORY_ID_BITS):032x}"
    record = BootstrapRecord(
        _FORMAT, cluster_id, node_id, directory_id, address, dict(peers), joins, replaces
    )
    disk.write_file_atomic(path, msgspec.json.encode(record))
    return record


def read_bootstrap_record(disk: Disk, path: str) -> BootstrapRecord | None:
    """Return the bootstrap record, or None if standalone; raise ConfigError if it is unreadable."""
    return read_json_file(disk, path, _DECODER, _FORMAT)
