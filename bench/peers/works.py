"""The comparison workloads. Each table compares all systems on one workload."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from bench.ahead import SPARE_MS, ahead
from bench.case import Case, Figures, Piece
from bench.filling import slices
from bench.lab import Lab
from bench.load import BEYOND_CACHE, Load, now_ms, pending
from bench.peers.contestant import Contestant, Ours
from bench.publishing import Pace
from bench.quantiles import SPREAD, curve, spread
from bench.receiving import Receipts

BATCHES: Final = (1000, 100, 10, 1)
RATES: Final = (1000, 20_000)
#: The highest rate offered to a system that syncs once per event.
SLOW_RATE_MAX: Final = 1000
#: The event count is divided by this number for such a system.
SLOWER: Final = 10

CALLERS: Final = 8
PARTITIONS: Final = 96
SINGLE_CALLERS: Final = 64
SINGLE_RATE: Final = 5000
SINGLE_S: Final = 20.0
LATENESS_S: Final = 20.0
SCATTERED_MS: Final = 2000
#: Delay before the first event, during which the client opens its connections.
LEAD_MS: Final = 2000
SETTLE_S: Final = 3.0

Measure: TypeAlias = Callable[[Contestant, int, Lab], Figures]


def publish(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build a publish throughput table for each batch size."""
    return [
        _piece(
            f"publish {batch}",
            f"publish in batches of {batch:,}, {CALLERS} in flight, random ids, due in 1 to 2 h",
            partial(_publish, batch),
            contestants,
            max(batch * CALLERS, int(scale * BEYOND_CACHE * math.sqrt(batch / max(BATCHES)))),
        )
        for batch in BATCHES
    ]


