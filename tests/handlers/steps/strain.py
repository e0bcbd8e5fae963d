"""Steps that make simulated machines or links slow. They have no place in the table of pairs."""

import logging
from contextlib import contextmanager
from itertools import permutations

import trio

from chronosdb.node.controller import lifecycle
from tests.handlers.connections import Connections
from tests.simulation.network import Bottleneck

STEPS = ("slow_down", "narrow", "visit")
#: A container's CPU limit applies to each period of this length.
_PERIOD_S = 0.1


async def slow_down(world, _span, share, accept_s, seconds):
    """Give the first machine a share of a CPU, and let its new clients queue for `accept_s`."""
    machine = world.stage.machines[0]
    link = world.stage.network.link("client", machine.name)
    link.accept_s = accept_s
    with _noting_lost_leases(world):
        for _ in range(round(seconds / _PERIOD_S)):
            await trio.sleep(share * _PERIOD_S)
            with machine.frozen():
                await trio.sleep((1 - share) * _PERIOD_S)
    link.accept_s = 0


async def narrow(world, _span, ends, bytes_per_s, seconds):
    """Limit what each machine gets from its "peers", or what it exchanges with "clients"."""
    network = world.stage.network
    hosts = ["client", *(one.name for one in world.stage.machines)]
    pairs = [one for one in permutations(hosts, 2) if ("client" in one) == (ends == "clients")]
    necks = {host: Bottleneck(bytes_per_s) for host in hosts}
    for source, target in pairs:
        network.link(source, target).bottleneck = necks[target]
    with _noting_lost_leases(world):
        await trio.sleep(seconds)
    for pair in pairs:
        network.link(*pair).bottleneck = None


async def visit(world, span):
    """Connect to the first machine for one call, as a short script does."""
    connections = Connections(world, 0)
    async with connections.connect(world.stage.addresses.partition(",")[0]) as db:
        await db.topics()
    world.note("visit", span.begin_s, connections.opened)


@contextmanager
def _noting_lost_leases(world):
    lines = []

    def take(record):
        lines.append(record.getMessage())
        return True

    begin_s = trio.current_time()
    level = lifecycle.logger.level
    lifecycle.logger.setLevel(logging.INFO)
    lifecycle.logger.addFilter(take)
    try:
        yield
    finally:
        lifecycle.logger.removeFilter(take)
        lifecycle.logger.setLevel(level)
    world.note("lost leases", begin_s, sum("has lost its lease" in one for one in lines))
