"""Measure the steady state: events are published, cancelled, fired and acked at the same time.

For every two events published, one old event is cancelled and one fires, so the number pending is
constant.
"""

from __future__ import annotations

import random
from functools import partial
from itertools import count
from typing import Final

import anyio

from bench.ahead import DELIVERY_TIMEOUT_MS
from bench.cancelling import cancel_one
from bench.case import Case, Figures, Piece
from bench.dataset import TOPIC, Shape, open_dataset
from bench.lab import GRACE_S, WORK_S_MAX, Lab
from bench.load import BEYOND_CACHE, HOUR_MS, message_id, payload
from bench.publishing import Pace, Singles, paced
from bench.quantiles import spread
from bench.receiving import receive_from
from chronosdb.client import connect

#: Publishes in flight at most, and as many cancellations.
CALLERS: Final = 64


def piece(rate: int = 2000, seconds: float = 20.0, events: int = BEYOND_CACHE) -> Piece:
    """Build the case for `rate` publishes a second on top of about `events` pending events."""
    half = max(1, int(rate * seconds / 2))
    shape = Shape(max(2, events // half) * half, half, int(seconds * 1000))
    title = (
        f"steady: {seconds:g} s of single publishes with {shape.count:,} events pending;"
        " half as many are cancelled, and half as many fire and are acked"
    )
    return Piece("steady", title, [Case(f"{rate:,}/s", partial(_measure, shape, rate), shape)])


def _measure(shape: Shape, rate: int, lab: Lab) -> Figures:
    seconds = shape.window_ms / 1000
    events = shape.window_events
    with open_dataset(lab, shape, pending_windows=2) as dataset:
        firing = dataset.take_window()
        cancelled = dataset.take_window()
        first = dataset.unused_number()
        after_all_ms = dataset.window(shape.windows).start_ms
        dataset.skip_to(firing.start_ms)
        with dataset.node() as node:
            address = node.address
            shift_ms = node.shift_ms
            before_s = node.cpu_s()
            wait_ms = shape.window_ms + DELIVERY_TIMEOUT_MS
            consumer = lab.start(
                receive_from, address, TOPIC, events, firing.start_ms, wait_ms, shift_ms=shift_ms
            )
            pace = Pace(firing.start_ms - shift_ms, seconds, rate)
            publishes, cancels = lab.run(
                write, address, pace, first, after_all_ms, cancelled.numbers
            )
            receipts = consumer.result(WORK_S_MAX + GRACE_S)
            busy_s = node.cpu_s() - before_s
            peak_rss_bytes = node.peak_rss_bytes()
    violations = receipts.violations(events)
    late = spread(receipts.late_ms())
    return {
        "published/s": publishes.per_second(),
        "cancelled/s": cancels.per_second(),
        "publish p99 ms": spread(publishes.open_ms())["p99 ms"],
        "cancel p99 ms": spread(cancels.open_ms())["p99 ms"],
        "late p50 ms": late["p50 ms"],
        "late p99 ms": late["p99 ms"],
        **violations,
        "node CPU %": busy_s / seconds * 100,
        "peak RSS MB": peak_rss_bytes / 1e6,
    }


async def write(
    address: str, pace: Pace, first: int, due_ms: int, old: range
) -> tuple[Singles, Singles]:
    """Publish events from number `first` at `pace`, and cancel the `old` ones in random order."""
    publishes = Singles()
    cancels = Singles()
    numbers = count(first)
    to_cancel = random.sample(old, len(old))
    step_ns = int(pace.seconds * 1e9 / len(old))
    cancel_turns = iter([pace.start_ms * 1_000_000 + turn * step_ns for turn in range(len(old))])
    async with connect(address, timeout=60) as db, anyio.create_task_group() as tasks:

        async def publish() -> None:
            number = next(numbers)
            at = due_ms + random.randrange(HOUR_MS)
            await db.publish(TOPIC, payload(number), message_id=message_id(number), at=at)

        async def cancel() -> None:
            await cancel_one(db, TOPIC, message_id(to_cancel.pop()))

        tasks.start_soon(paced, publish, pace.turns_ns(), CALLERS, publishes)
        tasks.start_soon(paced, cancel, cancel_turns, CALLERS, cancels)
    publishes.check()
    return publishes, cancels
