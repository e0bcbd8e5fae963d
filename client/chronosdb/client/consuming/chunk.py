"""A batch of events received in one Deliver message, and which of them still await an ack."""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.read_batch import ReadBatch
from chronosdb.client.consuming.runs import Run, runs_of
from chronosdb.wire import messages as m
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.messages.consuming import NEEDS_CLAIM, PERMITTED, RUNS_ALONE
from chronosdb.wire.messages.reports import MAX_DURATION_MS

#: The values of `Chunk.marks`. An OPEN event is not settled yet. A SETTLED one was acked, nacked or
#: released. An EXPIRED one has lost its lease.
OPEN: Final = 0
SETTLED: Final = 1
EXPIRED: Final = 2

_NONE: Final = frozenset[int]()
_WITHOUT_PERMITS: Final = bytes.maketrans(bytes([PERMITTED]), bytes([NEEDS_CLAIM]))


class Chunk:
    """The events of one Deliver message, each marked as unacked, acked or nacked, or timed out."""

    __slots__ = (
        "__weakref__",
        "aborted",
        "account",
        "acked",
        "alone_s",
        "attachment",
        "attempts",
        "batch",
        "claiming",
        "committing",
        "end",
        "handed",
        "has_moved",
        "is_recalled",
        "lease_s",
        "marks",
        "movable",
        "nbytes",
        "needs",
        "number",
        "offsets",
        "partition",
        "permit_s",
        "pinned",
        "positions",
        "published",
        "reporting",
        "reserved",
        "reset_ms",
        "returned",
        "running",
        "sent_ms",
        "since_ms",
        "source",
        "started_s",
        "starts",
        "stopping",
        "uncounted_s",
    )

    def __init__(self, message: m.Deliver, attachment: Attachment) -> None:
        """Parse a Deliver message; raise ProtocolError if its per-event arrays differ in length."""
        self.batch = ReadBatch(message.batch)
        self.nbytes = len(message.batch)
        self.end = count = self.batch.count
        self.attachment = attachment  #: The subscription that holds the leases.
        #: The credits that the events use. They stay with the node that delivered them.
        self.account = attachment.account
        #: The object that announces starts to the node, if any, and its number for the first event.
        self.starts = attachment.starts
        self.number = 0 if self.starts is None else self.starts.received
        #: Set once the started events' leases have moved to another node or connection. Others end.
        self.has_moved = False
        #: Set before the event loop gives up the reserved events, which other threads may be starting.
        self.is_recalled = False
        self.partition = message.partition
        self.sent_ms = message.sent_ms
        #: The group's generation. Acks carry it, so that they do not count after a group reset.
        self.since_ms = message.since_ms
        self.reset_ms = getattr(message, "reset_ms", 0) or message.since_ms  #: Or its creation.
        self.source = Source(message.partition, message.since_ms)
        self.positions = checked_column("positions", message.positions, count)
        self.offsets = checked_column("offsets", message.offsets, count)
        self.published = checked_column("published", message.published, count)
        self.attempts = checked_column("attempts", message.attempts, count, "H")
        self.marks = bytearray(count)  #: One byte per event: OPEN, SETTLED or EXPIRED.
        #: The events at indices [handed, end) are buffered. Later ones were returned to the node.
        self.handed = 0
        self.lease_s = message.lease_ms / 1000
        #: What each event needs before it starts, as in `DeliverSuspects`. Empty if none needs a claim.
        self.needs = b""
        #: For how long an isolated event must run alone, or 0 if until it ends.
        self.alone_s = 0.0
        #: For how long a message from the partition keeps permits valid, if this chunk has any.
        self.permit_s = 0.0
        if isinstance(message, m.DeliverSuspects):
            self._read_needs(message)
        if attachment.age_s > self.lease_s / 2:
            self._require_claims()  # The process was frozen, or the node's clock has stepped back.
        self.uncounted_s = attachment.suspends.before_delivery()  #: See `Suspends`.
        #: The events that left the buffer, and wait for the response to a claim.
        self.claiming: set[int] = set()
        #: The events that the application has only prefetched. Other threads may remove some.
        self.reserved: set[int] = set()
        #: Those that may go to another member, and those that must stay. Other threads may add some.
        self.movable: set[int] = set()
        self.pinned: set[int] = set()
        #: The events whose leases are renewed up to `max_runtime`. Other threads may add to it.
        self.running: set[int] = set()
        #: The events that other threads have acked. The event loop may not have settled them yet.
        self.acked: set[int] = set()
        #: Those of them whose report acks them. They keep their leases until it is confirmed.
        self.reporting: set[int] = set()
        #: The settled events that were nacked or released, and which a late ack can still finish.
        self.returned: set[int] = set()
        #: The events whose inner transaction or `with` block broke off. No outer block acks them.
        self.aborted: frozenset[int] = frozenset()
        self.committing: frozenset[int] = _NONE  #: The events that wait for their commits.
        #: The events whose stop was requested. Each joins `aborted` once its handler learns of that.
        self.stopping: frozenset[int] = _NONE
        #: When events started, by the index of the first of each batch. Other threads may add to it.
        self.started_s: dict[int, float] = {}

    def _read_needs(self, message: m.DeliverSuspects) -> None:
        self.needs = message.suspicion
        self.alone_s = message.alone_ms / 1000
        self.permit_s = message.permit_ms / 1000
        if self.permit_s:
            sent_s = self.attachment.connection.received_s - self.attachment.age_s
            self.attachment.permits.renew(self.source, sent_s + self.permit_s)

    def narrowed(self, start: int, stop: int) -> Chunk:
        """Drop all events but those at indices [start, stop), and return this chunk.

        This is only for a chunk that is not in the inbox yet.
        """
        self.lose(0, start)
        self.lose(stop, self.end)
        self.handed = start
        self.end = stop
        self.nbytes = 0
        return self

    def was_suspended(self) -> bool:
        """Tell whether the machine was suspended after the events were sent. Thread-safe."""
        return self.attachment.suspends.has_occurred_since(self.uncounted_s)

    def check_for_suspend(self) -> None:
        """Have the events claimed, if the machine was suspended. Thread-safe."""
        if self.was_suspended():
            self._require_claims()
            self.uncounted_s = math.inf

    def _require_claims(self) -> None:
        """Have each event claimed, because only the node knows whether its lease still holds."""
        levels = self.needs.translate(_WITHOUT_PERMITS) or bytes(len(self.marks))
        self.needs = bytes(max(level, NEEDS_CLAIM) for level in levels)

    def give_up_permits(self, start: int, stop: int) -> None:
        """Have the events at [start, stop) claimed, because they may not start soon."""
        levels = self.needs
        if permitted := self._permitted(start, stop):
            self.attachment.permits.end(self.source, permitted, were_used=False)
            changed = levels[start:stop].translate(_WITHOUT_PERMITS)
            self.needs = levels[:start] + changed + levels[stop:]

    def may_start(self, start: int, stop: int, now_s: float) -> bool:
        """Tell whether the events at [start, stop) may all start without a claim."""
        levels = self.needs[start:stop]
        if NEEDS_CLAIM in levels or RUNS_ALONE in levels:
            return False
        return PERMITTED not in levels or self.attachment.permits.are_valid(self.source, now_s)

    def use_permits(self, start: int, stop: int) -> None:
        """Report that the events at [start, stop) start now."""
        if permitted := self._permitted(start, stop):
            self.attachment.permits.end(self.source, permitted, were_used=True)

    def _permitted(self, start: int, stop: int) -> list[int]:
        levels = enumerate(self.needs[start:stop], start)
        return [self.positions[i] for i, level in levels if level == PERMITTED]

    def set_attempt(self, index: int, attempt: int) -> None:
        """Change an event's attempt number, so that it continues under a later delivery's lease."""
        if self.attempts.readonly:
            self.attempts = memoryview(bytearray(self.attempts)).cast("H")
        self.attempts[index] = attempt

    def held(self) -> list[int]:
        """Return the indices of the events that the application has and has not settled."""
        marks = self.marks[: self.handed]
        return [i for i, mark in enumerate(marks) if mark == OPEN and i not in self.claiming]

    def unstarted(self) -> list[int]:
        """Return the indices of the reserved events that still have their leases, unless pinned."""
        return [index for index in sorted(self.reserved - self.pinned) if self.marks[index] == OPEN]

    def running_since(self) -> Iterator[tuple[float, int]]:
        """Yield the start time and the position of each event that the application works on."""
        firsts = sorted(self.started_s)
        for index in self.held():
            if index not in self.reserved and (at := bisect_right(firsts, index)):
                yield self.started_s[firsts[at - 1]], self.positions[index]

    def times(self, index: int, now_s: float) -> tuple[int, int] | None:
        """Return when an event started on the node's clock, and for how many ms it has run."""
        if index in self.reserved:
            return None
        first = next((at for at in range(index, -1, -1) if at in self.started_s), None)
        if first is None:
            return None
        started_s = self.started_s[index] = self.started_s[first]  # The next search ends here.
        duration_ms = min(max(0, round(1000 * (now_s - started_s))), MAX_DURATION_MS)
        return round(self.attachment.clock.at(started_s)), duration_ms

    def waits_for_slot(self) -> bool:
        """Tell whether the application has yet to get to a movable event, even one that has moved."""
        return any(self.marks[index] != SETTLED for index in self.movable & self.reserved)

    def is_leased(self, index: int) -> bool:
        """Tell whether an event is unsettled, and its lease is not known to have ended."""
        return self.marks[index] == OPEN and self.attachment.is_live and index not in self.acked

    def has_expired(self, index: int, now_s: float) -> bool:
        """Tell whether an event is past its expiry time at the event loop time `now_s`."""
        expires_ms = self.batch.expires(index)
        return expires_ms is not None and expires_ms <= self.attachment.clock.at(now_s)

    def lose(self, start: int, stop: int) -> int:
        """Mark the unsettled events at [start, stop) as no longer leased; return their number."""
        lost = self.marks.count(OPEN, start, stop)
        self.marks[start:stop] = self.marks[start:stop].replace(bytes((OPEN,)), bytes((EXPIRED,)))
        return lost

    def leases(self, indices: Iterable[int]) -> dict[int, list[Run]]:
        """Group events by delivery attempt number, as ranges in the partition's delivery order."""
        positions = defaultdict(list)
        for index in indices:
            positions[self.attempts[index]].append(self.positions[index])
        return {attempt: runs_of(some) for attempt, some in positions.items()}

    def release(
        self, indices: Iterable[int], cause: m.ReleaseCause, reported_as: str | None = None
    ) -> None:
        """Return events to the group.

        Reserved events go back as unstarted, whatever the `cause`.
        """
        if cause != "unstarted" and self.reserved:
            indices = set(indices)
            unstarted = indices & self.reserved
            self.release(sorted(unstarted), "unstarted")
            indices = sorted(indices - unstarted)
        for attempt, runs in self.leases(indices).items():
            self.attachment.release(self.source, runs, attempt, cause, reported_as)


