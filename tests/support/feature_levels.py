"""In-process clusters whose nodes support different feature levels."""

from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from chronosdb.raft import LATEST_LEVEL
from tests.support.in_cluster import unstarted_cluster

NAMES = ("n1", "n2", "n3")


def install(node, level):
    """Make the node's next start that of a version which supports `level`."""
    node.environment = lambda: replace(type(node).environment(node), supported_level=level)


async def roll(nodes, *names, to=LATEST_LEVEL):
    for name in names:
        await nodes[name].stop()
        install(nodes[name], to)
        await nodes[name].start()
        await trio.sleep(1.5)


@asynccontextmanager
async def mixed(_clock, old, started=NAMES, level=0, **settings):
    async with unstarted_cluster(*NAMES, **settings) as nodes:
        for name in old:
            install(nodes[name], level)
        for name in started:
            nodes[name].launch()
        for name in started:
            await nodes[name].settled()
        yield nodes