def sustained(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build a publish long enough for checkpoints and indexing, to one partition and to many."""
    events = max(1000 * CALLERS, int(scale * 2 * BEYOND_CACHE))
    title = (
        f"sustained publish: {events:,} events in batches of 1,000, {CALLERS} in flight,"
        " random ids, due in 1 to 2 h"
    )
    piece = _piece("sustained", title, partial(_publish, 1000), contestants, events)
    measure = partial(_publish, 1000, Ours(), events, partitions=PARTITIONS)
    return [
        replace(piece, cases=[*piece.cases, Case(f"{Ours.name}, {PARTITIONS} partitions", measure)])
    ]


def latency(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the latency workload: single events published at a fixed rate."""
    title = (
        f"single publishes on {SINGLE_CALLERS} connections at {SINGLE_RATE:,}/s: from send to ack"
    )
    return [_singles("latency", title, SINGLE_RATE, contestants, scale)]


def connections(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the workload in which each connection publishes again as soon as it has its ack."""
    title = f"single publishes on {SINGLE_CALLERS} connections, as fast as they are acked"
    return [_singles("connections", title, None, contestants, scale)]


def _singles(
    name: str,
    title: str,
    rate: int | None,
    contestants: Sequence[Contestant],
    scale: float,
) -> Piece:
    def measure(contestant: Contestant, duration_ms: int, lab: Lab) -> Figures:
        with contestant.serving(lab, durable=True) as server:
            pace = Pace(now_ms() + LEAD_MS, duration_ms / 1000, rate)
            singles = server.singles(SINGLE_CALLERS, pace)
        return {**spread(singles.ack_ms()), "events/s": singles.per_second()}

    columns = [*SPREAD, "events/s"] if rate else ["events/s", *SPREAD]
    duration_ms = int(scale * SINGLE_S * 1000)
    return _piece(name, title, measure, contestants, duration_ms, columns=columns, fewer=False)


def lateness(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build a lateness table for each rate."""
    columns = ["p99 ms", "p50 ms", "p99.9 ms", "max ms", "missing", "twice", "early"]
    return [
        _piece(
            f"lateness {rate}",
            f"lateness at {rate:,}/s due at random ms for {scale * LATENESS_S:g} s: from the due time to the receipt",
            partial(_lateness, rate),
            [one for one in contestants if rate <= SLOW_RATE_MAX or not one.slow],
            int(scale * rate * LATENESS_S),
            columns=columns,
            fewer=False,
        )
        for rate in RATES
    ]


def burst(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the workload in which all events are due in the same millisecond."""
    events = int(scale * 100_000)
    title = f"burst: {events:,} events due in one ms (a tenth if a system syncs each event)"
    return [_piece("burst", title, partial(_burst, 1), contestants, events)]


def scattered(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the drain of events whose due order is unrelated to their publish order."""
    events = int(scale * BEYOND_CACHE)
    span_ms = int(scale * SCATTERED_MS)
    title = (
        f"scattered drain: {events:,} events due at random ms within {span_ms / 1000:g} s,"
        " from the first due time to the last receipt"
    )
    return [_piece("scattered", title, partial(_burst, span_ms), contestants, events)]


def drain(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the workload in which one consumer drains a backlog."""
    events = int(scale * BEYOND_CACHE)
    title = (
        f"drain in publish order: {events:,} events that are due (a tenth if a system syncs each event),"
        " one consumer that reads and acks them"
    )
    return [_piece("drain", title, _drain, contestants, events)]


def pending_events(contestants: Sequence[Contestant], scale: float) -> list[Piece]:
    """Build the workload that measures memory per pending event and crash recovery time."""
    events = int(scale * 1_000_000)
    title = (
        f"pending: {events:,} events due in 1 to 2 h (a tenth if a system syncs each event);"
        " then kill -9"
    )
    return [_piece("pending", title, _pending, contestants, events)]


def _piece(
    name: str,
    title: str,
    measure: Measure,
    contestants: Sequence[Contestant],
    events: int,
    *,
    columns: Sequence[str] = (),
    fewer: bool = True,
) -> Piece:
    """Build a case for each system. With `fewer`, slow systems get fewer events."""
    assert events > 0, "the workload has no events"
    cases = [
        Case(
            one.name,
            partial(measure, one, max(1, events // SLOWER) if one.slow and fewer else events),
        )
        for one in contestants
    ]
    return Piece(name, title, cases, columns=columns, baseline=Ours.name, strict=False)


def _publish(
    batch: int, contestant: Contestant, events: int, lab: Lab, partitions: int = 1
) -> Figures:
    load = replace(pending("bench", events), batch=batch, callers=CALLERS, partitions=partitions)
    with contestant.serving(lab, durable=True) as server:
        spent = server.publish(load)
    return {"events/s": events / spent.wall_s, "client CPU µs/event": spent.cpu_s / events * 1e6}


def _lateness(rate: int, contestant: Contestant, events: int, lab: Lab) -> Figures:
    receipts = _fired(contestant, events, int(events / rate * 1000), lab)
    return {**receipts.violations(events), **curve(receipts.late_ms())}


def _fired(contestant: Contestant, events: int, span_ms: int, lab: Lab) -> Receipts:
    """Publish events ahead of their due times, consume them and return the receipts.

    To save time, a slow system is filled without fsync, then restarted with fsync to deliver.

    Raises:
        BenchError: ChronosDB violated a guarantee. Violations by peers are only counted.
    """
    with contestant.serving(lab, durable=not contestant.slow) as server:

        def receive(count: int, until_ms: int) -> Future[Receipts]:
            if contestant.slow:
                server.make_durable()
            return server.receive(count, until_ms)

        # Allow time for a slow system's restart, and for creating the consumer.
        spare_ms = (4 if contestant.slow else 2) * SPARE_MS
        # Indexes of random ids get slower as they grow, which the small sample does not show.
        spare_ms += events // 200
        receipts = ahead(server.publish, receive, events, span_ms, spare_ms).received()
    if isinstance(contestant, Ours):
        receipts.check(events)
    return receipts


def _burst(span_ms: int, contestant: Contestant, events: int, lab: Lab) -> Figures:
    receipts = _fired(contestant, events, span_ms, lab)
    violations = receipts.violations(events)
    last_ms = (max(receipts.received_ns) - min(receipts.due_ms) * 1_000_000) / 1e6
    return {
        "events/s": (events - violations["missing"]) / last_ms * 1000,
        "last ms": last_ms,
        "first ms": min(receipts.late_ms()),
        **violations,
        "events": events,
    }


def _drain(contestant: Contestant, events: int, lab: Lab) -> Figures:
    load = Load("bench", events, due_ms=None)
    with contestant.serving(lab, durable=not contestant.slow) as server:
        server.publish(load)
        if contestant.slow:
            server.make_durable()
        spent = server.drain(load)
    return {
        "events/s": events / spent.wall_s,
        "client CPU µs/event": spent.cpu_s / events * 1e6,
        "events": events,
    }


def _pending(contestant: Contestant, events: int, lab: Lab) -> Figures:
    load = pending("bench", events)
    with contestant.serving(lab, durable=not contestant.slow) as server:
        empty = server.rss_bytes()
        wall_s = sum(server.publish(one).wall_s for one in slices(load))
        time.sleep(SETTLE_S)
        grown = server.rss_bytes() - empty
        start_s = server.crash(load)
        time.sleep(SETTLE_S)
        again = server.rss_bytes() - empty
    return {
        "bytes/event": grown / events,
        "bytes/event after start": again / events,
        "start after kill -9 s": start_s,
        "publish s": wall_s,
        "events": events,
    }


WORKS: Final[Mapping[str, Callable[[Sequence[Contestant], float], list[Piece]]]] = {
    "publish": publish,
    "sustained": sustained,
    "latency": latency,
    "connections": connections,
    "lateness": lateness,
    "burst": burst,
    "scattered": scattered,
    "drain": drain,
    "pending": pending_events,
}
