"""Checks that a replica's log is safe to delete after its partition moved to other nodes.

A node that was offline may hold the only copy of some committed records. This can follow an unclean
election, or the restore of other nodes from old disk snapshots. Such records must not be deleted
(guarantee I18).

No leader contacts a former replica, so the node itself compares its log with the current replicas.
They lack its records if they have committed records of a newer epoch at the same LSNs.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

import trio

from chronosdb.node.integrity.quarantine import Manifest, quarantine, save_as_tail
from chronosdb.node.integrity.watermarks import Mark, Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import is_being_removed
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.replication.messages import (
    BadMessage,
    RecordRequest,
    RecordResponse,
    decode,
    encode,
)
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import ClusterView
from chronosdb.wal import DiskFull, Log, LogOptions, WalError
from chronosdb.wal.layout import DataDir

logger = logging.getLogger(__name__)

#: No log reaches this LSN, so a `record` request for it returns only the epoch history.
_NO_RECORD: Final = 2**63 - 1
_TIMEOUT_S: Final = 3.0
_REQUEST_TIMEOUT_S: Final = 1.0
_RETRY_S: Final = 0.2


class DepartureCheck:
    """Moves a reassigned replica's log out of the way if deleting it could lose records."""

    def __init__(
        self,
        env: Environment,
        data_dir: DataDir,
        watermarks: Watermarks,
        calls: RpcEndpoint,
        view: Callable[[], ClusterView],
    ) -> None:
        self._env = env
        self._data_dir = data_dir
        self._watermarks = watermarks
        self._calls = calls
        self._view = view

    async def preserve(self, identity: PartitionId) -> None:
        """Quarantine a removed replica's log if it has committed records that the others lack.

        If the comparison with the other replicas fails, the local log is set aside for a limited
        time instead. That raises no alert.
        """
        env = self._env
        directory = self._data_dir.partition(identity.directory)
        topic = self._view().topics.get(identity.topic)
        if topic is None or topic.id != identity.topic_id or is_being_removed(env.disk, directory):
            return
        committed_lsn = self._watermarks.cell(identity.log_id, Mark.COMMITTED_LSN).value
        last_epoch = self._watermarks.cell(identity.log_id, Mark.SYNCED_EPOCH).value
        if not committed_lsn or last_epoch == topic.epochs[identity.partition]:
            return  # The usual case: the log is a prefix of the current leader's.
        try:
            epoch, committed_lsn = await env.threads.run(
                self._committed_end, directory, committed_lsn
            )
            if not epoch:
                return
            replicas = topic.replicas[identity.partition]
            with trio.fail_after(_TIMEOUT_S):
                lost_lsn = await self._first_lost(identity, replicas, epoch, committed_lsn)
        except WalError, OSError, trio.TooSlowError:
            move = save_as_tail
            lost_lsn = 0
        else:
            move = quarantine
        while lost_lsn is not None:
            manifest = Manifest(identity.topic, lost_lsn, env.clock.now_ms())
            try:
                await env.threads.run(move, env.disk, directory, manifest)
            except DiskFull as error:
                logger.warning("cannot preserve the log in %s, will retry: %s", directory, error)
                await trio.sleep(_TIMEOUT_S)
            else:
                return

    def _committed_end(self, directory: str, committed_lsn: int) -> tuple[int, int]:
        """Return the epoch and end LSN of the log's last committed record; epoch 0 if it has none.

        A log that was truncated ends before `committed_lsn`. Does blocking I/O.
        """
        disk = self._env.disk
        with closing(Log.open(disk, directory, LogOptions(), log_id=None, writable=False)) as log:
            lsn = min(committed_lsn, log.end_lsn)
            return (log.epoch_before(lsn) if lsn > log.start_lsn else 0), lsn

    async def _first_lost(
        self, identity: PartitionId, replicas: Sequence[str], epoch: int, committed_lsn: int
    ) -> int | None:
        """Return the LSN from which other replicas lack our committed records, or None."""
        body = encode(RecordRequest(identity.topic_id, identity.partition, _NO_RECORD, 0))
        while True:
            for node in replicas:
                with trio.move_on_after(_REQUEST_TIMEOUT_S), suppress(RpcFailed, BadMessage):
                    theirs = decode(await self._calls.request(node, "record", body), RecordResponse)
                    for newer, lsn in theirs.epoch_starts:
                        if newer > epoch and lsn < min(committed_lsn, theirs.high_watermark):
                            # Without our epoch in their history, the logs may diverge anywhere.
                            return lsn if epoch in dict(theirs.epoch_starts) else 0
                    if theirs.high_watermark >= committed_lsn:
                        return None
            await trio.sleep(_RETRY_S)
