"""Measure how fast one reader replays events with scattered due times, in each order."""

from __future__ import annotations

from functools import partial
from typing import Final

from bench.case import Case, Figures, Piece
from bench.dataset import TOPIC, Shape, open_dataset
from bench.lab import Lab
from bench.load import BEYOND_CACHE
from bench.receiving import replay
from bench.usage import Usage

ORDERS: Final = ("offset", "published", "fired", "scheduled")


def piece(events: int = BEYOND_CACHE, seconds: float = 20.0) -> Piece:
    """Build a case for each order."""
    shape = Shape(events)
    cases = [Case(f"by {by}", partial(_measure, shape, by, seconds), shape) for by in ORDERS]
    title = f"replay: {events:,} fired events with scattered due times, for up to {seconds:g} s"
    return Piece("replay", title, cases)


def _measure(shape: Shape, order: str, seconds: float, lab: Lab) -> Figures:
    with open_dataset(lab, shape) as dataset:
        events = dataset.fire(shape.windows)
        with dataset.node() as node:
            usage = Usage(node)
            spent = lab.run(replay, node.address, TOPIC, order, events, seconds)
            return {"events/s": spent.events / spent.wall_s, **usage.figures(spent.events)}
