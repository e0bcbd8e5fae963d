"""Targeted events: copies of failed jobs that could not be run again in their places, each for one group.

A targeted event has the TARGETED flag, an id of its own unless it has taken its job's, and the dead
letter's headers, which name the group and the original id. It is stored, deduplicated and retained like any other event. Only
delivery differs: the named group receives the original id and headers, and other groups skip it.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby, starmap
from operator import attrgetter
from typing import Final

import numpy as np

from chronosdb.node.partition.stored.expiry import ExpiryFilter
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import ERASED, TARGETED
from chronosdb.wire.letters import split_failure_info
from chronosdb.wire.limits import MAX_MESSAGE_ID_BYTES

#: The target of an erased event. No group has this name.
NOBODY: Final = "\0"


def as_published(batch: EventBatch, i: int) -> tuple[str | None, Row]:
    """Return the group that event `i` targets, if any, and the event with its original id."""
    group = None
    message_id = batch.message_id(i)
    meta = batch.meta(i)
    if batch.flags[i] & ERASED == ERASED:
        return NOBODY, Row(message_id, batch.due[i], batch.key(i) or b"", b"", b"")
    if batch.flags[i] & TARGETED:
        failure, meta = split_failure_info(meta)
        if failure is not None:
            group = failure.group
            # Any publisher of the dead-letter topic may have written these headers.
            message_id = failure.message_id.encode()[:MAX_MESSAGE_ID_BYTES] or message_id
    key = batch.key(i) or b""
    flags = batch.flags[i] & ~TARGETED
    return group, Row(
        message_id, batch.due[i], key, meta, batch.payload(i), flags, batch.expires(i)
    )


class GroupFilter(ExpiryFilter):
    """Passes the unexpired events that are meant for one consumer group."""

    def __init__(self, group: str, now_ms: int, clock_ms: int) -> None:
        super().__init__(now_ms, clock_ms)
        self._group = group
        #: Input indices of the events that target another group, or were erased.
        self.skipped: list[int] = []

    def pieces(self, slices: Iterable[Slice]) -> Iterator[tuple[int, Slice]]:
        """Yield each range of events to deliver, with the index of its first event in the input."""
        slices = list(slices)
        unexpired = super().pieces(slices)
        if not any(map(attrgetter("stored.batch.has_targeted"), slices)):
            return unexpired
        return chain.from_iterable(starmap(self._restore, unexpired))

    def _restore(self, at: int, piece: Slice) -> Iterator[tuple[int, Slice]]:
        """Yield the events of a range that this group receives, with their original ids."""
        stored, start, stop = piece
        events = (as_published(stored.batch, i) for i in range(start, stop))
        for is_wanted, run in groupby(events, lambda event: event[0] in {None, self._group}):
            rows = [row for _, row in run]
            count = len(rows)
            if is_wanted:
                published = np.frombuffer(stored.published_column(start, start + count), np.int64)
                yield at, Slice(Page(EventBatch(encode_batch(rows)), published), 0, count)
            else:
                self.skipped += range(at, at + count)
            at = at + count
            start = start + count
