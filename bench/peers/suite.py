"""Compare ChronosDB with other systems on the same workloads, machine and disk.

Systems that are not installed are skipped, with installation instructions. A system that syncs once
per event gets a tenth of the events.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from bench.case import Piece
from bench.peers.beanstalkd import Beanstalkd
from bench.peers.contestant import Contestant, Ours, Theirs
from bench.peers.nats import Nats, NatsSynced
from bench.peers.postgres import Postgres
from bench.peers.redis import Redis
from bench.peers.works import WORKS

__all__ = ["CONTESTANTS", "WORKS", "pieces"]

#: The systems by their --peer name.
CONTESTANTS: Final[Mapping[str, Contestant]] = {
    "chronosdb": Ours(),
    "redis": Theirs(Redis),
    "postgresql": Theirs(Postgres),
    "nats": Theirs(Nats),
    "nats-synced": Theirs(NatsSynced),
    "beanstalkd": Theirs(Beanstalkd),
}


def pieces(
    works: Sequence[str], peers: Sequence[str], scale: float
) -> tuple[list[Piece], list[str]]:
    """Build the named workloads for ChronosDB and the named peers; empty selections mean all.

    Also return a message for each peer that is not installed.
    """
    chosen = [
        one
        for name, one in CONTESTANTS.items()
        if not peers or name in peers or isinstance(one, Ours)
    ]
    reasons = {one.name: one.missing() for one in chosen}
    there = [one for one in chosen if reasons[one.name] is None]
    built = [piece for name in works or WORKS for piece in WORKS[name](there, scale)]
    return built, [f"{name}: {reason}" for name, reason in reasons.items() if reason]
