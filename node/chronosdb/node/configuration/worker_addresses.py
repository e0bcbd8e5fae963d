"""Where each worker is (pure): its name, its ports."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from chronosdb.node.configuration.setting_kinds import Address

#: Where clients begin, and the one that keeps the metadata.
FIRST_WORKER: Final = 1
_PREFIX: Final = "worker-"


def worker_name(number: int) -> str:
    """A worker's name among nodes, in logs and in metrics."""
    return f"{_PREFIX}{number}"


def worker_number(name: str) -> int | None:
    """Inverse of `worker_name`; None for any other name."""
    digits = name.removeprefix(_PREFIX)
    known = name.startswith(_PREFIX) and digits.isascii() and digits.isdigit()
    return int(digits) if known else None


def peer_address(first: Address, number: int) -> Address:
    """Where the other workers reach one: all are on consecutive ports."""
    return replace(first, port=first.port + number - FIRST_WORKER)


def client_port(first_port: int, workers_port: int, number: int) -> int:
    """Where a worker listens for clients; 0: anywhere."""
    if number == FIRST_WORKER:
        return first_port
    return workers_port + number if workers_port else 0
