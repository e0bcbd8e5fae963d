"""Generation of benchmark events, and percentiles."""

from dataclasses import replace

from bench.filling import slices
from bench.load import HOUR_MS, Load
from bench.peers.item import HEAD, batches
from bench.quantiles import curve, spread
from chronosdb.wire import EventBatch

LOAD = Load("bench", 25, due_ms=1000, span_ms=10, batch=10)


def test_slices_hold_the_same_events_as_the_whole() -> None:
    parts = list(slices(LOAD, 10))
    ids = [event.message_id for part in parts for batch in part.batches() for event in batch]
    whole = [event.message_id for batch in LOAD.batches() for event in batch]
    assert ids == whole
    assert [part.count for part in parts] == [10, 10, 5]


def test_peers_get_equivalent_events() -> None:
    items = [one for batch in batches(LOAD) for one in batch]
    ours = [event for batch in LOAD.batches() for event in batch]
    assert [len(one.payload) for one in items] == [len(event.payload) for event in ours]
    assert [HEAD.unpack_from(one.payload) for one in items] == [
        (int(event.message_id, 16), one.due_ms) for event, one in zip(ours, items, strict=True)
    ]
    assert all(1000 <= one.due_ms < 1010 for one in items)
    assert [len(batch) for batch in batches(LOAD)] == [10, 10, 5]


def test_immediate_items_have_due_time_zero() -> None:
    items = [one for batch in batches(replace(LOAD, due_ms=None)) for one in batch]
    assert {one.due_ms for one in items} == {0}


def test_message_ids_match_the_generated_events() -> None:
    whole = [event.message_id for batch in LOAD.batches() for event in batch]
    assert LOAD.message_ids(3) == whole[:3]
    assert LOAD.message_ids(100) == whole


def test_curve_includes_the_table_percentiles() -> None:
    values = [float(number) for number in range(1000)]
    points = curve(values)
    assert points.items() >= spread(values).items()
    heights = [points[f"p{percent} ms"] for percent in (1, 50, 99, 99.9)]
    assert heights == [10, 500, 990, 999]


def test_encoded_batches_have_unique_unordered_ids_and_interleaved_windows():
    """Datasets rely on these properties to find a window's events by number."""
    encoded = [EventBatch(blob) for blob in replace(LOAD, windows=3).encoded_batches()]
    ids = [one.decode() for batch in encoded for one in batch.ids()]
    assert ids == LOAD.message_ids(25) != sorted(ids)
    assert len(set(ids)) == 25
    assert [due // HOUR_MS for batch in encoded for due in batch.due] == [n % 3 for n in range(25)]
