"""The identity file of a data directory shared by workers, and its startup checks."""

from __future__ import annotations

from typing import Final

import msgspec

from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.configuration.worker_addresses import worker_name, worker_number
from chronosdb.node.datadir.bootstrap import check_may_found, check_name
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DataDir, Disk
from chronosdb.wal.layout import join, parent

_FORMAT: Final = 1
_CLUSTER_BITS: Final = 64
_SECRET_BITS: Final = 256


class WorkersIdentity(msgspec.Struct, frozen=True):
    """The cluster id, peer address and number of the worker processes in a data directory."""

    format: int
    cluster_id: str
    #: The number of workers in service.
    workers: int
    #: Worker 1's peer address. It cannot change, because the other workers have recorded it.
    peers: str


_DECODER: Final = msgspec.json.Decoder(WorkersIdentity)


def directory_of(data_dir: str, number: int) -> str:
    """Return the data directory of one worker."""
    return join(data_dir, worker_name(number))


def secret_path(data_dir: str) -> str:
    """Return the path of the secret with which the workers authenticate each other."""
    return join(data_dir, "secret")


def has_workers_identity(disk: Disk, data_dir: str) -> bool:
    """Return whether this data directory was set up for workers."""
    return disk.exists(_path(data_dir))


def is_worker(disk: Disk, data_dir: str) -> bool:
    """Return whether a directory is one worker's subdirectory of a multi-worker data directory."""
    return worker_number(data_dir.rpartition("/")[2]) is not None and has_workers_identity(
        disk, parent(data_dir)
    )


def load_or_create_workers(env: Environment, config: Config) -> WorkersIdentity:
    """Load the identity file that the worker processes share.

    On first use, create the file and the secret with which the workers authenticate each other.

    Raises:
        ConfigError: the data directory was set up for a single process, for more workers, or for
            another peer address.
    """
    data_dir = config.data_dir
    if not has_workers_identity(env.disk, data_dir):
        if env.disk.exists(DataDir(data_dir).identity):
            problem = (
                f"{data_dir} was set up for one process, and workers use a different layout:"
                f" start it without workers, or give {config.workers} workers a new data_dir"
            )
            raise ConfigError([problem])
        check_may_found(config)
        _create(env, config)
    identity = _read(env.disk, data_dir)
    if identity.peers != str(config.peer_listen):
        problem = (
            f"the workers in {data_dir} were set up with peer address {identity.peers},"
            f" not {config.peer_listen}: set peer_listen to {identity.peers}"
        )
        raise ConfigError([problem])
    _check_worker_count(env.disk, config)
    return identity


def write_worker_count(disk: Disk, data_dir: str, identity: WorkersIdentity, workers: int) -> None:
    """Record the number of workers now in service."""
    identity = msgspec.structs.replace(identity, workers=workers)
    disk.write_file_atomic(_path(data_dir), msgspec.json.encode(identity))


def retired(disk: Disk, config: Config) -> list[int]:
    """Return the ids of workers that have a directory but are above the configured worker count."""
    numbers = map(worker_number, disk.listdir(config.data_dir))
    return sorted(n for n in numbers if n is not None and n > config.workers)


def _create(env: Environment, config: Config) -> None:
    # Check first, or the identity file would keep a name that no worker accepts.
    check_name(config.cluster_name)
    secret = f"{env.random.getrandbits(_SECRET_BITS):064x}".encode()
    env.disk.write_file_atomic(secret_path(config.data_dir), secret)
    cluster_id = config.cluster_name or f"{env.random.getrandbits(_CLUSTER_BITS):016x}"
    identity = WorkersIdentity(_FORMAT, cluster_id, config.workers, str(config.peer_listen))
    env.disk.write_file_atomic(_path(config.data_dir), msgspec.json.encode(identity))


def _read(disk: Disk, data_dir: str) -> WorkersIdentity:
    identity = read_json_file(disk, _path(data_dir), _DECODER, _FORMAT)
    assert identity is not None
    return identity


def _check_worker_count(disk: Disk, config: Config) -> None:
    """Reject a worker count that would leave stored partitions unserved."""
    left = [n for n in retired(disk, config) if _holds_partitions(disk, config.data_dir, n)]
    if left:
        names = ", ".join(map(worker_name, left))
        problem = (
            f"{names} of {config.data_dir} would not be started with {config.workers} workers,"
            f" leaving partitions unserved: start {max(left)} workers (workers = {max(left)})."
            " To scale down, run `chronos cluster drain NAME` for each surplus worker, wait until"
            " `chronos cluster status` shows no replicas on it, then restart with fewer workers"
        )
        raise ConfigError([problem])


def _holds_partitions(disk: Disk, data_dir: str, number: int) -> bool:
    partitions = DataDir(directory_of(data_dir, number)).partitions
    return disk.exists(partitions) and bool(disk.listdir(partitions))


def _path(data_dir: str) -> str:
    return join(data_dir, "workers")
