"""Ids are deleted from the views after the dedup window, in bounded batches."""

from itertools import pairwise

import numpy as np
import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.views import dedup_expiry
from chronosdb.wal import MemoryKV
from tests.node.partition.support import WINDOW_MS, BarePartition


def test_a_checkpoint_from_before_segment_deletion_is_usable():
    """A power cut can undo the last checkpoints without restoring deleted segments."""
    partition = BarePartition(segment_bytes=4096, max_record_bytes=2000)
    for _ in range(12):
        partition.publish(800)
    partition.save()
    before = MemoryKV()
    before.write(partition.store.scan())
    for _ in range(8):
        partition.publish(800)
    partition.save()
    partition.log.drop_before(partition.state.window_at(partition.now_ms, WINDOW_MS).lsn)
    partition.recover(before)
    assert not partition.state.is_rebuilt
    assert partition.state.applied_lsn == partition.log.end_lsn
    partition.publish(1)
    partition.save()


def ids(partition: BarePartition) -> list[bytes]:
    """Return the ids that the partition still finds, inside the window or not."""
    names = (b"e%d" % n for n in range(partition.log.next_offset))
    return [name for name in names if partition.state.dedup.last(name) is not None]


@pytest.mark.long
def test_a_backlog_of_expired_ids_is_spread_over_checkpoints(monkeypatch):
    monkeypatch.setattr(dedup_expiry, "_BACKLOG", 1000, raising=False)
    partition = BarePartition()
    for _ in range(10):
        partition.publish(*[0] * 500)
    partition.write(records.cancel(np.arange(5000), partition.now_ms, 1))
    partition.save()
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    left = [len(ids(partition))]
    while left[-1] > 0 and len(left) < 10:
        partition.save()
        left.append(len(ids(partition)) - 1)
    assert left[-1] == 0
    assert max(before - after for before, after in pairwise(left)) <= 2000


@pytest.mark.long
def test_the_space_of_ids_is_freed_a_window_after_their_events_end():
    partition = BarePartition()
    partition.publish(*[0] * 5000)
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    partition.save()
    assert len(ids(partition)) == 5001
    partition.write(records.cancel(np.arange(5000), partition.now_ms, 1))
    partition.save()
    assert len(ids(partition)) == 5001
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    for _ in range(4):
        partition.save()
        assert ids(partition) == [b"e5000", b"e5001"]
    assert [key for key, _ in partition.store.scan(b"ended:", b"ended;")] == [b"ended:all"]
    assert sum(len(row) for _, row in partition.store.scan(b"ids:", b"ids;")) < 1000


def test_results_are_deleted_after_the_window():
    partition = BarePartition()
    partition.write(records.result(b"old", 7, partition.now_ms, 1))
    partition.save()
    partition.recover(partition.store)
    assert partition.state.results.get(b"old") == 7
    partition.now_ms += 2 * WINDOW_MS
    partition.publish(0)
    partition.state.slide_window(partition.now_ms, WINDOW_MS)
    partition.save()
    assert partition.state.results.get(b"old") is None
