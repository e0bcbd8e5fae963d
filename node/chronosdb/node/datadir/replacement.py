"""Prepares an empty data directory to take the place of a lost one.

A node's name stands for its votes and its logs, so it cannot be used again once they are lost. The
new directory therefore joins under a new node name. Its bootstrap record names the node that it
replaces, so that the machine can keep its settings.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.bootstrap_record import write_bootstrap_record
from chronosdb.node.datadir.worker_directories import (
    further_workers,
    holds_partitions,
    remove_entries,
)
from chronosdb.node.datadir.worker_identity import first_peer_address, has_workers_identity
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft.offline import read_view
from chronosdb.wal import DataDir, Disk
from chronosdb.wal.layout import base_name, join


class Successor(NamedTuple):
    """A node that a cluster has admitted in place of a lost one."""

    cluster_id: str
    node_id: str
    #: The other members, with their peer addresses.
    peers: Mapping[str, str]


@contextmanager
def unused_directory(disk: Disk, path: str) -> Iterator[None]:
    """Lock a data directory that holds nothing of a cluster.

    The directory may hold the files of a start that the cluster has refused.

    Raises:
        ConfigError: it holds partitions or metadata.
    """
    disk.mkdir(path)
    data_dir = DataDir(path)
    lock = disk.lock(data_dir.lock)
    try:
        if _holds_data(disk, data_dir):
            problem = (
                f"{path} holds a node's data. If that data is intact, just start the node;"
                " otherwise move the directory away, and run this command again"
            )
            raise ConfigError([problem])
        yield
    finally:
        lock.release()


def prepare(env: Environment, config: Config, successor: Successor) -> None:
    """Set up an `unused_directory`, so that a start with `config` joins as the successor."""
    data_dir = DataDir(config.data_dir)
    refused_start = (
        data_dir.identity,
        data_dir.raft,
        data_dir.watermarks,
        data_dir.journal,
        data_dir.views,
    )
    names = [base_name(path) for path in refused_start if env.disk.exists(path)]
    remove_entries(env.disk, data_dir.path, names)
    env.disk.mkdir(data_dir.raft)
    write_bootstrap_record(
        env.disk,
        bootstrap_record_path(data_dir),
        env.random,
        cluster_id=successor.cluster_id,
        node_id=successor.node_id,
        address=first_peer_address(config),
        peers=successor.peers,
        joins=True,
        replaces=config.node_id,
    )


def _holds_data(disk: Disk, data_dir: DataDir) -> bool:
    # A machine sets up further workers only once its first one has joined a cluster.
    if has_workers_identity(disk, data_dir.path) or further_workers(disk, data_dir.path):
        return True
    if holds_partitions(disk, data_dir.path):
        return True
    has_metadata = disk.exists(join(data_dir.raft, "journal"))
    return has_metadata and bool(read_view(disk, data_dir.raft).nodes)
