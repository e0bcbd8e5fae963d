"""An interrupted removal leaves a partition's log either complete or absent."""

from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from typing import cast

import pytest

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.removal import remove_orphans, remove_partition
from chronosdb.raft import ClusterView, TopicInfo
from chronosdb.testing.memory_disk import MemoryDisk, PowerCut
from chronosdb.wal import (
    Draft,
    KeyValue,
    LevelKV,
    Log,
    LogOptions,
    MemoryKV,
    OsDisk,
    ViewsUnavailable,
)
from chronosdb.wal.layout import DataDir

DATA = DataDir("/data")
MOVED = PartitionId("t", 1, 0)
DIRECTORY = DATA.partition(MOVED.directory)


def opened(disk: MemoryDisk) -> Log:
    return Log.open(
        disk, DIRECTORY, LogOptions(segment_bytes=8192, max_record_bytes=4000), log_id=MOVED.log_id
    )


def disk_with_a_log() -> MemoryDisk:
    disk = MemoryDisk()
    disk.mkdir(DATA.partitions)
    log = opened(disk)
    for _ in range(4):
        log.append([Draft(kind=1, ts_ms=1, body=[bytes(3000)], offsets=1)])
        log.sync()
    log.close()
    return disk


def held_again() -> ClusterView:
    """Build metadata that assigns the partition to this node again."""
    topic = TopicInfo("t", 1, {}, 0, ("n2",), (3,), (("n1", "n2"),), (("n2",),), (9,))
    return ClusterView(9, {"t": topic}, {}, {}, 2, {})


class Rows:
    """A view store that needs free disk space to delete rows, as LevelDB does."""

    def __init__(self, disk: MemoryDisk) -> None:
        self._disk = disk

    def namespaced(self, _prefix: bytes) -> Rows:
        return self

    def get(self, _key: bytes) -> None:
        return None

    def scan(self, _start: bytes):
        return iter([(b"meta", b"")])

    def delete_range(self, _start: bytes) -> None:
        if self._disk.free_bytes(DATA.path) < 4000:
            raise ViewsUnavailable("No space left on device")


def test_a_partition_can_be_removed_from_a_full_disk():
    disk = disk_with_a_log()
    disk.capacity = disk.used_bytes + 100
    remove_partition(disk, DATA, cast("KeyValue", Rows(disk)), MOVED)
    assert disk.listdir(DATA.partitions) == []


@pytest.mark.parametrize("survives", ["all", "only what is synced", "any of it"])
def test_a_power_cut_during_removal_leaves_all_or_nothing(survives):
    for n in count(1):
        disk = disk_with_a_log()
        views = MemoryKV()
        disk.cut_power_at(n)
        try:
            remove_partition(disk, DATA, views, MOVED)
        except PowerCut:
            is_done = False
        else:
            is_done = True
        if survives == "all":
            disk.abandon()
        else:
            disk.crash(Random(n) if survives == "any of it" else None)
        remove_orphans(disk, DATA, views, held_again(), "n1")
        assert disk.listdir(DATA.partitions) in ([], [MOVED.directory])
        log = opened(disk)
        assert log.next_offset in ((0,) if is_done else (0, 4))
        if is_done:
            return


def test_a_removed_replicas_outbox_leaves_the_files_of_the_views(tmp_path):
    def holders():
        return [one for one in (tmp_path / "views").iterdir() if b"canary" in one.read_bytes()]

    data_dir = DataDir(str(tmp_path))
    Path(data_dir.partitions).mkdir()
    with closing(LevelKV.open_or_rebuild(str(tmp_path / "views"))) as views:
        views.namespaced(MOVED.log_id).write([(b"outbox", b"canary")], ())
        assert holders()
        remove_partition(OsDisk(), data_dir, views, MOVED)
        assert not holders()
