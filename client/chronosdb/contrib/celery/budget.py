"""How many messages a channel lets wait in the client's buffer, over all its queues and priorities.

The feeds of one band of priorities share one buffer, of about two prefetch counts. Each band has its
own, so that an urgent one has its next messages ready. A feed whose messages are taken quickly also
gets twice as many as were just taken, so that its consumer never waits for the network.
"""

from typing import Final

#: A feed's speed is what was taken in this period and the one before.
_PERIOD_S: Final = 0.25
#: A feed has a credit for each node that may lead one of its partitions, up to this many.
_NODES_MAX: Final = 8


def most_credits(prefetch: int) -> int:
    """Return the most credits of a feed: the prefetch count plus a band's buffer."""
    # The client grants credits when half are free. The buffer must not run empty before that.
    return min(3 * prefetch + 8, prefetch + 1024)


def period_at(now_s: float) -> int:
    """Return the number of the present period."""
    return int(now_s / _PERIOD_S)


class Allowance:
    """The credits of one feed, which cover the messages that the channel holds and its buffer."""

    def __init__(self, partitions: int, prefetch: int, feeds: int) -> None:
        self._least = min(max(partitions, 1), _NODES_MAX)
        #: The messages taken in the present period, in the one before, and since the last review.
        self._taken = 0
        self._taken_before = 0
        self._unreviewed = 0
        self.credits = self._spare = self._wanted_spare(prefetch, feeds)

    def take(self, count: int) -> bool:
        """Record that messages have left the buffer, and return whether a review is due."""
        self._taken += count
        self._unreviewed += count
        return 2 * self._unreviewed >= self._spare

    def begin_period(self, *, is_next: bool) -> None:
        """Start a new period, which may directly follow the last one."""
        self._taken_before = self._taken if is_next else 0
        self._taken = 0

    def review(self, held: int, prefetch: int, feeds: int) -> bool:
        """Fit `credits` to the feed's held messages and speed, and return whether they changed.

        Small differences are ignored, because each change costs a call to the client's thread.
        """
        self._unreviewed = 0
        self._spare = self._wanted_spare(prefetch, feeds)
        wanted = min(held + self._spare, most_credits(prefetch))
        self._spare = max(1, wanted - held)
        if 0.75 * self._spare <= self.credits - held <= 2 * self._spare or wanted == self.credits:
            return False
        self.credits = wanted
        return True

    def _wanted_spare(self, prefetch: int, feeds: int) -> int:
        # One message says nothing of the speed.
        recent = max(0, self._taken + self._taken_before - 1)
        return max(self._least, (most_credits(prefetch) - prefetch) // feeds) + 2 * recent
