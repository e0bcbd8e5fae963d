"""Filtering expired events out of deliveries."""

from collections.abc import Iterable, Iterator

from chronosdb.node.partition.stored.reader import Slice


class ExpiryFilter:
    """Passes events that have not expired, and records the indices of the others.

    An event is deliverable during the half-open interval [due, expires).
    """

    #: The latest expiry among the expired events.
    latest_ms = 0

    def __init__(self, now_ms: int | None, clock_ms: int = 0) -> None:
        """Create a filter that drops the events that have expired by `now_ms` (None: drop none).

        That time can be ahead of a clock that was set back. Events published after such a change
        are checked against the clock, `clock_ms`.
        """
        self._now_ms = now_ms
        self._clock_ms = clock_ms
        #: Input indices of the expired events.
        self.expired: list[int] = []
        #: The number of input events; set when `pieces` is exhausted.
        self.done = 0

    def pieces(self, slices: Iterable[Slice]) -> Iterator[tuple[int, Slice]]:
        """Yield each range of unexpired events, with the index of its first event in the input."""
        at = 0
        for whole in slices:
            if whole.stored.batch.expiry_len and self._now_ms is not None:
                yield from self._cut(at, whole, self._now_ms)
            else:
                yield at, whole
            at += whole.stop - whole.start
        self.done = at

    def _cut(self, at: int, whole: Slice, now_ms: int) -> Iterator[tuple[int, Slice]]:
        """Yield the parts of a range between its expired events, and note those in `expired`."""
        start = whole.start
        for i in range(whole.start, whole.stop):
            expires_ms = whole.stored.batch.expires(i)
            if expires_ms is None:
                continue
            # An event published after the clock stepped back may already be expired by log time.
            # Judge such an event by the wall clock.
            use_log_time = expires_ms > whole.stored.published_at(i)
            if expires_ms <= (now_ms if use_log_time else self._clock_ms):
                self.expired.append(at + i - whole.start)
                self.latest_ms = max(self.latest_ms, expires_ms)
                if start < i:
                    yield at + start - whole.start, Slice(whole.stored, start, i)
                start = i + 1
        if start < whole.stop:
            yield at + start - whole.start, Slice(whole.stored, start, whole.stop)
