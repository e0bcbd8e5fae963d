"""Tracking and renewal of leases: the time that a consumer has to ack a delivered event.

A lease starts when the node sends the event, but time in the client's buffer should not count
against the application. So the client renews the leases of buffered events periodically, and once
more after the application takes them. Inside `with event:`, renewals continue up to a maximum
runtime. A fast consumer acks before any renewal is needed.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.chunk import OPEN, Chunk
from chronosdb.client.consuming.runs import Run, runs_of

#: Lease checks per ack timeout. More checks tolerate longer stalls of the event loop.
CHECKS_PER_LEASE: Final = 6
#: The default maximum runtime, in ack timeouts.
RUNTIME_TIMEOUTS: Final = 10


@dataclass(slots=True)
class _Lease:
    """The last renewal time and the ack deadline of the unacked events in one received batch."""

    #: When the leases started or were last renewed.
    since_s: float
    #: When the leases of the buffered events expire.
    buffered_until_s: float
    #: When the last lease of an event that was handed out expires.
    held_until_s: float
    #: When the application last took an event.
    taken_s: float = 0.0
    #: The events that were renewed after they were handed out.
    reported: set[int] = field(default_factory=set)
    #: When each event inside a `with` block reaches the maximum runtime.
    limits_s: dict[int, float] = field(default_factory=dict)


@dataclass(slots=True)
class Renewal:
    """A lease renewal: a request to extend the ack deadline of several delivered events.

    The events all have the same partition and the same delivery attempt number.
    """

    attachment: Attachment
    source: Source
    attempt: int
    lease_s: float
    #: Whether the application has started the events.
    started: bool
    requested_s: float
    #: The indices of the events in each chunk.
    indices: dict[Chunk, list[int]] = field(default_factory=dict)

    def runs(self) -> list[Run]:
        """Return the events as ranges in the partition's delivery order."""
        return runs_of([chunk.positions[i] for chunk, some in self.indices.items() for i in some])


