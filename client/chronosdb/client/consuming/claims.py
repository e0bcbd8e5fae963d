"""Claims: asking the node before a handler starts an event.

An event needs a claim if it may have crashed a consumer, if its key has a rate limit, or if its
lease may have ended before the client read the delivery. See `permits.py` for an exception.
"""

from collections.abc import Sequence

import anyio

from chronosdb.client.consuming.chunk import OPEN, Slice
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.runs import decode_runs, runs_of
from chronosdb.client.network.future import ResponseFuture
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.consuming import PERMITTED


def start_unclaimed(slices: Sequence[Slice], now_s: float) -> bool:
    """Start events just taken unless any of them needs a claim, and return whether they start."""
    if len(slices) == 1 and not slices[0].chunk.needs:  # The usual case.
        return True
    marked = [part for part in slices if part.chunk.needs]
    if not all(part.chunk.may_start(part.start, part.stop, now_s) for part in marked):
        return False
    for part in marked:
        part.chunk.use_permits(part.start, part.stop)
    return True


async def claim(inbox: Inbox, slices: Sequence[Slice]) -> list[Slice]:
    """Claim those of the events just taken that need it, and return the events that may be started.

    Events that the node refuses are dropped. Those that can no longer start, as when they expired
    meanwhile or their claim failed, are released. If the call is cancelled, all of them are released.
    """
    asked_s = anyio.current_time()
    uncounted_s = inbox.uncounted_s()
    for part in slices:
        part.chunk.claiming.update(part.indices)
    try:
        requests = [(part, _ask(part)) for part in slices]
        refused = [await _refused(inbox, part, replies, asked_s) for part, replies in requests]
    except BaseException:
        for part in slices:
            inbox.release(part.chunk, part.indices, "unstarted")
        raise
    finally:
        for part in slices:
            part.chunk.claiming.difference_update(part.indices)
    granted: list[Slice] = []
    now_s = anyio.current_time()
    for part, lost in zip(slices, refused, strict=True):
        chunk = part.chunk
        inbox.settle([Slice(chunk, *run) for run in runs_of(lost)])
        # A response that is read this late, as after a freeze, no longer proves a lease.
        is_void = inbox.closed or now_s - asked_s >= chunk.lease_s
        is_void |= chunk.attachment.suspends.has_occurred_since(uncounted_s)
        unwanted = [i for i in part.indices if is_void or chunk.has_expired(i, now_s)]
        inbox.release(chunk, unwanted, "unstarted")
        kept = [i for i in part.indices if chunk.marks[i] == OPEN]
        granted += [Slice(chunk, *run) for run in runs_of(kept)]
    inbox.note_claimed(granted, now_s)
    return granted


def _ask(part: Slice) -> dict[ResponseFuture, list[int]]:
    """Send the claims that a slice needs. Return the future response to each, with its indices."""
    chunk = part.chunk
    claimed = [i for i in part.indices if chunk.needs and chunk.needs[i]]
    return {
        chunk.attachment.claim(chunk.source, runs, attempt): [
            i for i in claimed if chunk.attempts[i] == attempt
        ]
        for attempt, runs in chunk.leases(claimed).items()
    }


async def _refused(
    inbox: Inbox, part: Slice, responses: dict[ResponseFuture, list[int]], asked_s: float
) -> list[int]:
    """Wait for the responses to a slice's claims, and return the indices that the node refused."""
    chunk = part.chunk
    refused = []
    for response, indices in responses.items():
        try:
            granted = decode_runs((await response.wait(m.Claimed)).runs)
        except ChronosError:  # A leader without a majority keeps its leases, which can last hours.
            inbox.release(chunk, indices, "unstarted")
            continue
        if granted and chunk.attachment.age_s > chunk.lease_s / 2:
            chunk.attachment.clock.doubt()  # The delivery was not as old as it looked.
        for i in indices:
            if not any(start <= chunk.positions[i] < stop for start, stop in granted):
                refused.append(i)
            elif chunk.needs[i] == PERMITTED:
                chunk.attachment.permits.renew(chunk.source, asked_s + chunk.permit_s)
    return sorted(refused)
