"""Loads the keys and the events of a keyed or fair consumer group."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.group_reader import GroupReader, Spawn
from chronosdb.node.partition.reading.prefetcher import Prefetcher
from chronosdb.node.partition.reading.resources import PageBuffer
from chronosdb.sched import FairQueue, Grant, LookAheadQueue

#: The keys that one turn gives to the queue: a few milliseconds of work.
_TURN_KEYS: Final = 384


class KeyedReader(GroupReader):
    """Reads keys ahead in firing order, and each event again when it is delivered."""

    def __init__(
        self, fetcher: Fetcher, prefetcher: Prefetcher, spawn: Spawn, queue: LookAheadQueue
    ) -> None:
        super().__init__(fetcher, prefetcher, spawn, queue.cursor.low)
        self.queue = queue
        #: The first position of the latest delivery, and of the one for which the last read began.
        self._first = self._read_for = -1
        self._keys = GroupReader(fetcher, prefetcher, spawn, queue.cursor.low)
        #: A separate reader for the keys that a fair queue wants again, so that new events never
        #: wait for the keys of a backlog.
        self._rereads: GroupReader | None = None

    def keeps_up(self, end: int) -> bool:
        """Tell whether the keys of nearly all events below position `end` have been read."""
        return self._keys.keeps_up(end)

    def read_keys(self, first: int, end: int) -> bool:
        """Give the queue its next keys among positions `[first, end)`; return whether it got any.

        Keys that are not in memory are read in the background.

        Raises:
            WalError: the next event cannot be read.
        """
        queue = self.queue
        has_reread = type(queue) is FairQueue and self._reread_keys(queue, first, end)
        run = None if self._keys.waiting else queue.keys_wanted(first, end)
        if run is None:
            return has_reread
        stop = min(run[1], self.visible.after(run[0], _TURN_KEYS))
        keys, expiries = _keys_in_memory(self._keys, run[0], stop)
        if keys:
            queue.add_keys(run[0], keys)
            queue.add_expiries(expiries)
        return has_reread or bool(keys)

    def _reread_keys(self, queue: FairQueue, first: int, end: int) -> bool:
        """Give a fair queue the keys that it wants again, and return whether it got any."""
        reader = self._rereads
        if reader is not None and reader.waiting:
            return False
        if (run := queue.rereads_wanted(first, end)) is None:
            if reader is not None:
                reader.release()
            return False
        self._rereads = reader or GroupReader(self._fetcher, self._prefetcher, self._spawn, 0)
        keys, _ = _keys_in_memory(self._rereads, *run)
        if keys:
            queue.add_rereads(run[0], keys)
        return bool(keys)

    def _scattered(self, grants: Sequence[Grant]) -> list[Grant]:
        """Return the grants in position order. All are read by themselves, without a window."""
        self._first = grants[0].start
        # A read may stop early. If the last one did so before it reached the first event of the
        # delivery, start at that event this time.
        lowest = self._first if self._first == self._read_for else 0
        return sorted((grant for grant in grants if grant.start >= lowest), key=attrgetter("start"))

    def _start(self, buffer: PageBuffer, grants: Sequence[Grant]) -> None:
        self._read_for = self._first
        super()._start(buffer, grants)


def _keys_in_memory(
    reader: GroupReader, first: int, stop: int
) -> tuple[list[bytes | None], dict[int, int]]:
    """Return the first keys of `[first, stop)` and their expiries, and start to read the others.

    A hidden position is not read, and has the key None.
    """
    positions = reader.visible.each(first, stop)
    keys: list[bytes | None] = []
    expiries: dict[int, int] = {}
    while len(keys) < len(positions) and (
        loaded := reader.find([Grant(positions[len(keys)], stop, 1)], stop)
    ):
        for stored, low, high in loaded.slices:
            if stored.batch.expiry_len:
                own = positions[len(keys) : len(keys) + high - low]
                times = zip(own, map(stored.batch.expires, range(low, high)), strict=True)
                expiries.update((at, time_ms) for at, time_ms in times if time_ms is not None)
            keys += map(stored.batch.key, range(low, high))
    reader.release()
    if len(positions) < stop - first:
        reached = positions[len(keys)] if len(keys) < len(positions) else stop
        keys = list(map(dict(zip(positions, keys, strict=False)).get, range(first, reached)))
    return keys, expiries
