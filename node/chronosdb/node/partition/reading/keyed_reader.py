"""Loads the keys and the events of a keyed or fair consumer group."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.group_reader import GroupReader, Spawn
from chronosdb.node.partition.reading.prefetcher import Prefetcher
from chronosdb.node.partition.reading.resources import PageBuffer
from chronosdb.sched import Grant, LookAheadQueue


class KeyedReader(GroupReader):
    """Reads keys ahead in firing order, and each event again when it is delivered."""

    def __init__(
        self, fetcher: Fetcher, prefetcher: Prefetcher, spawn: Spawn, queue: LookAheadQueue
    ) -> None:
        super().__init__(fetcher, prefetcher, spawn, queue.cursor.low)
        self._queue = queue
        #: The first position of the latest delivery, and of the one for which the last read began.
        self._first = self._read_for = -1
        self._keys = GroupReader(fetcher, prefetcher, spawn, queue.cursor.low)

    def keeps_up(self, end: int) -> bool:
        """Tell whether the keys of nearly all events below position `end` have been read."""
        return self._keys.keeps_up(end)

    def read_keys(self, first: int, end: int) -> bool:
        """Give the queue its next keys among positions `[first, end)`; return whether it got any.

        Keys that are not in memory are read in the background.

        Raises:
            WalError: the next event cannot be read.
        """
        run = None if self._keys.waiting else self._queue.keys_wanted(first, end)
        if run is None:
            return False
        keys: list[bytes | None] = []
        expiries: dict[int, int] = {}
        start, stop = run
        while start < stop and (loaded := self._keys.find([Grant(start, stop, 1)], stop)):
            for stored, low, high in loaded.slices:
                if stored.batch.expiry_len:
                    times = enumerate(
                        map(stored.batch.expires, range(low, high)), run[0] + len(keys)
                    )
                    expiries.update((at, time_ms) for at, time_ms in times if time_ms is not None)
                keys += map(stored.batch.key, range(low, high))
            start = run[0] + len(keys)
        self._keys.release()
        if keys:
            self._queue.add_keys(run[0], keys)
            self._queue.add_expiries(expiries)
        return bool(keys)

    def _scattered(self, grants: Sequence[Grant]) -> list[Grant]:
        self._first = grants[0].start
        # A read may end early. If it did so before the first event, the next one begins there.
        lowest = self._first if self._first == self._read_for else 0
        return sorted((one for one in grants if one.start >= lowest), key=attrgetter("start"))

    def _start(self, buffer: PageBuffer, grants: Sequence[Grant]) -> None:
        self._read_for = self._first
        super()._start(buffer, grants)
