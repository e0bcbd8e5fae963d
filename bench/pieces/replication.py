"""Measure the cost of replication: a standalone node, and a cluster with 1 and 3 replicas."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.load import BEYOND_CACHE, Load, now_ms, pending
from bench.node_process import NodeProcess, addresses
from bench.publishing import Pace, publish, publish_singles
from bench.quantiles import quantile

NODES: Final = 3
#: The rate for measuring ack latency; low enough that requests do not queue.
_SINGLES_PER_S: Final = 200
_SINGLES_S: Final = 2.0


def piece(events: int = BEYOND_CACHE, callers: int = 8, batch: int = 1000) -> Piece:
    """Build the cases. Each uses one partition, and all nodes share this machine."""
    sizes = partial(_load, events, callers, batch)
    cases = [Case("standalone node", partial(_measure_standalone, partial(sizes, None, None)))]
    for name, replicas, acks in (
        ("1 replica", 1, None),
        ("3 replicas, acks leader", 3, "leader"),
        ("3 replicas, acks quorum", 3, "quorum"),
        ("3 replicas, acks all", 3, "all"),
    ):
        load = partial(sizes, replicas, acks)
        cases.append(Case(f"{NODES} nodes, {name}", partial(_measure_cluster, load)))
    title = f"replication: batches of {batch:,}, {callers} in flight, synced before it counts"
    return Piece("replication", title, cases)


def _load(events: int, callers: int, batch: int, replicas: int | None, acks: str | None) -> Load:
    load = pending("bench", events)
    return replace(load, batch=batch, callers=callers, replicas=replicas, acks=acks)


def _measure_standalone(load: Callable[[], Load], lab: Lab) -> Figures:
    with lab.node() as node:
        return _measure(load(), [node], lab)


def _measure_cluster(load: Callable[[], Load], lab: Lab) -> Figures:
    with lab.cluster(NODES) as nodes:
        return _measure(load(), nodes, lab)


def _measure(load: Load, nodes: Sequence[NodeProcess], lab: Lab) -> Figures:
    before_s = sum(node.cpu_s() for node in nodes)
    spent = lab.run(publish, addresses(nodes), load)
    busy_s = sum(node.cpu_s() for node in nodes) - before_s
    pace = Pace(now_ms() + 200, _SINGLES_S, _SINGLES_PER_S)
    singles = lab.run(publish_singles, addresses(nodes), load.topic, 1, pace)
    waits_ms = sorted(singles.ack_ms())
    return {
        "events/s": load.count / spent.wall_s,
        "client CPU µs/event": spent.cpu_s / load.count * 1e6,
        "nodes CPU µs/event": busy_s / load.count * 1e6,
        "single ack p50 ms": quantile(waits_ms, 0.5),
        "single ack p99 ms": quantile(waits_ms, 0.99),
    }
