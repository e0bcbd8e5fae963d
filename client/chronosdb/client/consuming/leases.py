"""Tracking and renewal of delivery leases.

A lease starts when the node sends an event, but the application should get a full ack timeout from
when it receives the event. So the client periodically renews the leases of buffered events, and
renews each once more after handing it out. A fast consumer settles events before any renewal is
due.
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
    """The lease state of the unsettled events in one chunk."""

    #: When the leases started or were last renewed.
    since_s: float
    #: When the last lease expires.
    until_s: float
    #: The number of events handed out before the last renewal. They are not renewed again.
    begun: int = 0


@dataclass(slots=True)
class Renewal:
    """A lease renewal for events that share a partition and attempt number."""

    attachment: Attachment
    partition: int
    attempt: int
    lease_s: float
    requested_s: float
    runs: list[Run] = field(default_factory=list)
    #: The number of events handed out from each chunk when the renewal was requested.
    handed: dict[Chunk, int] = field(default_factory=dict)


class Leases:
    """The delivery leases of a subscription, in arrival order."""

    def __init__(self) -> None:
        #: Invariant: has exactly the chunks in which an event is open.
        self._by_chunk: dict[Chunk, _Lease] = {}
        #: True if all leases have expired. Checks pause until the application acts.
        self.stale = False

    @property
    def check_interval_s(self) -> float | None:
        """Seconds until the next lease check, or None if none is needed."""
        if self.stale or not self._by_chunk:
            return None
        return min(chunk.lease_s for chunk in self._by_chunk) / CHECKS_PER_LEASE

    def begin(self, chunk: Chunk, now_s: float) -> None:
        """Track a chunk whose leases started no later than `now_s`."""
        self._by_chunk[chunk] = _Lease(now_s, now_s + chunk.lease_s)
        self.stale = False

    def check(self, chunk: Chunk) -> None:
        """Stop tracking `chunk` if it has no open events."""
        if not chunk.is_open():
            self._by_chunk.pop(chunk, None)

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """Record a lease extension requested by the application."""
        if lease := self._by_chunk.get(chunk):
            lease.until_s = max(lease.until_s, until_s)

    def due(self, now_s: float) -> list[Renewal]:
        """Return the renewals to send now."""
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
        """Record a renewal that the node confirmed."""
        for chunk, handed in renewal.handed.items():
            if lease := self._by_chunk.get(chunk):
                lease.since_s, lease.begun = renewal.requested_s, handed
                lease.until_s = max(lease.until_s, now_s + chunk.lease_s)

    def expired(self, now_s: float) -> list[Chunk]:
        """Return the chunks whose leases have all expired."""
        expired = [chunk for chunk, lease in self._by_chunk.items() if lease.until_s <= now_s]
        self.stale = bool(expired) and len(expired) == len(self._by_chunk)
        return expired
