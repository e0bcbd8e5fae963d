"""Measure the figures that the README quotes."""

from __future__ import annotations

from dataclasses import replace

from bench.case import Piece
from bench.pieces import burst, drain, latency, lateness, pending, publish, steady


def pieces() -> list[Piece]:
    """Return the pieces, reduced to the quoted cases."""
    return [
        # First, so that the events of all its cases have fired in bulk.
        _without(drain.piece(), "cold", "log order, singly"),
        _without(lateness.piece(), "published last"),
        pending.piece(),
        steady.piece(),
        publish.piece(callers=(8,), batch=(1000,)),
        burst.piece(events=(100_000,)),
        _without(latency.piece(seconds=5.0), "as fast as"),
    ]


def _without(piece: Piece, *texts: str) -> Piece:
    cases = [case for case in piece.cases if not any(text in case.name for text in texts)]
    return replace(piece, cases=cases)
