"""Offer a node up to five times the single publishes that it can serve."""

import gc
import resource
import time
from dataclasses import replace
from functools import partial
from typing import Final

from bench.case import Case, Figures, Piece
from bench.entrances.callers import TOPIC, Callers
from bench.entrances.servers import Servers, Setup, chronosdb
from bench.lab import Lab
from bench.overload import bystanders, senders
from bench.overload.demand import Demand
from bench.overload.throttle import throttled

SENDERS: Final[dict[str, senders.Sender]] = {
    "native": senders.native,
    "Kafka": senders.kafka,
    "HTTP, kept connections": partial(senders.http, keeps=True),
    "HTTP, new connections": partial(senders.http, keeps=False),
    "HTTPS, new connections": partial(senders.http, keeps=False),
}
_LOADS: Final = (0.5, 1, 2.5, 5)
_PARTITIONS: Final = 6
#: Calls may fail for so long after demand has fallen.
_RECOVERY_S: Final = 10.0


def piece(*, seconds: float = 120.0, core: int = 25, nodes: int = 1, workers: int = 1) -> Piece:
    """Build a case for each entrance."""
    cases = []
    for name in SENDERS:
        setup = Setup(nodes, workers, secure=name.startswith("HTTPS"))
        cases.append(Case(name, partial(_measure, setup, name, core / 100, seconds)))
    parts = {
        f"{core} %": core != 25,
        f"{nodes} nodes": nodes > 1,
        f"{workers} workers": workers > 1,
    }
    table = ", ".join(["overload", *(part for part, applies in parts.items() if applies)])
    title = (
        f"{table}: each process has {core} % of a core, and gets each multiple of its capacity for"
        f" {seconds:g} s. The columns give the publishes that succeeded, as a share of that capacity"
    )
    return Piece(table, title, cases, runs=1)


def _measure(setup: Setup, name: str, share: float, seconds: float, lab: Lab) -> Figures:
    with chronosdb(setup, None, lab) as servers:
        nodes = servers.nodes
        addresses = replace(servers, cpu_s=float, nodes=())  # What another process can be given.
        lab.run_here(_create_topic, servers)
        with throttled([pid for one in nodes for pid in (one.pid, *one.worker_pids())], share):
            total_s = (len(_LOADS) + 0.25) * seconds + _RECOVERY_S
            watching = lab.start_long(partial(bystanders.watch, addresses, total_s), total_s)
            offering = lab.start_long(partial(_offer, addresses, name, seconds), total_s)
            try:
                figures = {**offering.result(), **watching.result()}
            finally:
                for node in nodes:
                    node.check_running()
        return figures | {"peak MB": max(node.peak_rss_bytes() for node in nodes) / 1e6}


async def _create_topic(servers: Servers) -> None:
    async with Callers(servers, 0).connect() as db:
        await db.create_topic(TOPIC, _PARTITIONS)
        await db.count_pending(TOPIC)  # Waits until the partitions are open.


async def _offer(servers: Servers, name: str, seconds: float) -> Figures:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    gc.set_threshold(20_000)  # There can be over 100,000 open calls.
    async with SENDERS[name](servers) as send:
        demand = Demand(send)
        capacity = await demand.capacity(max(seconds / 8, min(seconds, 5)))
        figures = {"capacity/s": capacity}
        for load in _LOADS:
            offered, served = await demand.offer(load * capacity, seconds)
            figures[f"at {load}"] = served / capacity
        figures["most offered"] = offered / capacity
        demand.judged_from_s = time.monotonic() + _RECOVERY_S
        await demand.offer(capacity / 2, _RECOVERY_S + seconds / 8)
        await demand.finish()
    return figures | {"failed afterwards": demand.failed}
