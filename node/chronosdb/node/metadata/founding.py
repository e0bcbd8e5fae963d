"""Keeps a node with an empty data directory from founding a second cluster (I29)."""

from contextlib import suppress
from typing import Final

import trio

from chronosdb.node.datadir.bootstrap_record import BootstrapRecord
from chronosdb.node.peers.link import REDIAL_S
from chronosdb.node.peers.peers import Peers
from chronosdb.wal import Disk, DiskFull
from chronosdb.wal.layout import join

_POLL_S: Final = 0.05


class Founding:
    """Gives a node's former peers the chance to stop it, before it takes part in Raft."""

    def __init__(
        self, disk: Disk, directory: str, record: BootstrapRecord, peers: Peers, *, needs_all: bool
    ) -> None:
        self._disk = disk
        self._marker = join(directory, "refused")
        self._record = record
        self._peers = peers
        self._needs_all = needs_all
        #: Whether the node waits for all of `initial_cluster`.
        self.awaits_all = False

    async def wait(self, *, is_empty: bool) -> None:
        """Return when the node may vote and lead. Raises RemovedFromCluster."""
        if self._record.joins:
            return
        founders = self._record.peers
        # A sole founder dials nobody, so it can only be told.
        listens = not founders and (is_empty or self._disk.exists(self._marker))
        until_s = trio.current_time() + (REDIAL_S if listens else 0)
        self.awaits_all = is_empty and self._needs_all
        while trio.current_time() < until_s or (
            self.awaits_all and not all(map(self._peers.is_up, founders))
        ):
            await trio.sleep(_POLL_S)
            if self._peers.removal_error is not None:
                raise self._peers.removal_error
        self.awaits_all = False

    def note_refusal(self) -> None:
        """Make later starts listen first, or a supervisor would have the node serve for a moment."""
        with suppress(DiskFull):
            self._disk.write_file_atomic(self._marker, b"")
