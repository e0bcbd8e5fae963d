"""The names and ports of worker processes (no I/O)."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from chronosdb.node.configuration.setting_kinds import Address

#: The worker that clients connect to first. On a standalone node it is the only Raft voter.
FIRST_WORKER: Final = 1
WORKERS_MAX: Final = 64
#: The memory of a busy worker with the default settings: its code, timers, record cache and journal.
WORKER_BYTES: Final = 256 * 1024 * 1024
_PREFIX: Final = "worker-"
#: A cluster remembers no more nodes than this, including removed ones.
_NAMES_MAX: Final = 1_000


def worker_name(number: int) -> str:
    """Return the name of a worker's directory, and its node name on a standalone node."""
    return f"{_PREFIX}{number}"


def worker_number(name: str) -> int | None:
    """Return the number in a worker's name, or None if it is not a worker name."""
    digits = name.removeprefix(_PREFIX)
    known = name.startswith(_PREFIX) and digits.isascii() and digits.isdigit()
    return int(digits) if known else None


def member_names(machine: str, number: int) -> Iterator[str]:
    """Yield the node names for a further worker of a cluster's machine, the preferred one first.

    A removed node's name cannot be used again, so the successor of `n1.2` is `n1.2-2`.
    """
    yield f"{machine}.{number}"
    for generation in range(2, _NAMES_MAX):
        yield f"{machine}.{number}-{generation}"


def peer_address(first: Address, number: int) -> Address:
    """Return a worker's peer address; workers use consecutive ports starting at `first`."""
    return replace(first, port=first.port + number - FIRST_WORKER)


def start_order(name: str, peer_address: str) -> tuple[int, str]:
    """Return a key that sorts a machine's nodes by their numbers: worker 1 has the lowest port."""
    return int(peer_address.rpartition(":")[2] or 0), name


def kafka_address(first: Address | None, number: int) -> Address | None:
    """Return a worker's Kafka address: consecutive ports from `first`, or free ones for port 0."""
    return peer_address(first, number) if first is not None and first.port else first


def client_port(first_port: int, workers_port: int, number: int) -> int:
    """Return a worker's client port; 0 means any free port."""
    if number == FIRST_WORKER:
        return first_port
    return workers_port + number if workers_port else 0
