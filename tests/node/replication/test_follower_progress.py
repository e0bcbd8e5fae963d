"""FollowerProgress when the leader's epoch ends before a send."""

from types import SimpleNamespace
from typing import cast

import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views.epochs import EpochHistory
from chronosdb.node.replication.follower_progress import FollowerProgress, LeaderEpoch
from chronosdb.node.replication.messages import BeginResult, Status
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import Log, LogClosed, LogOptions
from tests.node.replication.cluster import FIRST


def test_a_closed_log_is_reported_to_the_sender() -> None:
    log = Log.open(MemoryDisk(), "/log", LogOptions(), log_id=bytes(16))
    log.append([records.epoch_start("a", 0, 1)])
    term = SimpleNamespace(
        identity=FIRST,
        epoch=1,
        log=log,
        epochs=EpochHistory([(1, 0)]),
        high_watermark=0,
        begun=lambda _node, _lsn: None,
    )
    progress = FollowerProgress(cast("LeaderEpoch", term), "b", piece_bytes=1024)
    progress.begun(BeginResult(Status.OK, 1, session=7))
    assert progress.backlog > 0
    log.close()
    with pytest.raises(LogClosed):
        progress.load(1024)
