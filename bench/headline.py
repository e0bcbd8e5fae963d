"""Measure the tables of docs/measured/bench.md, which the README and the guides quote."""

from dataclasses import replace

from bench.case import Piece
from bench.pieces import (
    capacity,
    compaction,
    drain,
    failover,
    machines,
    overload,
    pause,
    pending,
    production,
    replication,
    results,
)


def pieces() -> list[Piece]:
    """Return the pieces, reduced to their published cases."""
    return [
        _only(production.piece(), "ChronosDB", "PostgreSQL"),
        replace(_only(capacity.piece(), "1 node, local disk, 48"), runs=3),
        machines.piece(),
        _only(replication.piece(), "standalone", "acks quorum"),
        _only(drain.piece(), "scattered, batches, 1,200,000", "scattered, batches, 12,400,000"),
        _only(pending.piece(), "10,000,000"),
        failover.piece(),
        pause.piece(),
        results.piece(),
        overload.piece(),
        replace(compaction.piece(), runs=1),
    ]


def _only(piece: Piece, *texts: str) -> Piece:
    cases = [case for case in piece.cases if any(text in case.name for text in texts)]
    return replace(piece, cases=cases, baseline=piece.baseline and cases[0].name)
