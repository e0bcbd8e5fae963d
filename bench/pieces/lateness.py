"""Measure lateness on a warm node, and after a cold restart with many others pending."""

from functools import partial

from bench.ahead import DELIVERY_TIMEOUT_MS, publish_ahead
from bench.case import Case, Figures, Piece
from bench.dataset import SPARE_WINDOWS, TOPIC, Dataset, Shape, open_dataset
from bench.filling import fill
from bench.lab import Lab
from bench.load import HOUR_MS, Load
from bench.quantiles import SPREAD, curve
from bench.receiving import VIOLATIONS, Receipts, receive_from
from bench.usage import Usage


def piece(
    rate: tuple[int, ...] = (20_000,), seconds: float = 20.0, others: int = 10_000_000
) -> Piece:
    """Build one warm and two cold cases for each rate."""
    cases = []
    for each in rate:
        events = int(each * seconds)
        span_ms = int(seconds * 1000)
        # Whole windows only, so that each has the full rate.
        shape = Shape((-(-others // events) + SPARE_WINDOWS) * events, events, span_ms)
        cold = f"{each:,}/s, cold, {others:,} others"
        cases += [
            Case(f"{each:,}/s, warm", partial(_warm, events, span_ms)),
            Case(f"{cold}, interleaved", partial(_interleaved, shape), shape),
            Case(f"{cold}, published last", partial(_published_last, shape), shape),
        ]
    return Piece(
        "lateness",
        f"lateness: {seconds:g} s of events due at random ms, from the due time to the receipt",
        cases,
        columns=[*SPREAD, *VIOLATIONS, "peak RSS MB", "node CPU µs/event", "read B/B", "disk B/B"],
    )


def _warm(events: int, span_ms: int, lab: Lab) -> Figures:
    with lab.node() as node:
        ahead = publish_ahead(lab, node.address, events, span_ms)
        usage = Usage(node)
        return _figures(ahead.received(), events, usage)


def _interleaved(shape: Shape, lab: Lab) -> Figures:
    with open_dataset(lab, shape, pending_windows=_most_windows(shape)) as dataset:
        return _cold(dataset, shape, dataset.take_window().start_ms)


def _published_last(shape: Shape, lab: Lab) -> Figures:
    with open_dataset(lab, shape, pending_windows=_most_windows(shape)) as dataset:
        # `drain` reads the first windows of the same dataset: the new events must fire after them.
        dataset.fire(SPARE_WINDOWS)
        due_ms = dataset.manifest.clock_ms + HOUR_MS // 20
        load = Load(TOPIC, shape.window_events, due_ms, shape.window_ms, dataset.unused_number())
        with dataset.node() as node:
            fill(lab, node.address, load)
        return _cold(dataset, shape, due_ms)


def _most_windows(shape: Shape) -> int:
    """Return the pending windows required: a reused dataset may shrink by a tenth of `others`."""
    return 1 + (shape.windows - SPARE_WINDOWS) * 9 // 10


def _cold(dataset: Dataset, shape: Shape, due_ms: int) -> Figures:
    dataset.skip_to(due_ms)
    events = shape.window_events
    wait_ms = shape.window_ms + DELIVERY_TIMEOUT_MS
    with dataset.node(cold=True) as node:
        usage = Usage(node)
        receipts = dataset.lab.run(
            receive_from, node.address, TOPIC, events, due_ms, wait_ms, shift_ms=node.shift_ms
        )
        return _figures(receipts, events, usage)


def _figures(receipts: Receipts, events: int, usage: Usage) -> Figures:
    violations = receipts.violations(events)
    return {**usage.figures(len(receipts.offsets)), **curve(receipts.late_ms()), **violations}
