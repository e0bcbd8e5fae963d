"""Measure how fast one consumer drains a backlog, scattered over the log or in log order."""

from dataclasses import replace
from functools import partial

from bench.case import Case, Figures, Piece
from bench.dataset import LARGE, TOPIC, Shape, open_dataset
from bench.lab import Lab
from bench.load import BEYOND_CACHE
from bench.receiving import drain
from bench.usage import Usage


def piece(
    events: int = BEYOND_CACHE,
    count: tuple[int, ...] = (100_000, LARGE),
    callers: int = 64,
    seconds: float = 20.0,
) -> Piece:
    """Build the cases for a log of `events`, and a scattered case for a log of each `count`."""

    def case(name: str, shape: Shape, *, cold: bool = False) -> Case:
        measure = partial(_measure, shape, min(events, shape.count), seconds, cold=cold)
        return Case(f"{name}, {shape.count:,} stored", measure, shape)

    scattered = Shape(events)
    ordered = Shape(events, window_events=events, window_ms=1)
    cases = [
        case("log order, batches", ordered),
        *(case("scattered, batches", Shape(each)) for each in sorted({events, *count})),
        case("scattered, cold", scattered, cold=True),
        case("log order, singly", replace(ordered, batch=1, callers=callers)),
        case("scattered, singly", replace(scattered, batch=1, callers=callers)),
    ]
    title = (
        f"drain: one consumer reads and acks up to {events:,} fired events for up to {seconds:g} s;"
        f" they were published in batches of 1,000, or singly by {callers} callers"
    )
    return Piece("drain", title, cases, baseline=cases[0].name)


def _measure(shape: Shape, events: int, seconds: float, lab: Lab, *, cold: bool) -> Figures:
    with open_dataset(lab, shape) as dataset:
        events = min(events, dataset.fire(shape.windows_for(events)))
        with dataset.node(cold=cold) as node:
            node.wait_until_idle()
            usage = Usage(node)
            spent = lab.run(drain, node.address, TOPIC, events, seconds)
            return {
                "events/s": spent.events / spent.wall_s,
                "client CPU µs/event": spent.cpu_s / spent.events * 1e6,
                **usage.figures(spent.events),
            }
