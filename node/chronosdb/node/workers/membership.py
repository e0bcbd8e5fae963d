"""Updates of the workers' cluster membership when their number changes."""

from __future__ import annotations

from collections.abc import Sequence

from chronosdb.client import Client
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.worker_addresses import peer_address, worker_name


async def admit(db: Client, config: Config, numbers: Sequence[int]) -> None:
    """Add new workers to the cluster, and return drained ones to service."""
    for number in numbers:
        await db.cluster.add(worker_name(number), str(peer_address(config.peer_listen, number)))
        await db.cluster.drain(worker_name(number), undo=True)


async def retire(db: Client, numbers: Sequence[int]) -> None:
    """Drain the given workers, so that the cluster assigns them no partitions.

    They are the surplus workers after the configured worker count was lowered.
    """
    for number in numbers:
        await db.cluster.drain(worker_name(number))
