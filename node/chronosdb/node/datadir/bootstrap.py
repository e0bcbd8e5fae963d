"""Initialization of a data directory as a standalone node, initial voter or joining node.

The settings at the first start decide the role. Later starts read the bootstrap record and the
identity file, and reject settings that contradict them. A standalone node may later become the sole
initial voter of a new cluster.
"""

import logging
from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.configuration.secret import check_secret, unreadable, warn_of_byte_order_mark
from chronosdb.node.configuration.setting_kinds import Nodes, show_nodes
from chronosdb.node.datadir.bootstrap_record import (
    BootstrapRecord,
    read_bootstrap_record,
    write_bootstrap_record,
)
from chronosdb.node.datadir.identity import Identity, load_or_create, pin_level, read_identity
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft.offline import read_view
from chronosdb.wal.layout import DataDir, join

logger = logging.getLogger(__name__)

_NAME_CHARS_MAX: Final = 64
_RESTORED: Final = ".restored-"


def bootstrap_record_path(data_dir: DataDir) -> str:
    """Return the path of a cluster node's bootstrap record."""
    return join(data_dir.raft, "charter")


def bootstrap(
    env: Environment, data_dir: DataDir, config: Config
) -> tuple[Identity, BootstrapRecord | None]:
    """Load or create the node's identity and its bootstrap record (None if standalone).

    Raises:
        ConfigError: the settings contradict the directory's role, node or cluster, or its format is
            unsupported.
    """
    path = bootstrap_record_path(data_dir)
    record = read_bootstrap_record(env.disk, path)
    is_set_up = record is not None or env.disk.exists(data_dir.identity)
    if not (is_set_up or _recover_identity(env, data_dir, config)):
        check_may_found(config)
    if record is None and config.in_cluster:
        # Write this before the identity, or a crash in between would leave a standalone node.
        record = _first_start(env, data_dir, config)
    if record is None:
        return load_or_create(env, data_dir, config.node_id, config.cluster_name), None
    problems = list(_contradictions(config, record, path))
    if problems:
        raise ConfigError(problems)
    return load_or_create(env, data_dir, record.node_id, record.cluster_id), record


def check_may_found(config: Config) -> None:
    """Raise ConfigError if the settings forbid setting up a data directory that is empty."""
    if config.bootstrap == "never" and not config.join:
        remedy = "Only to begin without data, run chronos-node once with --init"
        if config.initial_cluster:
            remedy = (
                "If its disk is lost and the cluster has other machines, run `chronos cluster"
                " replace` here. Only to found a new cluster, run chronos-node once with --init"
            )
        problem = (
            f'{config.data_dir} is empty, and bootstrap is "never": check that its volume is mounted.'
            f" {remedy}"
        )
        raise ConfigError([problem])


def is_restored(cluster: str) -> bool:
    """Tell whether a cluster id is one of `restored_cluster_id`."""
    return _RESTORED in cluster


def _recover_identity(env: Environment, data_dir: DataDir, config: Config) -> bool:
    """Write a standalone node's lost identity file from its metadata. Return False if it has none."""
    if not env.disk.exists(join(data_dir.raft, "journal")):
        return False
    view = read_view(env.disk, data_dir.raft)
    if not view.nodes:
        return False
    node_id = config.node_id if config.node_id in view.nodes else next(iter(view.nodes))
    identity = load_or_create(env, data_dir, node_id, config.cluster_name)
    pin_level(env, data_dir, identity, view.feature_level)
    logger.warning(
        "%s was missing, and is written anew for node %s, which the metadata names; the cluster id is"
        " now %s. Check that no other file was lost",
        data_dir.identity,
        node_id,
        identity.cluster_id,
    )
    return True


def read_secret(env: Environment, config: Config) -> bytes:
    """Read the cluster secret, stripped of white space; return b"" if none is configured.

    Raises:
        ConfigError: the secret is unreadable, too short, or required but missing.
    """
    secret = _read_secret_file(env, "cluster_secret_file", config.cluster_secret_file)
    check_secret(config.peer_listen.host, secret)
    return secret


def read_previous_secret(env: Environment, config: Config) -> bytes:
    """Read the secret that the cluster is changing from; return b"" if none is configured.

    Raises:
        ConfigError: the secret is unreadable or too short.
    """
    path = config.previous_cluster_secret_file
    secret = _read_secret_file(env, "previous_cluster_secret_file", path)
    if secret:
        check_secret(config.peer_listen.host, secret)
        logger.warning(
            "the previous cluster secret is still accepted; once every node has the new one,"
            " restart each without previous_cluster_secret_file"
        )
    return secret


