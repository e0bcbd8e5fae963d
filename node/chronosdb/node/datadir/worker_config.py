"""The configuration of each worker: an ordinary node in a single-machine cluster (no I/O)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from chronosdb.node.configuration.config import SETTINGS, Config
from chronosdb.node.configuration.setting_kinds import Address, Nodes
from chronosdb.node.configuration.worker_addresses import (
    FIRST_WORKER,
    client_port,
    kafka_address,
    peer_address,
    worker_name,
)
from chronosdb.node.datadir.worker_identity import directory_of, secret_path

#: No node lease is renewed while worker 1 restarts. Partitions have one replica and cannot fail
#: over anyway, so leases are long enough to outlast the restart.
_LEASE_MS: Final = 30_000
_LOOPBACK_ANY: Final = Address("127.0.0.1", 0)


def config_of(
    config: Config, number: int, *, cluster_id: str, listen: Address | None = None
) -> Config:
    """Derive one worker process's configuration from the shared one.

    For a restarting worker, pass its previous client address as `listen` to keep the same port.
    """
    first: Nodes = ((worker_name(FIRST_WORKER), peer_address(config.peer_listen, FIRST_WORKER)),)
    # Reuse only the port: the configured host may resolve to several addresses.
    port = (
        client_port(config.listen.port, config.workers_port, number)
        if listen is None
        else listen.port
    )
    return replace(
        config,
        workers=1,
        data_dir=directory_of(config.data_dir, number),
        listen=replace(config.listen, port=port),
        advertise=_advertised(config, number),
        http=None if config.http is None else _LOOPBACK_ANY,
        kafka_listen=kafka_address(config.kafka_listen, number),
        kafka_advertise=kafka_address(config.kafka_advertise, number),
        node_id=worker_name(number),
        cluster_name=cluster_id,
        cluster_secret_file=secret_path(config.data_dir),
        initial_cluster=first if number == FIRST_WORKER else (),
        join=() if number == FIRST_WORKER else first,
        peer_listen=peer_address(config.peer_listen, number),
        replication=1,
        # Only worker 1 votes, so a crash of another worker never blocks metadata changes.
        voters=1,
        lease_ms=max(config.lease_ms, _LEASE_MS),
    )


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
