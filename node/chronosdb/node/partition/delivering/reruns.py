"""Delivers the jobs that somebody has run again as if they had been published at that moment.

Their expiry no longer applies. The new times also tell a consumer that drops repeats, such as a
webhook's endpoint, that this is none.
"""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from chronosdb.node.partition.stored.delivery import Loaded, positions_of
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.log_time import LogTime
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.sched import Grant
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import EXPIRES


def renewed(loaded: Loaded, grants: Sequence[Grant], group: GroupState, times: LogTime) -> Loaded:
    """Return the events that are `loaded` for some grants, with the times of a group's reruns."""
    reruns = group.reruns
    assert reruns is not None
    positions = positions_of(grants, group.cursor.visible)
    due_ms = loaded.due.due_ms.copy()
    slices: list[Slice] = []
    at = 0
    for whole in loaded.slices:
        own = positions[at : at + whole.stop - whole.start].tolist()
        found = {i: one.due_ms for i, one in enumerate(map(reruns.get, own)) if one is not None}
        for i, rerun_ms in found.items():
            due_ms[at + i] = rerun_ms
        slices += _parts(whole, found, times)
        at += len(own)
    return Loaded(Due(due_ms, loaded.due.offsets), slices)


def _parts(whole: Slice, found: Mapping[int, int], times: LogTime) -> Iterator[Slice]:
    stored, start, stop = whole
    batch = stored.batch
    for i, rerun_ms in ((whole.start + i, rerun_ms) for i, rerun_ms in found.items()):
        if start < i:
            yield Slice(stored, start, i)
        contents = batch.key(i) or b"", batch.meta(i), batch.payload(i)
        row = Row(batch.message_id(i), rerun_ms, *contents, batch.flags[i] & ~EXPIRES)
        page = Page(EventBatch(encode_batch([row])), np.array([times.to_log(rerun_ms)], np.int64))
        yield Slice(page, 0, 1)
        start = i + 1
    if start < stop:
        yield Slice(stored, start, stop)
