"""Detects at startup that a node's data directory was *rolled back*: restored to an older state.

Such a node may have forgotten votes and acknowledgements. Its Raft vote is therefore restricted
until the cluster has recorded this start. Partition elections distrust its replicas until they
catch up. Any of these signs counts as evidence:

- the files are copies: a file written at the first start has a new file system id;
- the Raft term or log is behind the watermark file, a separate record of the node's progress;
- the watermark file, or the file that stores the partitions' leader epochs, is missing;
- the cluster has counted more starts of this node than the directory has.

This module also detects the reverse: the other nodes have lost metadata that this node applied.
Partition logs no longer assigned to this node are then set aside instead of deleted.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b
from typing import Final

import trio

from chronosdb.node.integrity.quarantine import Manifest, quarantine
from chronosdb.node.integrity.watermarks import NODE, Cell, Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import has_replica, is_being_removed
from chronosdb.node.replication.fences import Fences
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import Replica
from chronosdb.wal.layout import DataDir

logger = logging.getLogger(__name__)

#: Replaces the directory's identity in its cell, so that a suspicion survives a restart.
_SUSPECT: Final = 1
#: The last applied entry's index and term share one cell, so that a crash cannot mix two entries.
_TERM_MODULUS: Final = 1 << 24
#: Replaces that entry once the cluster is known to have lost it.
_ENTRY_LOST: Final = 1


class RollbackGuard:
    """Checks during startup whether the node's data directory was rolled back to an older state.

    Call `check_raft`, `check_incarnation` and `finish`, in that order.
    """

    def __init__(
        self, env: Environment, watermarks: Watermarks, fences: Fences, file_identity: str
    ) -> None:
        self._env = env
        self._watermarks = watermarks
        self._fences = fences
        self._identity = int.from_bytes(blake2b(file_identity.encode(), digest_size=8).digest())
        self._directory = watermarks.cell(NODE, Mark.DIRECTORY)
        self._incarnation = watermarks.cell(NODE, Mark.INCARNATION)
        self._term = watermarks.cell(NODE, Mark.RAFT_TERM)
        self._index = watermarks.cell(NODE, Mark.RAFT_INDEX)
        self._entry = watermarks.cell(NODE, Mark.RAFT_ENTRY)
        self._replica: Replica | None = None

    @property
    def is_suspect(self) -> bool:
        """Whether the data directory may have been restored to an older state.

        The `finish` method resets this to False.
        """
        return self._directory.value == _SUSPECT

    def check_raft(self, replica: Replica) -> None:
        """Check the local files for signs of a rollback, before this node takes part in Raft."""
        self._replica = replica
        if self.is_suspect:
            self._suspect("an earlier start detected this and did not catch up")
        elif self._directory.value not in {0, self._identity}:
            self._suspect("its files were copied or restored")
        elif replica.term < self._term.value or replica.last_index < self._index.value:
            self._suspect("its metadata journal or vote is older than it was")
        if self.is_suspect:
            replica.restrict_vote()
        else:
            self._directory.set(self._identity)

    def track_raft(self, replica: Replica) -> Callable[[], None] | None:
        """Note the Raft term and applied index, so that a later start can detect a rollback.

        Return the blocking work that writes them, if they have changed.
        """
        values = {self._term: replica.term}
        # The applied index starts low after a restart. Entry 1 counts as applied without a sync.
        if replica.applied_index > max(1, self._index.value):
            values[self._index] = replica.applied_index
        index = self._entry.value // _TERM_MODULUS
        if self._entry.value != _ENTRY_LOST and replica.applied_index >= max(2, index):
            is_kept = _entry_id(replica, index) in {0, self._entry.value}
            newest = _entry_id(replica, replica.applied_index)
            values[self._entry] = newest if is_kept else _ENTRY_LOST
        changed = [cell for cell, value in values.items() if value != cell.value]
        for cell in changed:
            cell.value = values[cell]
        return partial(_write, changed) if changed else None

    def check_incarnation(self, incarnation: int) -> None:
        """Check whether the data directory is an old copy that has missed a start of this node.

        `incarnation` is the number of times the node has started, as counted by the cluster. It is
        compared with the count stored in the directory, and then replaces that count.
        """
        assert self._replica is not None
        last = self._incarnation.value
        has_peers = len(self._replica.view.voters) > 1
        if not last and (self._fences.topics or (has_peers and incarnation > 1)):
            self._suspect(f"{self._watermarks.path} is missing")
        elif 0 < last < incarnation - 1:
            self._suspect(f"it remembers start {last}, but the cluster saw start {incarnation - 1}")
        elif last and self._watermarks.log_ids and not self._fences.exists:
            self._suspect("its fences file was lost")
        self.mark_incarnation(incarnation)

    def mark_incarnation(self, incarnation: int) -> None:
        """Record durably how often this node has started."""
        self._incarnation.set(incarnation)
        self._watermarks.sync()

    def rewrite_mark(self) -> None:
        """Write a watermark again and sync it. This changes nothing, but exercises the disk."""
        self._incarnation.write()
        self._watermarks.sync()

    async def finish(
        self,
        me: str,
        data_dir: DataDir,
        preserve: Callable[[PartitionId], Awaitable[None]],
        synced: Callable[[], Awaitable[None]],
    ) -> None:
        """Complete the startup check for a data directory that was restored to an older state.

        If that is suspected, mark all local replicas so that elections do not rely on them.

        Call this after the cluster has recorded this start, and before the replicas open. The
        `preserve` callback can save the log of each replica that was reassigned while the node was
        down. `synced` waits until the Raft files hold all that is applied.

        Raises:
            DiskFull: the node cannot start.
        """
        assert self._replica is not None
        index = self._replica.applied_index
        entry = _entry_id(self._replica, index)
        await synced()
        checked: set[PartitionId] = set()
        # The metadata can remove more replicas while others are being checked.
        while removed := [
            partition for partition in self._sort_logs(me, data_dir) if partition not in checked
        ]:
            checked.update(removed)
            async with trio.open_nursery() as nursery:
                for identity in removed:
                    nursery.start_soon(preserve, identity)
        view = self._replica.view
        self._entry.set(entry)
        self._index.set(index)
        held = [
            PartitionId(topic.name, topic.id, index)
            for topic in view.topics.values()
            for index in range(topic.partitions)
            if has_replica(topic, index, me)
        ]
        self._watermarks.retain([partition.log_id for partition in held])
        if self.is_suspect:
            # Includes replicas that the directory is too old to know about.
            self._fences.mark_unverified([partition.directory for partition in held])
            self._directory.set(self._identity)
            self._watermarks.sync()
            self._replica.restore_vote()

    def _sort_logs(self, me: str, data_dir: DataDir) -> list[PartitionId]:
        """Sort the partition logs no longer assigned to this node into "keep" and "delete".

        A log is kept, in quarantine, if the cluster may have lost its partition's metadata. Returns
        the partitions whose logs are to be deleted.
        """
        assert self._replica is not None
        disk = self._env.disk
        view = self._replica.view
        entry = self._entry.value
        # The node has just registered, so it has applied every entry that the cluster still has.
        lost_metadata = entry == _ENTRY_LOST or entry // _TERM_MODULUS > self._replica.applied_index
        by_id = {topic.id: topic for topic in view.topics.values()}
        removed = []
        for name, topic_name in self._fences.topics.items():
            identity = PartitionId.of_directory(name)
            directory = data_dir.partition(name)
            if identity is None:
                continue
            topic = by_id.get(identity.topic_id)
            if topic is None:
                forgotten = identity.topic_id >= view.next_topic_id
            else:  # The id of a topic whose creation was lost gets reused.
                forgotten = topic.name != topic_name or identity.partition >= topic.partitions
            is_removed = topic is None or not has_replica(topic, identity.partition, me)
            if forgotten or (is_removed and lost_metadata):
                if not is_being_removed(disk, directory):
                    quarantine(disk, directory, Manifest(topic_name, 0, self._env.clock.now_ms()))
                self._watermarks.release(identity.log_id)
                self._fences.forget(name)
            elif is_removed and disk.exists(directory):
                removed.append(PartitionId(topic_name, identity.topic_id, identity.partition))
        return removed

    def _suspect(self, why: str) -> None:
        """Warn of a possible rollback, and record that durably so that a restart remembers it."""
        logger.warning(
            "this node's data directory may have been rolled back to an older state (%s)."
            " Elections cannot rely on this node until it has caught up, so make sure that all"
            " other nodes are running",
            why,
        )
        self._directory.set(_SUSPECT)
        self._watermarks.sync()


def _write(cells: list[Cell]) -> None:
    for cell in cells:
        cell.write()


def _entry_id(replica: Replica, index: int) -> int:
    """Pack a Raft entry's index and term into one integer; 0 if the journal lacks the entry."""
    term = replica.term_at(index)
    return 0 if term is None else index * _TERM_MODULUS + term % _TERM_MODULUS
