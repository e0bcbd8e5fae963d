"""Capped exponential backoff."""


class Backoff:
    """Delays between retries, which start at `first_s` and double up to `max_s`."""

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = self._next_s = first_s
        self._max_s = max_s

    def next_s(self) -> float:
        """Return the delay after another failure."""
        delay_s, self._next_s = self._next_s, min(2 * self._next_s, self._max_s)
        return delay_s

    def reset(self) -> None:
        """Start again with the shortest delay."""
        self._next_s = self._first_s