class Choice(msgspec.Struct, frozen=True):
    """A buffered event that another thread starts at `now_s`."""

    #: The chunk's index in the buffer.
    place: int
    chunk: Chunk
    index: int
    now_s: float


class Slice(msgspec.Struct, frozen=True):
    """Consecutive events of one received batch: those at indices [start, stop).

    Each job makes two of these, and a named tuple would take several times as long to make.
    """

    chunk: Chunk
    start: int
    stop: int

    @property
    def indices(self) -> range:
        """The events' indices in the chunk."""
        return range(self.start, self.stop)

    def settle(self) -> int:
        """Mark this slice's events as settled, which means acked or nacked.

        Return the number of events that were still waiting for an ack or nack.
        """
        marks = self.chunk.marks
        if self.stop - self.start == 1:  # Each job comes here, and slicing is slow.
            was_open = marks[self.start] == OPEN
            marks[self.start] = SETTLED
            return 1 if was_open else 0
        newly = marks.count(OPEN, self.start, self.stop)
        marks[self.start : self.stop] = b"\x01" * (self.stop - self.start)
        return newly

    def events(self) -> list[Slice]:
        """Return a slice for each event."""
        return [Slice(self.chunk, index, index + 1) for index in self.indices]

    def was_left_behind(self, holder: Attachment | None) -> bool:
        """Tell whether any of these events lost its lease in a change of leader or connection.

        `holder` is the subscription that serves the partition now. It may have a lease on such an
        event, even with the same attempt number. But that lease belongs to another delivery, so a
        request about this one must not use it.
        """
        is_elsewhere = self.chunk.has_moved or self.chunk.attachment is not holder
        return is_elsewhere and EXPIRED in self.chunk.marks[self.start : self.stop]

    def runs(self) -> list[Run]:
        """Return the sequence numbers of this slice's events as half-open (start, stop) ranges.

        A sequence number is an event's index in its partition's delivery order.
        """
        return runs_of(self.chunk.positions[self.start : self.stop].tolist())
