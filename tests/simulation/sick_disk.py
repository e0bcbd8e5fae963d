"""Disks that hang or crawl, and the check that their nodes step aside (guarantee I22)."""

from collections.abc import Sequence
from math import inf
from typing import Final, final

import trio

from tests.simulation.computer import Computer
from tests.simulation.supervisor import Supervisor
from tests.simulation.swarm import SICK_DISK
from tests.simulation.world import World

#: A node must lead nothing once a write has hung for this long.
_ASIDE_S: Final = 10.0
#: The time for a node to count as well again after its disk has recovered.
_RECOVERY_S: Final = 7.0


@final
class SickDisk:
    """Makes one disk at a time, or all of them, hang or sync slowly."""

    def __init__(self, world: World, supervisors: Sequence[Supervisor]) -> None:
        self._world = world
        self._supervisors = supervisors
        self._rng = world.rng("sick disk")
        self._ended_s = -inf

    async def strike(self) -> None:
        """Inject one fault, and wait for its end."""
        kind = self._rng.choice(("disk hung", "disk hung", "disk crawls", "all disks crawl"))
        self._world.trace.fault(kind)
        victims = list(self._supervisors) if kind == "all disks crawl" else [self._victim()]
        await self._sicken(victims, inf if kind == "disk hung" else self._rng.choice((0.3, 1, 3)))

    def _victim(self) -> Supervisor:
        important = self._world.important()
        leaders = [one for one in self._supervisors if one.computer.name in important]
        return self._rng.choice([*self._supervisors, *leaders, *leaders])

    async def _sicken(self, victims: Sequence[Supervisor], sync_s: float) -> None:
        began_s = trio.current_time()
        # Not capped in short runs, because nothing moves in the first seconds.
        until_s = began_s + self._rng.choice((1, 4, 8, 13))
        for one in victims:
            one.saw("fault", what="stall", on=True)
            one.computer.sick_until_s = until_s
            one.computer.sync_s = sync_s
        await trio.sleep_until(until_s - 0.001)
        if sync_s == inf and began_s > self._ended_s + _RECOVERY_S:
            self._check_stepped_aside(victims[0].computer)
        await trio.sleep_until(until_s)
        for one in victims:
            one.computer.sync_s = 0.0
            one.saw("fault", what="stall", on=False)
        self._ended_s = until_s

    def _check_stepped_aside(self, sick: Computer) -> None:
        """Check that a hung node leads nothing, in runs where no other fault can prevent that."""
        world = self._world
        swarm = self._world.swarm
        if not world.is_cluster or swarm.operated_s or swarm.faults.keys() - {SICK_DISK}:
            return
        if sick.node is None or sick.node._env.disk_watch.waiting_s() < _ASIDE_S:
            return
        world.trace.fault("I22 checked")
        if sick.name in world.important():
            world.violation(f"I22: {sick.name} leads although its disk has hung for {_ASIDE_S} s")
