"""Takes a program's backups, and reads each of them on a node of its own."""

from typing import NamedTuple

import trio

from chronosdb.client import connect
from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup.create import create_backup
from chronosdb.testing.machine import Machine
from tests.handlers.history import Reading
from tests.handlers.steps.audit import names_in
from tests.node.backup.support import Vault


class Backup(NamedTuple):
    vault: Vault
    number: int
    begin_s: float
    end_s: float


class _Source(BackupSource):
    """Announces the phases of a backup."""

    def __init__(self, db, enter):
        super().__init__(db)
        self._enter = enter

    async def describe(self, *arguments):
        self._enter("cutting")
        return await super().describe(*arguments)

    async def read(self, *arguments):
        self._enter("copying")
        return await super().read(*arguments)


class Backups:
    def __init__(self, world):
        #: The backups that have reported success.
        self.taken = []
        self._world = world
        self._vault = Vault()

    def change_directory(self):
        """Begin a new directory, as a restored cluster needs."""
        self._vault = Vault()

    async def create(self, enter):
        vault = self._vault
        begin_s = trio.current_time()
        source = _Source(self._world.db, enter)
        created = await create_backup(vault.environment(), source, "/backup", keep=100)
        self.taken.append(Backup(vault, created.manifest.number, begin_s, trio.current_time()))

    async def read_all(self):
        """Restore each backup on a standalone node, and log what that has."""
        stage = self._world.stage
        for backup in self.taken:
            async with trio.open_nursery() as nursery:
                node = Machine(nursery, {}, start_ms=stage.ms_at(0))
                backup.vault.restore(node, backup.number, paused=True)
                await node.start()
                try:
                    await self._read(node, backup)
                finally:
                    await node.end_process()

    async def _read(self, node, backup):
        world = self._world
        options = {"stream_factory": node.network.dial, "seams": world.stage.seams()}
        async with connect("node:9000", **options) as db:
            listings = {"backup": db.replay, "backup's timers": db.pending}
            for what, listing in listings.items():
                names = await names_in(listing(world.program.topic))
                world.history.readings.append(Reading(what, backup.begin_s, backup.end_s, names))
