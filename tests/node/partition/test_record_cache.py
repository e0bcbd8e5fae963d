"""The record cache finds records by offset and stays within its size limit."""

import gc
import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.reader import (
    CachedRecords,
    CacheKey,
    Fired,
    RecordCache,
    Stored,
)
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wire import EventBatch, encode_batch
from tests.support.partition_log import FIRST
from tests.support.raw_client import event

LIMIT_BYTES = 100
SHELVES: list[CacheKey] = [(b"one", Kind.FIRE), (b"two", Kind.FIRE)]


def fired(start: int, size: int) -> Fired:
    numbers = np.arange(start, start + size, dtype=np.int64)
    return Fired(Due(numbers, numbers), start)


@pytest.mark.long
@given(
    st.lists(
        st.tuples(
            st.sampled_from(SHELVES),
            st.integers(0, 9),
            st.sampled_from(["put", "put", "find", "find", "forget"]),
            st.sampled_from([1, 30, 60, 200]),
        ),
        max_size=60,
    )
)
@settings(max_examples=100, deadline=None)
def test_the_oldest_record_is_evicted_first(steps):
    """Each record covers four of every five offsets, so that lookups also hit gaps."""
    cache = RecordCache(LIMIT_BYTES)
    #: The expected contents, oldest first.
    kept: dict[tuple[CacheKey, int], tuple[Fired, int]] = {}
    for cache_key, number, action, nbytes in steps:
        key = (cache_key, 5 * number)
        if action == "put":
            kept.setdefault(key, (fired(key[1], 4), nbytes))
            cache.put(cache_key, kept[key][0], nbytes)
            while len(kept) > 1 and sum(size for _, size in kept.values()) > LIMIT_BYTES:
                del kept[next(iter(kept))]
        elif action == "forget":
            cache.forget(cache_key[0])
            kept = {key: value for key, value in kept.items() if key[0] != cache_key}
        else:
            found = [cache.find(cache_key, key[1] + i) for i in range(5)]
            expected = kept[key][0] if key in kept else None
            assert found == [expected] * 4 + [None]


@pytest.mark.long
def test_the_limit_includes_the_object_overhead_of_small_records():
    cached = CachedRecords(RecordCache(1 << 20), FIRST.log_id)
    tracemalloc.start()
    try:
        for offset in range(2000):
            blob = encode_batch([event(f"e{offset}", 1 << 40)])
            cached.remember(Stored(EventBatch(blob), offset, 0), len(blob))
            cached.remember(fired(offset, 1), 16)
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert taken < 1.5 * (1 << 20)


@pytest.mark.long
def test_small_records_leave_nothing_for_the_garbage_collector_to_scan():
    cached = CachedRecords(RecordCache(1 << 24), FIRST.log_id)
    before = len(gc.get_objects())
    for offset in range(2000):
        blob = encode_batch([event(f"e{offset}", 1 << 40)])
        cached.remember(Stored(EventBatch(blob), offset, 5), len(blob))
        cached.remember(fired(offset, 1), 16)
    assert len(gc.get_objects()) - before < 200
    found = cached.stored(7)
    assert found.batch.ids() == [b"e7"]
    assert found.start == 7
    assert found.published_ms == 5
