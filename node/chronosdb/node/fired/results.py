"""Reads the results of many jobs that have succeeded, for a caller that gathers them."""

from collections.abc import Mapping
from itertools import groupby
from typing import Final

from chronosdb.node.fired.locating import Located, locate, readable
from chronosdb.node.fired.outcomes import deciding_mark, read_results, settled_state, status_of
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.views.outcomes import BLOCK, Mark
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m

#: The reads of events that one request may take. Large events fill them.
_READS: Final = 8


async def get_results(leader: Partition, request: m.GetResults) -> m.GotResults:
    """Serve a `GetResults`, for a group that is no Kafka group."""
    left = await readable(leader, (offset for _, offset in request.jobs))
    named = set(request.jobs)
    succeeded: dict[int, Mark | None] = {}
    for _ in range(_READS):
        if not left:
            break
        found = await locate(leader, left)
        left = left[len(found) :]
        own = {
            offset: one
            for offset, one in found.items()
            if (one.event.stored.batch.message_id(one.event.start), offset) in named
        }
        succeeded |= await leader.read(_succeeded, leader, request.group, own)
    marks = list(filter(None, succeeded.values()))
    texts = await read_results(leader, marks) if marks else {}
    results = {
        offset: "" if mark is None else texts.get(mark)
        for offset, mark in succeeded.items()
        if leader.may_show(offset)
    }
    return m.GotResults(NO_REQUEST, [results.get(offset) for _, offset in request.jobs])


def _succeeded(
    leader: Partition, group: str, events: Mapping[int, Located]
) -> dict[int, Mark | None]:
    """Return the offsets of the jobs that have succeeded, each with the mark of its result."""
    found: dict[int, Mark | None] = {}
    fired = sorted((one.firing.position, at) for at, one in events.items() if one.firing)
    for _, some in groupby(fired if group in leader.groups else (), lambda one: one[0] // BLOCK):
        offsets = dict(some)
        marks: dict[int, list[Mark]] = {position: [] for position in offsets}
        saved = events[offsets[min(offsets)]].saved
        span = min(offsets), max(offsets) + 1
        for mark in leader.outcomes.marks(*span, for_stories=True, saved=saved):
            for position in range(mark.start, mark.stop) if mark.group == group else ():
                marks.get(position, []).append(mark)
        for position, own in marks.items():
            state = settled_state(leader, group, position, own)
            if state and status_of(leader, group, position, state, own) == "succeeded":
                noted = deciding_mark(own)
                found[offsets[position]] = noted if noted and noted.has_result else None
    return found
