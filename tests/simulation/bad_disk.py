"""Make one node's disk lose synced data by truncating or rolling back its files (I18)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final, final

import trio

from chronosdb.testing.machine import DATA_DIR
from tests.simulation.media import corrupt_log
from tests.simulation.supervisor import Keeper
from tests.simulation.world import World
from tests.support.data_loss import FileCopy, truncate_journal, truncate_logs

#: How long the lagging nodes miss commits, and how long the intact nodes stay down.
_AWAY_S: Final = (0.5, 2, 4)
_LATE_S: Final = (0, 3, 6)


@final
class BadDisk:
    """Data-loss faults on one fixed node, because I18 covers only a minority of the disks."""

    def __init__(self, world: World, keepers: Sequence[Keeper]) -> None:
        self._world = world
        self._keepers = keepers
        self._founders = tuple(keepers)
        self._chance = world.chance("bad disk")
        self._victim = self._chance.choice(keepers)

    async def truncate(self) -> None:
        """Truncate the newest segment of each log, and sometimes the metadata journal."""
        disk = self._victim.computer.disk

        def damage() -> None:
            truncate_logs(disk, self._chance.random())
            if self._chance.random() < 0.3:
                truncate_journal(disk, self._chance.random())

        await self._strike(damage)

    async def roll_back(self) -> None:
        """Copy the data directory, or a part of it, and put the copy back later."""
        part = self._chance.choice(("", "", "/partitions", "/raft"))
        backup = FileCopy(self._victim.computer, DATA_DIR + part)
        await trio.sleep(self._chance.choice(_AWAY_S))
        await self._strike(backup.restore)

    async def corrupt(self) -> None:
        """Give a log of the running node a bad sector or a flipped bit."""
        if not self._is_any_replaced():
            corrupt_log(self._world, self._victim, self._chance)

    def _is_any_replaced(self) -> bool:
        """Tell whether a node is leaving or gone: its disk and this one could be a majority."""
        return any(keeper.leaves for keeper in self._founders)

    async def _strike(self, damage: Callable[[], None]) -> None:
        """Apply `damage`, usually while some nodes lag and the intact ones restart late."""
        victim, keepers = self._victim, list(self._keepers)
        async with AsyncExitStack() as held:
            for keeper in keepers:
                await held.enter_async_context(keeper.process)
            if self._world.calm.is_set() or self._is_any_replaced():
                return
            others = [one for one in keepers if one is not victim]
            self._chance.shuffle(others)
            if self._chance.random() < 0.25:
                others = []
            away, intact = others[: len(others) // 2], others[len(others) // 2 :]
            await _kill(away)
            await trio.sleep(self._chance.choice(_AWAY_S))
            await _kill([victim, *intact])
            self._world.check_survival()
            self._world.copies = 1
            self._world.bad_disk = victim.computer.name
            self._world.trace.say(victim.computer.name, "loses synced data")
            victim.computer.disk.abandon()  # disarms an injected error
            damage()
            async with trio.open_nursery() as nursery:
                for keeper in (victim, *away):
                    nursery.start_soon(keeper.start)
                await trio.sleep(self._chance.choice(_LATE_S))
                for keeper in intact:
                    nursery.start_soon(keeper.start)


async def _kill(keepers: Sequence[Keeper]) -> None:
    for keeper in keepers:
        await keeper.examine()
        await keeper.end(power=False)
