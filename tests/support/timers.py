"""Listing a partition's timers without an event loop."""


def timers_between(timers, start_ms, end_ms):
    """Yield batches of the pending timers due in [start_ms, end_ms), as a listing reads them."""
    while start_ms is not None and start_ms < end_ms:
        view = timers.view(start_ms, end_ms)
        portion = view.first(4096)
        yield timers.listed(view, portion)
        start_ms = portion.end_ms
