"""The configuration of each worker: an ordinary cluster node (no I/O)."""

from dataclasses import replace
from typing import Any, Final

from chronosdb.node.configuration.config import SETTINGS, Config
from chronosdb.node.configuration.setting_kinds import Address, Nodes
from chronosdb.node.configuration.worker_addresses import (
    FIRST_WORKER,
    client_port,
    kafka_address,
    peer_address,
)
from chronosdb.node.datadir.worker_identity import WorkersIdentity

#: No node lease is renewed while worker 1 restarts. Partitions have one replica and cannot fail
#: over anyway, so leases are long enough to outlast the restart.
_LEASE_MS: Final = 30_000
_LOOPBACK_ANY: Final = Address("127.0.0.1", 0)


def config_of(
    config: Config,
    identity: WorkersIdentity,
    number: int,
    name: str,
    *,
    listen: Address | None = None,
) -> Config:
    """Derive the configuration of the worker with this number and node name from the machine's.

    For a restarting worker, pass its previous client address as `listen` to keep the same port.
    """
    # Reuse only the port: the configured host may resolve to several addresses.
    port = (
        client_port(config.listen.port, config.workers_port, number)
        if listen is None
        else listen.port
    )
    if identity.machine:
        membership = _in_cluster(config, identity, number)
    else:
        membership = _standalone(config, identity, number)
    return replace(
        config,
        workers=1,
        data_dir=identity.directory_of(config.data_dir, number),
        listen=replace(config.listen, port=port),
        advertise=_advertised(config, number),
        http=None if config.http is None else _LOOPBACK_ANY,
        http_probes=None,
        kafka_listen=kafka_address(config.kafka_listen, number),
        kafka_advertise=kafka_address(config.kafka_advertise, number),
        node_id=name,
        machine=identity.machine,
        peer_listen=peer_address(config.peer_listen, number),
        **membership,
    )


def _in_cluster(config: Config, identity: WorkersIdentity, number: int) -> dict[str, Any]:
    """Return the settings with which worker 1 founds or joins a cluster, and the others follow."""
    if number == FIRST_WORKER:
        # A machine that was a standalone node has kept the name of its first worker.
        founders = tuple(
            (identity.first_name if name == identity.machine else name, address)
            for name, address in config.initial_cluster
        )
        return {"initial_cluster": founders}
    advertised = config.peer_advertise
    first = (identity.first_name, advertised or config.peer_listen)
    known = config.initial_cluster or config.join
    others = [one for one in known if one[0] not in {identity.machine, identity.first_name}]
    return {
        "cluster_name": identity.cluster_id,
        "initial_cluster": (),
        "join": (first, *others),
        "peer_advertise": None if advertised is None else peer_address(advertised, number),
    }


def _standalone(config: Config, identity: WorkersIdentity, number: int) -> dict[str, Any]:
    """Return the settings that make a standalone node's workers a cluster without replication."""
    first: Nodes = ((identity.first_name, config.peer_listen),)
    return {
        "cluster_name": identity.cluster_id,
        "cluster_secret_file": config.cluster_secret_file or identity.secret_path(config.data_dir),
        "initial_cluster": first if number == FIRST_WORKER else (),
        "join": () if number == FIRST_WORKER else first,
        "replication": 1,
        # Only worker 1 votes, so a crash of another worker never blocks metadata changes.
        "voters": 1,
        "lease_ms": max(config.lease_ms, _LEASE_MS),
    }


def arguments(config: Config) -> list[str]:
    """Return the command-line flags that reproduce this configuration."""
    words = []
    for one in SETTINGS:
        value = getattr(config, one.field)
        if value == one.default:
            continue
        words.append(one.flag if one.default is False else f"{one.flag}={one.kind.show(value)}")
    return words


def _advertised(config: Config, number: int) -> Address | None:
    """Return a worker's advertised address: the configured host with the worker's own port."""
    if config.advertise is None or number == FIRST_WORKER:
        return config.advertise
    return replace(
        config.advertise, port=client_port(config.listen.port, config.workers_port, number)
    )
