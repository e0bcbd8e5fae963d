"""Make one node's disk lose synced data by truncating or rolling back its files (I18)."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final, final

import trio

from chronosdb.testing.machine import DATA_DIR
from tests.simulation.media import corrupt_log
from tests.simulation.supervisor import Supervisor
from tests.simulation.world import World
from tests.support.data_loss import (
    COMMIT_JOURNAL,
    FileCopy,
    corrupt_commit_journal,
    remove,
    truncate_journal,
    truncate_logs,
)

#: How long the lagging nodes miss commits, and how long the intact nodes stay down.
_AWAY_S: Final = (0.5, 2, 4)
_LATE_S: Final = (0, 3, 6)


@final
class BadDisk:
    """Data-loss faults on one fixed node, because I18 covers only a minority of the disks."""

    def __init__(self, world: World, supervisors: Sequence[Supervisor]) -> None:
        self._world = world
        self._supervisors = supervisors
        self._founders = tuple(supervisors)
        self._rng = world.rng("bad disk")
        self._victim = self._rng.choice(supervisors)

    async def truncate(self) -> None:
        """Truncate the logs, the commit journal or both, and sometimes the metadata journal."""
        disk = self._victim.computer.disk

        def damage() -> None:
            part = self._rng.choice(("", "/partitions", "/journal"))
            truncate_logs(disk, self._rng.random(), DATA_DIR + part)
            if self._rng.random() < 0.3:
                truncate_journal(disk, self._rng.random())

        await self._strike(damage)

    async def roll_back(self) -> None:
        """Copy the data directory, or a part of it, and put the copy back later."""
        part = self._rng.choice(("", "", "/partitions", "/raft", "/journal"))
        backup = FileCopy(self._victim.computer, DATA_DIR + part)
        await trio.sleep(self._rng.choice(_AWAY_S))
        await self._strike(backup.restore)

    async def corrupt(self) -> None:
        """Give a log of the running node a bad sector or a flipped bit."""
        if not self._is_any_replaced():
            corrupt_log(self._world, self._victim, self._rng)

    async def damage_journal(self) -> None:
        """Delete the commit journal of the killed node, or give it a bad sector or flipped bit."""
        disk = self._victim.computer.disk

        def damage() -> None:
            if fault := self._rng.choice((disk.flip_bit, disk.break_sector, None)):
                corrupt_commit_journal(disk, self._rng.random(), fault)
            else:
                remove(disk, COMMIT_JOURNAL)

        await self._strike(damage)

    def _is_any_replaced(self) -> bool:
        """Tell whether a node is leaving or gone: its disk and this one could be a majority."""
        return any(supervisor.leaves for supervisor in self._founders)

    async def _strike(self, damage: Callable[[], None]) -> None:
        """Apply `damage`, usually while some nodes lag and the intact ones restart late."""
        victim = self._victim
        supervisors = list(self._supervisors)
        async with AsyncExitStack() as held:
            for supervisor in supervisors:
                await held.enter_async_context(supervisor.process)
            if self._world.calm.is_set() or self._is_any_replaced():
                return
            # Before any wait, so that the operator does not destroy a second disk meanwhile.
            self._world.bad_disk = victim.computer.name
            others = [one for one in supervisors if one is not victim]
            self._rng.shuffle(others)
            if self._rng.random() < 0.25:
                others = []
            away = others[: len(others) // 2]
            intact = others[len(others) // 2 :]
            await _kill(away)
            await trio.sleep(self._rng.choice(_AWAY_S))
            await _kill([victim, *intact])
            self._world.check_survival()
            self._world.copies = 1
            self._world.trace.say(victim.computer.name, "loses synced data")
            victim.computer.disk.abandon()  # disarms an injected error
            damage()
            async with trio.open_nursery() as nursery:
                for supervisor in (victim, *away):
                    nursery.start_soon(supervisor.start)
                await trio.sleep(self._rng.choice(_LATE_S))
                for supervisor in intact:
                    nursery.start_soon(supervisor.start)


async def _kill(supervisors: Sequence[Supervisor]) -> None:
    for supervisor in supervisors:
        await supervisor.examine()
        await supervisor.end(power=False)
