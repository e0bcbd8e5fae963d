import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.wal import Draft, Point, Record
from chronosdb.wal.codec import encode_group
from chronosdb.wal.index import Column, SparseIndex

START = Point(lsn=1000, offset=5, position=7, ts_ms=100)


def make_records(sizes: list[int]) -> list[Record]:
    drafts = [
        Draft(1, 100 + 10 * i, [bytes(size)], offsets=size % 3, positions=size % 2)
        for i, size in enumerate(sizes)
    ]
    return encode_group(drafts, START, 0)[1]


@settings(max_examples=60)
@given(st.lists(st.integers(0, 300), max_size=40), st.integers(1, 500))
def test_floor_returns_the_last_entry_not_above_the_value(sizes, interval):
    records = make_records(sizes)
    index = SparseIndex(START.lsn, interval).extend(records)
    indexed: list[Record] = []
    for record in records:
        if not indexed or record.lsn >= indexed[-1].lsn + interval:
            indexed.append(record)
    assert len(index) == len(indexed)
    columns: tuple[Column, ...] = ("offset", "position", "ts_ms")
    for column in columns:
        for at_most in range(0, 600, 7):
            below = [r.lsn for r in indexed if getattr(r, column) <= at_most]
            assert index.floor(column, at_most) == (below[-1] if below else START.lsn)


@settings(max_examples=30)
@given(st.lists(st.integers(0, 300), max_size=40))
def test_a_decoded_index_can_be_extended(sizes):
    records = make_records(sizes)
    whole = SparseIndex(START.lsn, 128).extend(records)
    half = SparseIndex(START.lsn, 128).extend(records[: len(records) // 2])
    again, end = SparseIndex.decode(half.encode(4321), START.lsn, 128)
    assert end == 4321
    assert again.extend(records[len(records) // 2 :]).encode(9) == whole.encode(9)


def test_an_entry_takes_32_bytes():
    records = make_records([200] * 10)
    empty = len(SparseIndex(START.lsn, 1).encode(0))
    assert len(SparseIndex(START.lsn, 1).extend(records).encode(0)) == empty + 32 * 10


def test_any_flipped_bit_of_a_sidecar_is_found():
    good = SparseIndex(START.lsn, 1).extend(make_records([5, 6, 7])).encode(2000)
    for bit in range(8 * len(good)):
        bad = bytearray(good)
        bad[bit // 8] ^= 1 << bit % 8
        with pytest.raises(ValueError, match="sidecar"):
            SparseIndex.decode(bytes(bad), START.lsn, 1)


def test_a_truncated_or_foreign_sidecar_is_rejected():
    good = SparseIndex(START.lsn, 1).extend(make_records([5, 6, 7])).encode(2000)
    for size in (0, 10, 31, len(good) - 1):
        with pytest.raises(ValueError, match="sidecar"):
            SparseIndex.decode(good[:size], START.lsn, 1)
    with pytest.raises(ValueError, match="another segment"):
        SparseIndex.decode(good, START.lsn + 1, 1)
