"""Workers that come and go, as the small cluster has to hear it."""

from __future__ import annotations

from collections.abc import Sequence

from chronosdb.client import Client
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.worker_addresses import peer_address, worker_name


async def admit(db: Client, config: Config, numbers: Sequence[int]) -> None:
    """Let workers in that are new, or were drained."""
    for number in numbers:
        await db.cluster.add(worker_name(number), str(peer_address(config.peer_listen, number)))
        await db.cluster.drain(worker_name(number), undo=True)


async def retire(db: Client, numbers: Sequence[int]) -> None:
    """Give nothing to workers that are not started: they hold nothing, and come back empty."""
    for number in numbers:
        await db.cluster.drain(worker_name(number))
