"""Measure the time from a kill -9 of a partition's leader to the next acked publish."""

import re
import time
from collections.abc import Sequence
from datetime import datetime
from functools import partial
from random import uniform
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.node_process import NodeProcess, addresses
from chronosdb.client import Client, PublishResult, connect

TOPIC: Final = "orders"
#: The figure for each step of a failover, and the log message that marks it.
_STEPS: Final = {
    "fenced s": "state change: node {victim} is fenced",
    "elected s": f"partition {TOPIC}/0: leading epoch ",
    "serving s": f"partition {TOPIC}/0: serving from",
}


def piece() -> Piece:
    """Build the cases. Each run kills one leader of a new cluster."""
    cases = [
        Case("partition leader", partial(_measure, raft=False)),
        Case("also Raft leader", partial(_measure, raft=True)),
    ]
    title = "failover: single publishes to three replicas; seconds from the leader's kill -9"
    return Piece("failover", title, cases, runs=10)


def _measure(lab: Lab, *, raft: bool) -> Figures:
    with lab.cluster(3, "--log-level", "info") as nodes:
        return lab.run_here(_fail_over, nodes, raft=raft)


async def _fail_over(nodes: Sequence[NodeProcess], *, raft: bool) -> Figures:
    #: The start time, end time and result of each publish.
    acked: list[tuple[float, float, PublishResult]] = []
    async with connect(addresses(nodes), timeout=60) as db:
        await db.create_topic(TOPIC, 1, replication=3)
        await db.publish(TOPIC, b"")
        [partition] = await db.cluster.topic(TOPIC)
        victim = int(partition.leader[1:])
        await db.cluster.transfer(f"n{victim if raft else (victim + 1) % len(nodes)}")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_publish, db, acked)
            await anyio.sleep(uniform(1, 3))  # Any moment between two heartbeats.
            killed_s = time.time()
            nodes[victim].kill()
            while not acked or acked[-1][0] < killed_s:  # noqa: ASYNC110
                await anyio.sleep(0.01)
            tasks.cancel_scope.cancel()
        stored = {event.message_id: event.offset async for event in db.pending(TOPIC)}
    return {
        "acked s": min(end_s for began_s, end_s, _ in acked if began_s >= killed_s) - killed_s,
        **_steps(nodes, f"n{victim}", killed_s),
        "missing": sum(stored.get(one.message_id) != one.offset for _, _, one in acked),
    }


async def _publish(db: Client, acked: list[tuple[float, float, PublishResult]]) -> None:
    while True:
        began_s = time.time()
        result = await db.publish(TOPIC, b"x" * 256, after=3600)
        acked.append((began_s, time.time(), result))
        await anyio.sleep(0.002)


def _steps(nodes: Sequence[NodeProcess], victim: str, killed_s: float) -> Figures:
    """Return the time from the kill to each step that the nodes logged."""
    logs = "".join(node.log_text() for node in nodes)
    figures = {}
    for name, message in _STEPS.items():
        stamps = re.findall(rf"^(\S+ \S+) .*: {message.format(victim=victim)}", logs, re.MULTILINE)
        times_s = [datetime.fromisoformat(stamp).timestamp() - killed_s for stamp in stamps]
        if later_s := [at_s for at_s in times_s if at_s >= 0]:
            figures[name] = min(later_s)
    return figures
