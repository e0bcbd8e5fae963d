"""Measure the figures that the README and the performance page quote."""

from __future__ import annotations

from dataclasses import replace

from bench.case import Piece
from bench.pieces import (
    blocking,
    burst,
    dashboard,
    drain,
    handlers,
    kafka,
    latency,
    lateness,
    partitions,
    pending,
    production,
    replication,
    restart,
    secure,
    steady,
    transactions,
    webhooks,
    workers,
)


def pieces() -> list[Piece]:
    """Return the pieces, reduced to the quoted cases that the comparison with peers lacks."""
    return [
        production.piece(),
        # Before the other users of its datasets, so that all its events have fired in bulk.
        _without(drain.piece(), "cold", "log order"),
        _without(lateness.piece(), "published last", "warm"),
        pending.piece(),
        steady.piece(),
        burst.piece(events=(100_000,)),
        _without(latency.piece(seconds=5.0), "as fast as"),
        blocking.piece(),
        handlers.piece(),
        transactions.piece(),
        secure.piece(),
        kafka.piece(),
        webhooks.piece(),
        dashboard.piece(),
        restart.piece(),
        partitions.piece(),
        replication.piece(),
        workers.piece(),
    ]


def _without(piece: Piece, *texts: str) -> Piece:
    cases = [case for case in piece.cases if not any(text in case.name for text in texts)]
    return replace(piece, cases=cases, baseline=piece.baseline and cases[0].name)
