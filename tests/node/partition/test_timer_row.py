"""The stored encoding of timers."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.views import timer_row

INT64 = st.integers(-(1 << 63), (1 << 63) - 1)
OFFSET = st.integers(0, (1 << 63) - 1)


@pytest.mark.long
@given(rows=st.lists(st.tuples(INT64, OFFSET), min_size=1))
def test_timers_round_trip_in_order(rows):
    due = Due(*np.array(rows, dtype=np.int64).T.copy())
    row = timer_row.packed(due)
    again = timer_row.unpacked(row)
    assert list(zip(again.due_ms.tolist(), again.offsets.tolist(), strict=True)) == rows


@pytest.mark.long
@given(batches=st.lists(st.lists(st.tuples(INT64, OFFSET), min_size=1, max_size=4), max_size=5))
def test_rows_are_decoded_in_bulk(batches):
    rows = [timer_row.packed(Due(*np.array(one, dtype=np.int64).T.copy())) for one in batches]
    due, counts = timer_row.unpacked_each(rows)
    assert list(map(due.mark, range(due.size))) == [timer for one in batches for timer in one]
    assert counts.tolist() == list(map(len, batches))


@pytest.mark.parametrize("bits", [1, 35, 52, 53, 62])
def test_many_timers_are_ordered_whatever_their_range(bits):
    random = np.random.default_rng(bits)
    due = Due(random.integers(-(1 << bits), 1 << bits, 500), random.integers(7, 1000, 500))
    found = due.distinct()
    assert list(map(found.mark, range(found.size))) == sorted(set(map(due.mark, range(500))))


def test_a_large_row_takes_six_bytes_per_timer():
    offsets = np.arange(5_000_000_000, 5_000_100_000, dtype=np.int64)
    times = 1_900_000_000_000 + offsets % (1 << 14)
    assert len(timer_row.packed(Due(times, offsets))) < 6.01 * len(offsets)
