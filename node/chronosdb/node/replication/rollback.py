"""Detects at startup that a cluster node's data directory may be older than it once was.

Such a node may have forgotten votes and acknowledgements. Its Raft vote is restricted until it has
registered, and each of its replicas is *unverified* until it has caught up. The evidence:

- the files are copies: the file system identifies the bootstrap record differently than before;
- the Raft term or journal is behind its watermark;
- the watermarks or the fences are gone;
- the cluster has registered a later start of this node than the directory remembers.
"""

from __future__ import annotations

import logging
from hashlib import blake2b
from typing import Final

from chronosdb.node.integrity.quarantine import Manifest, quarantine
from chronosdb.node.integrity.watermarks import NODE, Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import has_replica
from chronosdb.node.replication.fences import Fences
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView, FeatureLevel, Replica
from chronosdb.wal.layout import DataDir

logger = logging.getLogger(__name__)

#: Replaces the directory's identity in its cell, so that a suspicion survives a restart.
_SUSPECT: Final = 1


class RollbackGuard:
    """Checks one start of a node: `check_raft`, then `check_incarnation`, then `finish`."""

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
        self._replica: Replica | None = None

    @property
    def is_suspect(self) -> bool:
        """Whether the directory may have been rolled back, and the node has not registered since."""
        return self._directory.value == _SUSPECT

    def check_raft(self, replica: Replica) -> None:
        """Examine the local evidence, before the Raft replica takes part in anything."""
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

    def track_raft(self, replica: Replica) -> None:
        """Record the Raft state that is durable and can never legitimately go back."""
        self._term.set(replica.term)
        # The applied index starts low after a restart. Entry 1 counts as applied without a sync.
        if replica.applied_index > max(1, self._index.value):
            self._index.set(replica.applied_index)

    def check_incarnation(self, incarnation: int) -> None:
        """Compare the incarnation about to be registered with the last one, and record it."""
        assert self._replica is not None
        last, view = self._incarnation.value, self._replica.view
        # Every node has run a version that keeps watermarks before a cluster reaches this level.
        is_upgraded = view.feature_level >= FeatureLevel.V1 and len(view.voters) > 1
        if not last and (self._fences.topics or (is_upgraded and incarnation > 1)):
            self._suspect(f"{self._watermarks.path} is missing")
        elif 0 < last < incarnation - 1:
            self._suspect(f"it remembers start {last}, but the cluster saw start {incarnation - 1}")
        elif self._watermarks.log_ids and not self._fences.exists:
            self._suspect("its fences file was lost")
        self._incarnation.set(incarnation)
        self._watermarks.sync()

    def finish(self, view: ClusterView, me: str, data_dir: DataDir) -> None:
        """Pass a suspicion on to the replicas, once the node is registered and before they open.

        Raises:
            DiskFull: the node cannot start.
        """
        assert self._replica is not None
        self._quarantine_forgotten_topics(view, data_dir)
        held = [
            PartitionId(topic.name, topic.id, index)
            for topic in view.topics.values()
            for index in range(topic.partitions)
            if has_replica(topic, index, me)
        ]
        self._watermarks.retain([one.log_id for one in held])
        if self.is_suspect:
            # Includes replicas that the directory is too old to know about.
            self._fences.mark_unverified([one.directory for one in held])
            self._index.set(self._replica.applied_index)
            self._directory.set(self._identity)
            self._watermarks.sync()
            self._replica.restore_vote()

    def _quarantine_forgotten_topics(self, view: ClusterView, data_dir: DataDir) -> None:
        """Quarantine logs of topics whose creation the metadata lost; their ids get reused."""
        disk, by_id = self._env.disk, {topic.id: topic for topic in view.topics.values()}
        for name, topic_name in self._fences.topics.items():
            identity, directory = PartitionId.of_directory(name), data_dir.partition(name)
            if identity is None:
                continue
            topic = by_id.get(identity.topic_id)
            if topic is None:
                forgotten = identity.topic_id >= view.next_topic_id
            else:
                forgotten = topic.name != topic_name or identity.partition >= topic.partitions
            if forgotten:
                if disk.exists(directory):
                    quarantine(disk, directory, Manifest(topic_name, 0, self._env.clock.now_ms()))
                self._watermarks.release(identity.log_id)
                self._fences.forget(name)

    def _suspect(self, why: str) -> None:
        logger.warning(
            "this node's data directory may have been rolled back: %s. It cannot decide an election"
            " until it has caught up; start all other nodes",
            why,
        )
        self._directory.set(_SUSPECT)
        self._watermarks.sync()
