"""Each fault of `peer_faults.py` alone, on three nodes with default settings."""

from dataclasses import replace
from functools import cache
from math import inf

import pytest
import trio

from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.nemesis import Nemesis
from tests.simulation.peer_faults import LIMITS, SLOWNESS, PeerFaults
from tests.simulation.probe import Cost
from tests.simulation.run import run
from tests.simulation.supervisor import Supervisor
from tests.simulation.swarm import swarm
from tests.simulation.trace import Trace
from tests.simulation.world import World
from tests.support.seeded_trio import schedule_by

pytestmark = pytest.mark.long

#: Each node leads one partition. The victim is the Raft leader too, or is not.
VICTIMS = ("controller", "other")


def cases(kinds):
    return [
        (kind, victim)
        for kind in kinds
        for victim in (VICTIMS[:1] if kind in SLOWNESS else VICTIMS)
    ]


@cache
def outcome(kind: str, victim: str, seed: int = 0) -> tuple[Cost, list[str]]:
    """Return what a fault costs, and the violations meanwhile."""
    clock = LeapingClock()
    schedule_by(seed)
    return trio.run(_inject, clock, kind, victim, seed, clock=clock)


async def _inject(clock: LeapingClock, kind: str, victim: str, seed: int) -> tuple[Cost, list[str]]:
    config = swarm(seed, 3, 60)
    config = replace(config, settings={"fsync": "batch"}, disk_s=0.001, short_reads=0, cpu_load=0)
    async with trio.open_nursery() as nursery:
        world = World(seed, config, clock, Trace(clock.current_time), nursery)
        nemesis = Nemesis(world, [])

        def choose() -> Supervisor:
            controller = world.metadata()[0].leader
            return next(
                one
                for one in nemesis.supervisors
                if (one.computer.name == controller) == (victim == "controller")
            )

        try:
            await nemesis.begin()
            cost = await PeerFaults(world, nemesis.supervisors).measure(kind, choose)
            for supervisor in nemesis.supervisors:
                await supervisor.examine()
        finally:
            for computer in world.computers:
                await computer.kill()
        nursery.cancel_scope.cancel()
    return cost, world.violations


@pytest.mark.parametrize(("kind", "victim"), cases(LIMITS))
def test_no_two_nodes_may_deliver_from_one_partition(kind: str, victim: str) -> None:
    _, violations = outcome(kind, victim)
    assert violations == []


@pytest.mark.parametrize(
    ("kind", "victim"), cases([kind for kind in LIMITS if LIMITS[kind].wait_s < inf])
)
def test_publishes_are_acknowledged_in_time(kind: str, victim: str) -> None:
    cost, _ = outcome(kind, victim)
    assert cost.wait_s <= LIMITS[kind].wait_s


@pytest.mark.parametrize(
    ("kind", "victim"), cases(kind for kind in LIMITS if LIMITS[kind].elections < inf)
)
def test_leaders_do_not_change_in_vain(kind: str, victim: str) -> None:
    cost, _ = outcome(kind, victim)
    assert cost.most_elections <= LIMITS[kind].elections


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4))
def test_a_run_with_only_these_faults_has_no_violations(seed: int) -> None:
    """Debug with `python -m tests.simulate --nodes 3 --peer-faults --trouble 20 --verbose --seed N`."""
    assert run(seed, trouble_s=20, nodes=3, peer_faults=True).violations == ()