class Leases:
    """The leases (ack deadlines) of a subscription's unacked events, in arrival order."""

    def __init__(self, max_runtime_s: float | None = None) -> None:
        self._max_runtime_s = max_runtime_s
        #: Invariant: has exactly the chunks in which an event is open.
        self._by_chunk: dict[Chunk, _Lease] = {}
        #: The chunks from a former leader or a lost connection. Their events may be delivered
        #: again, even as first attempts.
        self.orphans: set[Chunk] = set()
        #: True if all leases have expired. Checks pause until the application acts.
        self.stale = False

    def __iter__(self) -> Iterator[Chunk]:
        """Iterate over a snapshot of the batches that have unsettled events."""
        return iter(list(self._by_chunk))

    @property
    def check_interval_s(self) -> float | None:
        """Seconds between checks for leases to renew or expire; None if no lease is active."""
        if self.stale or not self._by_chunk:
            return None
        return min(chunk.lease_s for chunk in self._by_chunk) / CHECKS_PER_LEASE

    def begin(self, chunk: Chunk, now_s: float) -> None:
        """Start tracking the ack deadline of a batch of events received at time `now_s`."""
        until_s = now_s + chunk.lease_s
        # The lease began when the node sent the events, so subtract their age. If that is over half
        # of the lease, it may be a clock error, and the events must be claimed anyway.
        age_s = chunk.attachment.age_s
        sent_until_s = until_s - age_s if age_s <= chunk.lease_s / 2 else until_s
        self._by_chunk[chunk] = _Lease(now_s, sent_until_s, until_s)
        self.stale = False

    def check(self, chunk: Chunk) -> None:
        """Check whether a batch still awaits any ack or nack; if not, forget its ack deadline."""
        if OPEN not in chunk.marks:
            self._by_chunk.pop(chunk, None)
            self.orphans.discard(chunk)

    def running(self, chunk: Chunk, now_s: float) -> list[int]:
        """Return the indices of the started events whose leases are still being renewed."""
        limits_s = self._by_chunk[chunk].limits_s
        started = chunk.running - (chunk.reserved - chunk.pinned)
        return [
            i
            for i in chunk.held()
            if i in started and (now_s < limits_s.get(i, math.inf) or i in chunk.committing)
        ]

    def remaining(self, chunk: Chunk, now_s: float) -> Iterator[tuple[int, float]]:
        """Yield (index, seconds) for each held event of a chunk whose lease has time left.

        A running event gets at least one full ack timeout, because it would have been renewed.
        """
        if (lease := self._by_chunk.get(chunk)) is None:
            return
        left_s = max(lease.held_until_s, lease.taken_s + chunk.lease_s) - now_s
        running = set(self.running(chunk, now_s))
        for index in chunk.held():
            if index in running:
                yield index, max(left_s, chunk.lease_s)
            elif left_s > 0:
                yield index, left_s

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """Record a lease extension of an event that the application has."""
        if lease := self._by_chunk.get(chunk):
            lease.held_until_s = max(lease.held_until_s, until_s)
            self.stale = False

    def due(self, now_s: float) -> list[Renewal]:
        """Return the requests to extend ack deadlines that are due to be sent now."""
        due: dict[tuple[Attachment, Source, int, float, bool], Renewal] = {}
        for chunk, lease in self._by_chunk.items():
            if now_s < lease.since_s + chunk.lease_s / CHECKS_PER_LEASE:
                continue
            for index, lease_s, started in self._wanted(chunk, lease, now_s):
                key = chunk.attachment, chunk.source, chunk.attempts[index], lease_s, started
                renewal = due.get(key) or due.setdefault(key, Renewal(*key, now_s))
                renewal.indices.setdefault(chunk, []).append(index)
        return list(due.values())

    def renewed(self, renewal: Renewal, now_s: float) -> None:
        """Move the tracked ack deadlines forward after the node confirmed a lease renewal."""
        for chunk, indices in renewal.indices.items():
            if lease := self._by_chunk.get(chunk):
                lease.since_s = renewal.requested_s
                if renewal.started:
                    lease.reported.update(indices)
                elif indices[-1] >= chunk.handed or not chunk.reserved:
                    lease.buffered_until_s = renewal.requested_s + renewal.lease_s
                if renewal.started or chunk.reserved:
                    self.extend(chunk, now_s + renewal.lease_s)

    def hand_out(self, chunk: Chunk, now_s: float) -> None:
        """Record that the application took buffered events, which keep their ack deadline."""
        lease = self._by_chunk[chunk]
        lease.taken_s = now_s
        if lease.held_until_s < lease.buffered_until_s:  # noqa: PLR1730 - faster than `max`
            lease.held_until_s = lease.buffered_until_s

    def buffer_expired(self, chunk: Chunk, now_s: float) -> bool:
        """Tell whether the ack deadline of a batch's buffered events has passed."""
        return self._by_chunk[chunk].buffered_until_s <= now_s

    def expired(self, now_s: float) -> list[Chunk]:
        """Return the batches in which all events handed out are past their ack deadline.

        A running event never counts as expired, even if no node has renewed its lease, because the
        next leader may resume it. This also sets `stale`.
        """
        expired = [
            chunk
            for chunk, lease in self._by_chunk.items()
            if lease.held_until_s <= now_s and not self.running(chunk, now_s)
        ]
        drained = sum(chunk.handed == chunk.end for chunk in expired)
        self.stale = 0 < drained == len(self._by_chunk)
        return expired

    def _wanted(
        self, chunk: Chunk, lease: _Lease, now_s: float
    ) -> Iterator[tuple[int, float, bool]]:
        """Yield (index, seconds, started) for each event of a chunk whose lease needs renewing.

        A buffered event gets a full ack timeout. A held event is renewed once, to one ack timeout
        after it was taken. A running event is renewed until it reaches the maximum runtime.
        """
        runtime_s = self._max_runtime_s
        if runtime_s is None:
            runtime_s = RUNTIME_TIMEOUTS * chunk.lease_s
        for index in chunk.held():
            left_s = 0.0
            if index in chunk.committing and index in chunk.running:
                left_s = chunk.lease_s  # An outage may hold up its commit for any time.
            elif index in chunk.running:
                left_s = lease.limits_s.setdefault(index, now_s + runtime_s) - now_s
            if index not in lease.reported:
                left_s = max(left_s, lease.taken_s + chunk.lease_s - now_s, 0.0)
            elif left_s <= 0:
                continue
            yield index, min(chunk.lease_s, left_s), index not in chunk.reserved
        for index in range(chunk.handed, chunk.end):
            yield index, chunk.lease_s, False
