"""Slow reads and CPU limits, and the check that they only slow a partition down (guarantee I26)."""

from collections.abc import Sequence
from typing import Final, final

import trio

from chronosdb.node.partition.writing.phases import DECIDING, READING
from tests.simulation.computer import Computer
from tests.simulation.supervisor import Supervisor
from tests.simulation.swarm import SLOW_NODE
from tests.simulation.world import World

#: Not capped in short runs, so that a partition that is stuck stands out from a slow one.
_FAULT_S: Final = 12.0
_STUCK_S: Final = 9.0
#: A container with a quarter of a CPU runs for the first time, and is stopped for the second.
_RUN_S = 0.025
_THROTTLED_S = 0.075


@final
class SlowNode:
    """Gives one node at a time reads of 100 ms, or a quarter of a CPU."""

    def __init__(self, world: World, supervisors: Sequence[Supervisor]) -> None:
        self._world = world
        self._supervisors = supervisors
        self._rng = world.rng("slow node")

    async def strike(self) -> None:
        """Inject one fault, and wait for its end."""
        kind = self._rng.choice(("reads slow", "CPU throttled"))
        self._world.trace.fault(kind)
        victim = self._rng.choice(self._supervisors)
        computer = victim.computer
        victim.saw("fault", what="stall", on=True)
        if kind == "reads slow":
            computer.read_s = 0.1
            await trio.sleep(_FAULT_S)
        else:
            computer.throttled_s = _THROTTLED_S
            await self._throttle(victim)
        self._check_progress(computer)
        computer.read_s = computer.throttled_s = 0.0
        victim.saw("fault", what="stall", on=False)

    async def _throttle(self, victim: Supervisor) -> None:
        until_s = trio.current_time() + _FAULT_S
        while trio.current_time() < until_s:
            await trio.sleep(_RUN_S)
            if not victim.process.locked():  # Else another fault has the process.
                async with victim.process:
                    victim.computer.stand_still()
                    await trio.sleep(_THROTTLED_S)
                    victim.computer.go_on()

    def _check_progress(self, slow: Computer) -> None:
        """Check that no write waits for its reads for ever, in runs without other faults."""
        if self._world.swarm.faults.keys() - {SLOW_NODE} or slow.node is None or not slow.serves:
            return
        self._world.trace.fault("I26 checked")
        for partition in slow.node.mode.partition_manager.open_partitions():
            phase, seconds = partition.commit_activity()
            if phase in {DECIDING, READING} and seconds > _STUCK_S:
                self._world.violation(f"I26: {partition.id} has been {phase} for {seconds:.0f} s")
