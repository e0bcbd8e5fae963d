"""The identity file of a data directory shared by workers, and its startup checks.

Worker N has the subdirectory `worker-N`. The exception is the first worker of a directory that is
also a node's by itself: it stays where it is. A node therefore gains workers without moving a file,
and each conversion is one atomic write of the identity file.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, worker_name, worker_number
from chronosdb.node.datadir.bootstrap import bootstrap, check_may_found, check_name
from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import DataDir, Disk
from chronosdb.wal.layout import join, parent

#: The file that a supervisor locks.
WORKERS_LOCK: Final = "workers.lock"
#: Format 2 adds `first` and `machine`.
_FORMAT: Final = 2
_CLUSTER_BITS: Final = 64
_SECRET_BITS: Final = 256


class WorkersIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The cluster id, peer address and number of the worker processes in a data directory."""

    format: int
    cluster_id: str
    #: The number of workers over which the partitions have been spread.
    workers: int
    #: Worker 1's peer address, as the other workers have recorded it.
    peers: str
    #: Worker 1's name, if its files are in the data directory itself. Otherwise empty.
    first: str = ""
    #: The machine's name in its cluster. Empty if the workers are a standalone node.
    machine: str = ""

    @property
    def first_name(self) -> str:
        """The node name of worker 1."""
        return self.first or worker_name(FIRST_WORKER)

    def directory_of(self, data_dir: str, number: int) -> str:
        """Return the data directory of one worker."""
        is_in_place = number == FIRST_WORKER and self.first
        return data_dir if is_in_place else join(data_dir, worker_name(number))

    def secret_path(self, data_dir: str) -> str:
        """Return the path of the secret with which standalone workers authenticate each other."""
        # The operator of an existing directory may keep a file named "secret" in it.
        return join(data_dir, "workers.secret" if self.first else "secret")


_DECODER: Final = msgspec.json.Decoder(WorkersIdentity)


def has_workers_identity(disk: Disk, data_dir: str) -> bool:
    """Return whether this data directory was set up for workers."""
    return disk.exists(_path(data_dir))


def is_worker(disk: Disk, data_dir: str) -> bool:
    """Return whether a node's directory is that of a worker."""
    if worker_number(data_dir.rpartition("/")[2]) is not None:
        return has_workers_identity(disk, parent(data_dir)) or has_workers_identity(disk, data_dir)
    return has_workers_identity(disk, data_dir)


def is_further_worker(disk: Disk, data_dir: str) -> bool:
    """Return whether a node's directory is that of a worker after the first."""
    number = worker_number(data_dir.rpartition("/")[2]) or FIRST_WORKER
    return number > FIRST_WORKER and has_workers_identity(disk, parent(data_dir))


def read_workers_identity(disk: Disk, data_dir: str) -> WorkersIdentity | None:
    """Return the workers' identity, or None if there is none. Raises ConfigError if unreadable."""
    return read_json_file(disk, _path(data_dir), _DECODER, _FORMAT)


def write_workers_identity(disk: Disk, data_dir: str, identity: WorkersIdentity) -> None:
    """Replace the workers' identity file atomically."""
    disk.write_file_atomic(_path(data_dir), msgspec.json.encode(identity))


def load_or_create_workers(env: Environment, config: Config) -> WorkersIdentity:
    """Load the identity that the workers share, and convert the directory if the settings ask it.

    The caller must hold the directory's lock. The identity of a cluster node that gains workers is
    not written here: until a second worker is added, the node can still be rolled back to an older
    version.

    Raises:
        ConfigError: the settings contradict the directory. It was not converted.
    """
    identity = read_workers_identity(env.disk, config.data_dir)
    if identity is None:
        return _create(env, config)
    if not identity.machine and config.in_cluster:
        _refuse(_founding_problems(config, identity))
        identity = msgspec.structs.replace(identity, format=_FORMAT, machine=config.node_id)
        write_workers_identity(env.disk, config.data_dir, identity)
    _refuse(_problems(config, identity))
    return identity


