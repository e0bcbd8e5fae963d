"""What a node was told when it was set up: its cluster, its name, and who the first voters are.

Written once, by `init` on each of the first voters or by `join` on a node that comes later; after
that the log goes before it. A directory without one is a cluster of one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.random_source import RandomSource
from chronosdb.wal import Disk

_FORMAT: Final = 1
_BIRTH_BITS: Final = 128


class BootstrapRecord(msgspec.Struct, frozen=True):
    """Invariant: whoever has the file with this `birth` has never lost the directory."""

    format: int
    cluster_id: str
    node_id: str
    #: Names this data directory; made by chance when it was set up.
    birth: str
    #: Where this node's peers reach it.
    address: str
    #: The other nodes it begins with, and where they are.
    peers: dict[str, str]
    #: Whether it begins without a vote, behind a cluster that exists.
    joins: bool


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
) -> BootstrapRecord:
    """Set a new directory up.

    Raises:
        ConfigError: it was set up before, or the node has itself or nobody for a peer.
    """
    if disk.exists(path):
        raise ConfigError([f"{path} exists: this node was set up before"])
    if node_id in peers:
        raise ConfigError([f"node {node_id} cannot be its own peer"])
    if joins and not peers:
        raise ConfigError(["a node that joins needs the address of a node that is there"])
    birth = f"{random.getrandbits(_BIRTH_BITS):032x}"
    bootstrap_record = BootstrapRecord(
        _FORMAT, cluster_id, node_id, birth, address, dict(peers), joins
    )
    disk.write_file_atomic(path, msgspec.json.encode(bootstrap_record))
    return bootstrap_record


def read_bootstrap_record(disk: Disk, path: str) -> BootstrapRecord | None:
    """The charter, or None if the node is alone.

    Raises:
        ConfigError: the file cannot be read.
    """
    return read_json_file(disk, path, _DECODER, _FORMAT)
