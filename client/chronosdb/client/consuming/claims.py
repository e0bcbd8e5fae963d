"""Claims: asking the node before a handler starts an event.

An event needs a claim if it may have crashed a consumer, if its key has a rate limit, or if its
lease may have ended before the client read the delivery. Such an event is called a *suspect*.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import anyio

from chronosdb.client.consuming.chunk import OPEN, Slice
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.runs import decode_runs, runs_of
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError


async def claim(inbox: Inbox, slices: Sequence[Slice]) -> list[Slice]:
    """Claim the suspects among events just taken, and return the events that may be started.

    Events that the node refuses are dropped. Those that can no longer start, as when they expired
    meanwhile, are released. If the call is cancelled, all of them are released.
    """
    asked_s = anyio.current_time()
    uncounted_s = inbox.uncounted_s()
    for chunk, start, stop in slices:
        chunk.claiming.update(range(start, stop))
    try:
        refused = [await _refused(part) for part in slices]
    except BaseException:
        for chunk, start, stop in slices:
            inbox.release(chunk, range(start, stop), "unstarted")
        raise
    finally:
        for chunk, start, stop in slices:
            chunk.claiming.difference_update(range(start, stop))
    granted: list[Slice] = []
    now_s = anyio.current_time()
    for (chunk, start, stop), lost in zip(slices, refused, strict=True):
        inbox.settle([Slice(chunk, *run) for run in runs_of(lost)])
        indices = range(start, stop)
        # A response that is read this late, as after a freeze, no longer proves a lease.
        is_void = inbox.closed or now_s - asked_s >= chunk.lease_s
        is_void |= chunk.attachment.suspends.has_occurred_since(uncounted_s)
        unwanted = [i for i in indices if is_void or chunk.has_expired(i, now_s)]
        inbox.release(chunk, unwanted, "unstarted")
        kept = [i for i in indices if chunk.marks[i] == OPEN]
        granted += [Slice(chunk, *run) for run in runs_of(kept)]
    inbox.note_claimed(granted, now_s)
    return granted


async def _refused(part: Slice) -> list[int]:
    """Claim the suspects in a slice, and return the indices of those that were not granted."""
    chunk, start, stop = part
    suspects = [i for i, level in enumerate(chunk.suspicion[start:stop], start) if level]
    granted = []
    for attempt, runs in chunk.leases(suspects).items():
        with suppress(ChronosError):  # The node redelivers events that are not claimed.
            reply = await chunk.attachment.claim(chunk.source, runs, attempt).wait(m.Claimed)
            granted += decode_runs(reply.runs)
            if reply.runs and chunk.attachment.age_s > chunk.lease_s / 2:
                chunk.attachment.clock.doubt()  # The delivery was not as old as it looked.
    return [i for i in suspects if not any(a <= chunk.positions[i] < b for a, b in granted)]
