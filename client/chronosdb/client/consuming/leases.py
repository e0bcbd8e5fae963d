"""Tracking and renewal of leases: the time that a consumer has to ack a delivered event.

A lease starts when the node sends the event, but time in the client's buffer should not count
against the application. So the client renews the leases of buffered events periodically, and once
more after the application takes them. A fast consumer acks before any renewal is needed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from chronosdb.client.consuming.attachment import Attachment
from chronosdb.client.consuming.chunk import Chunk
from chronosdb.client.consuming.runs import Run

#: Lease checks per ack timeout. More checks tolerate longer stalls of the event loop.
CHECKS_PER_LEASE: Final = 6


@dataclass(slots=True)
class _Lease:
    """The last renewal time and the ack deadline of the unacked events in one received batch."""

    #: When the leases started or were last renewed.
    since_s: float
    #: When the last lease expires.
    until_s: float
    #: The number of events handed out before the last renewal. They are not renewed again.
    begun: int = 0


@dataclass(slots=True)
class Renewal:
    """A lease renewal: a request to extend the ack deadline of several delivered events.

    The events all have the same partition and the same delivery attempt number.
    """

    attachment: Attachment
    partition: int
    attempt: int
    lease_s: float
    requested_s: float
    runs: list[Run] = field(default_factory=list)
    #: The number of events handed out from each chunk when the renewal was requested.
    handed: dict[Chunk, int] = field(default_factory=dict)


class Leases:
    """The leases (ack deadlines) of a subscription's unacked events, in arrival order."""

    def __init__(self) -> None:
        #: Invariant: has exactly the chunks in which an event is open.
        self._by_chunk: dict[Chunk, _Lease] = {}
        #: True if all leases have expired. Checks pause until the application acts.
        self.stale = False

    @property
    def check_interval_s(self) -> float | None:
        """Seconds between checks for leases to renew or expire; None if no lease is active."""
        if self.stale or not self._by_chunk:
            return None
        return min(chunk.lease_s for chunk in self._by_chunk) / CHECKS_PER_LEASE

    def begin(self, chunk: Chunk, now_s: float) -> None:
        """Start tracking the ack deadline of a batch of events received at time `now_s`."""
        self._by_chunk[chunk] = _Lease(now_s, now_s + chunk.lease_s)
        self.stale = False

    def check(self, chunk: Chunk) -> None:
        """Check whether a batch still awaits any ack or nack; if not, forget its ack deadline."""
        if not chunk.is_open():
            self._by_chunk.pop(chunk, None)

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """Record a lease extension requested by the application."""
        if lease := self._by_chunk.get(chunk):
            lease.until_s = max(lease.until_s, until_s)

    def due(self, now_s: float) -> list[Renewal]:
        """Return the requests to extend ack deadlines that are due to be sent now.

        They keep events from timing out while they wait in the client's buffer.
        """
        due: dict[tuple[Attachment, int, int, float], Renewal] = {}
        for chunk, lease in self._by_chunk.items():
            renew_at_s = lease.since_s + chunk.lease_s / CHECKS_PER_LEASE
            if now_s < renew_at_s or not chunk.is_open(lease.begun):
                continue
            for attempt, runs in chunk.leases(lease.begun).items():
                key = chunk.attachment, chunk.partition, attempt, chunk.lease_s
                renewal = due.setdefault(key, Renewal(*key, now_s))
                renewal.runs += runs
                renewal.handed[chunk] = chunk.handed
        return list(due.values())

    def renewed(self, renewal: Renewal, now_s: float) -> None:
        """Move the tracked ack deadlines forward after the node confirmed a lease renewal."""
        for chunk, handed in renewal.handed.items():
            if lease := self._by_chunk.get(chunk):
                lease.since_s, lease.begun = renewal.requested_s, handed
                lease.until_s = max(lease.until_s, now_s + chunk.lease_s)

    def expired(self, now_s: float) -> list[Chunk]:
        """Return the received batches in which every event's ack deadline has passed."""
        expired = [chunk for chunk, lease in self._by_chunk.items() if lease.until_s <= now_s]
        self.stale = bool(expired) and len(expired) == len(self._by_chunk)
        return expired
