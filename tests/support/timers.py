"""Listing a partition's timers without an event loop."""

from chronosdb.node.partition.stored.due import BEGINNING, NEVER_MS


def timers_between(timers, start_ms, end_ms, step=4096):
    """Yield batches of the pending timers due in [start_ms, end_ms), as a listing reads them."""
    start = start_ms, 0
    while start < (end_ms, 0):
        with timers.index.reading(start, end_ms) as view:
            portion = view.first(step)
        yield timers.listed(portion)
        start = portion.stop


def count_indexed(timers):
    """Count the timers that the index has, including outdated ones."""
    with timers.index.reading(BEGINNING, NEVER_MS) as view:
        return view.first(float("inf")).due.size
