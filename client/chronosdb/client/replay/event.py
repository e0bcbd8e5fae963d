"""The events that `Client.replay` returns, and the received batches that hold them."""

from collections.abc import Mapping

from chronosdb.client.consuming.event_view import EventView
from chronosdb.client.consuming.read_batch import ReadBatch
from chronosdb.client.replay.options import ReplayOptions
from chronosdb.wire import messages as m
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.checked_column import checked_column
from chronosdb.wire.messages.replay import REPLAYED_STATES, ReplayBy


class ReplayChunk:
    """A validated, read-only batch of events that a node sent for a replay."""

    __slots__ = (
        "batch",
        "by",
        "due",
        "fired",
        "offsets",
        "partition",
        "positions",
        "published",
        "states",
        "times",
    )

    def __init__(self, message: m.Replayed, by: ReplayBy, partition: int) -> None:
        """Parse a batch of replayed events; raise ProtocolError if the batch is malformed."""
        self.by = by
        self.partition = partition
        self.batch = ReadBatch(message.batch)
        count = self.batch.count
        known = count if by in {"fired", "cancelled"} else 0
        self.offsets = checked_column("offsets", message.offsets, count)
        self.published = checked_column("published", message.published, count)
        self.positions = checked_column("positions", message.positions, known)
        self.fired = checked_column("fired", message.fired, known)
        default = bytes([REPLAYED_STATES.index("fired" if by == "fired" else "unknown")])
        self.states = checked_column(
            "states", memoryview(message.states or default * count), count, "B"
        )
        self.due = checked_column("due", memoryview(message.due), count if message.due else 0)
        #: The timestamps used for merging and pacing.
        self.times = self.batch.due if by == "scheduled" else self.fired or self.published

    def time_by(self, by: ReplayBy, index: int) -> int | None:
        """Return an event's time in the order `by`, or None if the replay has another order."""
        return self.times[index] if by == self.by else None

    def place_after(self, index: int, first: m.ReplayPlace) -> m.ReplayPlace:
        """Return the point from which a replay resumes after the event at `index` of this batch."""
        if self.by == "scheduled":
            at = self.batch.due[index]
            offset = self.offsets[index]
        elif self.by == "cancelled":
            at = self.times[index]
            offset = self.positions[index]
        else:
            column = self.positions if self.by == "fired" else self.offsets
            at = column[index] + 1
            offset = 0
        return m.ReplayPlace(first.until, at, offset, first.topic)


class ReplayedEvent(EventView[ReplayChunk], eq=False, gc=False):
    """An event returned by `Client.replay`. It needs no ack.

    For a rescheduled event, `schedule_ts` depends on the replay's order: it is the due time when
    the replay began (by="scheduled"), the final one (by="fired" or "cancelled"), or else the
    original one.
    """

    _options: ReplayOptions
    #: The point at which the event's stream was opened.
    _first: m.ReplayPlace
    #: The resume points of the other partitions. Invariant: never mutated.
    _places: Mapping[int, m.ReplayPlace]

    @property
    def state(self) -> str:
        """The event's state when the node sent it: "pending", "fired" or "cancelled".

        It is "unknown" if retention has just deleted the event.
        """
        code = self._chunk.states[self._index]
        return REPLAYED_STATES[code] if code < len(REPLAYED_STATES) else "unknown"

    @property
    def latest_schedule_ts(self) -> int:
        """The due time in epoch ms after any rescheduling, whatever the replay's order."""
        return self._chunk.due[self._index] if self._chunk.due else self.schedule_ts

    @property
    def is_retry(self) -> bool:
        """Whether this is the copy of an earlier event that `dlq.retry` stored for one group."""
        return bool(self._chunk.batch.flags[self._index] & TARGETED)

    @property
    def fired_ts(self) -> int | None:
        """The time at which the event fired, in epoch ms; None unless by="fired"."""
        return self._chunk.time_by("fired", self._index)

    @property
    def cancelled_ts(self) -> int | None:
        """The time at which the event was cancelled, in epoch ms; None unless by="cancelled"."""
        return self._chunk.time_by("cancelled", self._index)

    @property
    def position(self) -> int | None:
        """The event's index in its partition's delivery order; None unless by="fired"."""
        return self._chunk.positions[self._index] if self._chunk.by == "fired" else None

    @property
    def token(self) -> bytes:
        """A token to resume after this event. Pass it to `replay` with the same arguments."""
        place = self._chunk.place_after(self._index, self._first)
        return self._options.token({**self._places, self.partition: place})

    def __repr__(self) -> str:
        return (
            f"<ReplayedEvent {self.message_id!r} partition={self.partition} offset={self.offset}>"
        )