def first_peer_address(config: Config) -> str:
    """Return the address at which other nodes reach worker 1."""
    return str(config.peer_advertise or config.peer_listen)


def needs_own_directory(disk: Disk, config: Config) -> bool:
    """Return whether worker 1 of a new set of workers gets a subdirectory, as the others do."""
    has_node = disk.exists(DataDir(config.data_dir).raft)
    has_identity = disk.exists(DataDir(config.data_dir).identity)
    return not (config.node_id or has_node or has_identity)


def _create(env: Environment, config: Config) -> WorkersIdentity:
    disk = env.disk
    data_dir = DataDir(config.data_dir)
    peers = first_peer_address(config)
    if not disk.exists(data_dir.raft):
        check_may_found(config)
    if needs_own_directory(disk, config):
        # Check first, or the identity file would keep a name that no worker accepts.
        check_name(config.cluster_name)
        cluster_id = config.cluster_name or f"{env.random.getrandbits(_CLUSTER_BITS):016x}"
        identity = WorkersIdentity(_FORMAT, cluster_id, config.workers, peers)
    else:
        disk.mkdir(data_dir.raft)
        node, record = bootstrap(env, data_dir, config)
        machine = "" if record is None else record.replaces or node.node_id
        identity = WorkersIdentity(_FORMAT, node.cluster_id, 1, peers, node.node_id, machine)
    _refuse(_problems(config, identity))
    if not identity.machine:
        secret = f"{env.random.getrandbits(_SECRET_BITS):064x}".encode()
        disk.write_file_atomic(identity.secret_path(data_dir.path), secret)
        write_workers_identity(disk, data_dir.path, identity)
    return identity


def _founding_problems(config: Config, identity: WorkersIdentity) -> Iterator[str]:
    """Yield what keeps standalone workers from becoming the first machine of a cluster."""
    if [name for name, _ in config.initial_cluster] != [config.node_id]:
        yield (
            f"{config.data_dir} was set up for a standalone node with workers. To turn it into a"
            " cluster, start it with an initial_cluster of only this machine"
            f" ({config.node_id}=HOST:PORT), then add the others with `chronos cluster add`; for a"
            " new machine choose a new data_dir"
        )
    if worker_number(config.node_id) not in {None, FIRST_WORKER}:
        yield f"node_id {config.node_id!r} is the name of a worker: give the machine another name"
    yield from _name_problems(config, identity)


def _name_problems(config: Config, identity: WorkersIdentity) -> Iterator[str]:
    if config.cluster_name not in {"", identity.cluster_id}:
        yield (
            f"{config.data_dir} belongs to cluster {identity.cluster_id!r}, which cannot be renamed:"
            f" remove cluster_name {config.cluster_name!r}, or set it to the existing name"
        )


def _problems(config: Config, identity: WorkersIdentity) -> Iterator[str]:
    if identity.machine:
        if config.node_id not in {"", identity.machine}:
            yield (
                f"{config.data_dir} belongs to machine {identity.machine!r}, not"
                f" {config.node_id!r} (node_id): use its name, or another data_dir"
            )
    elif config.workers > 1:
        yield from _standalone_problems(config, identity)


def _standalone_problems(config: Config, identity: WorkersIdentity) -> Iterator[str]:
    given = {
        "node_id": config.node_id not in {"", identity.first_name},
        "peer_advertise": config.peer_advertise is not None,
        "replication": config.replication > 1,
        "voters": config.voters > 1,
    }
    if keys := [key for key, is_given in given.items() if is_given]:
        yield (
            f"{', '.join(keys)} cannot be set with the workers of a standalone node, which share one"
            " machine; remove the setting, or set initial_cluster to begin a cluster"
        )
    if not config.peer_listen.is_loopback:
        yield (
            f"peer_listen {config.peer_listen}: the workers of a standalone node connect to each"
            " other over loopback; set it to an address such as 127.0.0.1:9001, or set"
            " initial_cluster to begin a cluster"
        )


def _refuse(problems: Iterator[str]) -> None:
    if found := list(problems):
        raise ConfigError(found)


def _path(data_dir: str) -> str:
    return join(data_dir, "workers")