def _read_secret_file(env: Environment, setting: str, path: str) -> bytes:
    if not path:
        return b""
    try:
        secret = env.disk.read_file(path).strip()
    except OSError as error:
        raise unreadable(setting, path, error) from None
    if not secret:
        raise ConfigError([f"{setting} {path} is empty"])
    warn_of_byte_order_mark(setting, path, secret)
    return secret


def cluster_id(config: Config) -> str:
    """Return the id for a new cluster; nodes with the same settings derive the same id."""
    if config.cluster_name:
        return config.cluster_name
    nodes = show_nodes(tuple(sorted(config.initial_cluster)))
    return f"cluster-{blake2b(nodes.encode(), digest_size=8).hexdigest()}"


def restored_cluster_id(cluster_name: str, digest: str) -> str:
    """Return a new id for a restored cluster: its original name plus a digest of the restore."""
    suffix = _RESTORED + digest[:12]
    name = cluster_name.partition(_RESTORED)[0] or "cluster"
    return name[: _NAME_CHARS_MAX - len(suffix)] + suffix


def may_belong_to(config: Config, cluster: str) -> bool:
    """Tell whether the setting `cluster_name` allows the cluster with this id."""
    restored = restored_cluster_id(config.cluster_name, cluster.partition(_RESTORED)[2])
    return not config.cluster_name or cluster in {config.cluster_name, restored}


def check_name(cluster: str) -> None:
    """Raise ConfigError if the name is too long for a new cluster."""
    if len(cluster) > _NAME_CHARS_MAX:
        raise ConfigError(
            [f"cluster_name has {len(cluster)} characters; {_NAME_CHARS_MAX} at most"]
        )


def _first_start(env: Environment, data_dir: DataDir, config: Config) -> BootstrapRecord:
    name = cluster_id(config)
    known = read_identity(env, data_dir)
    if known is not None:
        _check_growth(config, known, data_dir)
        name = known.cluster_id
    check_name(name)
    return write_bootstrap_record(
        env.disk,
        bootstrap_record_path(data_dir),
        env.random,
        cluster_id=name,
        node_id=config.node_id,
        address=str(config.peer_advertise or config.peer_listen),
        peers=peer_addresses(config.initial_cluster or config.join, config.node_id),
        joins=bool(config.join),
    )


def _check_growth(config: Config, known: Identity, data_dir: DataDir) -> None:
    """Check that a standalone node that becomes a cluster is the cluster's only initial voter."""
    if [name for name, _ in config.initial_cluster] != [known.node_id]:
        problem = (
            f"{data_dir.path} was set up for standalone node {known.node_id}. To turn it into a"
            " cluster, start it with that node_id and an initial_cluster of only this node"
            f" ({known.node_id}=HOST:PORT), then add the others with `chronos cluster add`; for a"
            " new node choose a new data_dir"
        )
        raise ConfigError([problem])
    if config.cluster_name not in {"", known.cluster_id}:
        problem = (
            f"{data_dir.path} belongs to cluster {known.cluster_id!r}, which cannot be renamed:"
            f" remove cluster_name {config.cluster_name!r}, or set it to the existing name"
        )
        raise ConfigError([problem])


def peer_addresses(nodes: Nodes, me: str) -> dict[str, str]:
    """Map each node's name to its peer address, leaving out this node, `me`."""
    return {name: str(address) for name, address in nodes if name != me}


def _contradictions(config: Config, record: BootstrapRecord, path: str) -> Iterator[str]:
    """Yield an error for each explicit setting that contradicts the bootstrap record."""
    if config.node_id not in {"", record.node_id, record.replaces}:
        yield (
            f"{path} belongs to node {record.node_id!r}, not {config.node_id!r} (node_id): use its"
            " name, or another data_dir"
        )
    if not may_belong_to(config, record.cluster_id):
        yield (
            f"{path} belongs to cluster {record.cluster_id!r}, not {config.cluster_name!r}"
            " (cluster_name): use its name, or another data_dir"
        )
    if record.replaces:
        return  # The node has joined, but keeps the settings of one that may have been a founder.
    first = {name for name, _ in config.initial_cluster}
    if first and record.joins:
        yield f"{path} belongs to a node that joined a cluster: leave out initial_cluster"
    elif first and first != {record.node_id, *record.peers}:
        founders = ", ".join(sorted({record.node_id, *record.peers}))
        yield (
            f"{path} belongs to a cluster that began with {founders}, not with"
            f" {', '.join(sorted(first))} (initial_cluster): nodes are added and removed with"
            " `chronos cluster`; restore or remove initial_cluster"
        )
