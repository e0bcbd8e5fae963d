"""A store that silently lost a checkpoint is rebuilt from the log."""

from contextlib import closing

import pytest

from chronosdb.wal import LevelKV, MemoryKV
from tests.node.partition.support import BarePartition


def checkpoint_one_event(partition):
    partition.publish(1)
    partition.save()


@pytest.mark.parametrize("lost", [set(), {0}, {1}, {2}, {0, 1}], ids=str)
def test_no_id_is_lost_with_a_checkpoint(lost):
    partition = BarePartition()
    damaged = MemoryKV()
    for number in range(3):
        before = dict(partition.store.scan())
        checkpoint_one_event(partition)
        after = dict(partition.store.scan())
        if number not in lost:
            damaged.write(after.items() - before.items(), before.keys() - after.keys())
    partition.recover(damaged)
    assert partition.state.dedup.find([b"e0", b"e1", b"e2"]) == [0, 1, 2]
    assert partition.state.is_rebuilt == bool(lost - {2})  # The last is replayed from the log.


def test_a_truncated_manifest_ends_in_a_rebuild(tmp_path):
    partition = BarePartition()
    for _ in range(3):
        with closing(LevelKV.open_or_rebuild(str(tmp_path))) as store:
            partition.recover(store)
            checkpoint_one_event(partition)
    assert not partition.state.is_rebuilt
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as store:
        partition.recover(store)
        [manifest] = tmp_path.glob("MANIFEST-*")
        saved = {path: path.read_bytes() for path in [manifest, *tmp_path.glob("*.ldb")]}
        checkpoint_one_event(partition)
        store._db.compact_range()  # Moves that checkpoint to a table, and appends to the manifest.
        checkpoint_one_event(partition)
    for path, content in saved.items():
        path.write_bytes(content)
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as store:
        assert not store.rebuilt
        partition.recover(store)
        assert partition.state.dedup.find([b"e3", b"e4"]) == [3, 4]
