"""An in-process cluster in which one machine has several nodes."""

from contextlib import asynccontextmanager

import trio

from chronosdb.raft import Move, PlanMoves
from tests.support.in_cluster import unstarted_cluster

MACHINE_OF = {"a1": "a", "a2": "a", "a3": "a"}


@asynccontextmanager
async def uneven(_clock, count=2, **settings):
    """Run machine `a` with `count` nodes, and `b` and `c` with one each."""
    own = list(MACHINE_OF)[:count]
    async with unstarted_cluster(*own, "b", "c", **settings) as nodes:
        for name in own:
            nodes[name].settings["machine"] = "a"
        await nodes.start()
        await trio.sleep(10)  # The votes spread over the machines.
        async with nodes.library(timeout_s=60) as db:
            yield nodes, db


async def move(nodes, *target):
    """Move partition 0 of topic "t" to these nodes, even if they share a machine."""
    await nodes["b"].mode.metadata.submit(PlanMoves((Move("t", 0, target),)))
    await trio.sleep(5)
