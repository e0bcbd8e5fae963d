"""The identity file, which names the cluster and node that a data directory belongs to."""

from typing import Final

import msgspec

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import LATEST_LEVEL
from chronosdb.wal import Disk
from chronosdb.wal.layout import DataDir

#: A new directory's format. A pin adds its level, so that older versions refuse the directory.
_FORMAT: Final = 1


class Identity(msgspec.Struct, frozen=True):
    """The cluster and node that own a data directory, and the directory's format version."""

    format: int
    cluster_id: str
    node_id: str

    @property
    def pinned_level(self) -> int:
        """The feature level that a ChronosDB release must support to open this data directory."""
        return self.format - _FORMAT


_DECODER: Final = msgspec.json.Decoder(Identity)


def load_or_create(
    env: Environment, data_dir: DataDir, node_id: str, cluster_id: str = ""
) -> Identity:
    """Load or create the identity file of `data_dir`, checking any node or cluster id given.

    Raises:
        ConfigError: the file is unreadable, or names another node or cluster.
    """
    identity = read_identity(env, data_dir)
    if identity is None:
        identity = Identity(
            _FORMAT,
            cluster_id or f"{env.random.getrandbits(64):016x}",
            node_id or f"node-{env.random.getrandbits(32):08x}",
        )
        env.disk.write_file_atomic(data_dir.identity, msgspec.json.encode(identity))
        return identity
    for kind, expected, found in (
        ("node", node_id, identity.node_id),
        ("cluster", cluster_id, identity.cluster_id),
    ):
        if expected not in {"", found}:
            problem = (
                f"{data_dir.path} belongs to {kind} {found!r}, not to {expected!r};"
                " use its name or another directory"
            )
            raise ConfigError([problem])
    return identity


def read_identity(env: Environment, data_dir: DataDir) -> Identity | None:
    """Return the identity of `data_dir` (None if it is new); raise ConfigError if unreadable."""
    return read_json_file(env.disk, data_dir.identity, _DECODER, _FORMAT + env.supported_level)


def read_node_id(disk: Disk, data_dir: DataDir) -> str | None:
    """Return the name of a stopped node, or None without an identity file. Raises ConfigError."""
    identity = read_json_file(disk, data_dir.identity, _DECODER, _FORMAT + LATEST_LEVEL)
    return None if identity is None else identity.node_id


def pin_level(env: Environment, data_dir: DataDir, identity: Identity, level: int) -> Identity:
    """Record a feature level (data format version) in the identity file; return the new identity.

    Releases that do not support this level then refuse to open the data directory.

    Raises:
        DiskFull: nothing was changed.
    """
    pinned = msgspec.structs.replace(identity, format=_FORMAT + level)
    env.disk.write_file_atomic(data_dir.identity, msgspec.json.encode(pinned))
    return pinned
