"""A partition's fired events as a log in position order, which is how Kafka clients see it."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from chronosdb.node.api.operation import client_error
from chronosdb.node.partition.index.lookup import EVENTS_MAX
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice, fire_times, first_since
from chronosdb.node.partition.stored.targeted import GroupFilter
from chronosdb.raft import TopicInfo
from chronosdb.wal import OutOfRange, WalError
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import NotLeader, Overloaded

#: A reader at most this far behind is served from memory. A backlog is faster from the index.
_TAIL: Final = 1024
#: Kafka's batches number their records with 32 bits.
_SPAN_MAX: Final = 2**30
#: What searches by time have learned about each open partition.
_MAXIMA: Final = WeakKeyDictionary[Partition, dict[int, int]]()


class PositionRange(NamedTuple):
    """The positions that a partition can serve, from `start` up to `end`, and its leader epoch."""

    start: int
    end: int
    epoch: int


class FiredEvents(NamedTuple):
    """The events at consecutive positions from `start`, except those that no reader may see."""

    start: int
    #: The due times by distance from `start`. Only compacted and hidden positions are missing.
    due_ms: list[int] | dict[int, int]
    #: Runs of events: the first one's distance from `start`, a batch, and its rows.
    runs: list[tuple[int, EventBatch, range]]
    #: The number of positions, if that is not the length of `due_ms`.
    span: int | None = None
    #: If the time of firing is the timestamp: each distance at which it changes, and the new time.
    fire_times: Sequence[tuple[int, int]] = ()

    @property
    def size(self) -> int:
        """The number of positions."""
        return len(self.due_ms) if self.span is None else self.span

    def by_fire_time(self) -> Iterator[FiredEvents]:
        """Split the events into parts that have at most one entry in `fire_times`."""
        if len(self.fire_times) <= 1:
            yield self
            return
        left = deque(self.runs)
        for (start, fired_ms), (stop, _) in pairwise([*self.fire_times, (self.size, 0)]):
            runs = []
            while left and left[0][0] < stop:
                at, batch, rows = left.popleft()
                runs.append((at - start, batch, rows[: stop - at]))
                if len(rows) > stop - at:
                    left.appendleft((stop, batch, rows[stop - at :]))
            places = (i for at, _, rows in runs for i in range(at, at + len(rows)))
            due_ms = {i: self.due_ms[start + i] for i in places}
            yield FiredEvents(self.start + start, due_ms, runs, stop - start, [(0, fired_ms)])


class FiredLog:
    """Read access to one partition for one request. Raises NotLeader if it is stopping."""

    def __init__(self, topic: TopicInfo, partition: Partition) -> None:
        if partition.stopping:
            raise NotLeader(f"this node no longer leads that partition of {topic.name!r}")
        self.topic = topic
        #: Whether an event's timestamp is the time of its firing.
        self.uses_fire_time = bool(topic.settings.get("timestamp_type"))
        self._partition = partition

    @property
    def positions(self) -> PositionRange:
        """The committed positions that retention has not released."""
        partition = self._partition
        epoch = self.topic.epochs[partition.id.partition]
        return PositionRange(partition.first_position, partition.end_position, epoch)

    @property
    def lowest(self) -> int:
        """The lowest position to read from. As in Kafka, compaction alone does not raise it."""
        state = self._partition.history().state
        return state.deleted_below if state.kept else state.first_position

    @property
    def maxima(self) -> dict[int, int]:
        """The partition's cache for `TimeSearch`."""
        return _MAXIMA.setdefault(self._partition, {})

    def count_fetched(self, events: int, nbytes: int) -> None:
        """Add a fetch's records to the topic's counters."""
        self._partition.counters.fetched += events
        self._partition.counters.fetched_bytes += nbytes

    def has_changed(self, position: int) -> bool:
        """Tell whether an event has fired at `position`, or this node may have stopped leading."""
        return self._partition.end_position > position or not self._partition.leads

    def follow(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after every commit, until the returned function is called."""
        self._partition.deliveries.expect_reader()
        return self._partition.history().follow(listener)

    async def read(self, position: int, nbytes: int, now_ms: int) -> FiredEvents:
        """Read about `nbytes` bytes of events, and at least one position. Raises ChronosError."""
        partition = self._partition
        # No group has an empty name, so dead letters that are retried for one group stay hidden.
        visible = GroupFilter("", partition.reached_ms(now_ms), now_ms)
        try:
            if position < partition.kept.end:
                return await self._read_compacted(position, nbytes, visible)
            if position < partition.events.visible.end:
                return await self._read_divided(position, nbytes, visible)
            due, slices = await self._read(position, nbytes)
            pieces = visible.pieces(slices)
            runs = [(at, s.stored.batch, range(s.start, s.stop)) for at, s in pieces]
            times = await self._fire_times(position, visible.done) if self.uses_fire_time else ()
        except WalError as error:
            if partition.stopping or isinstance(error, OutOfRange):
                raise Overloaded("the log changed during the read; try again") from None
            raise client_error(error) from error
        return FiredEvents(position, due.due_ms[: visible.done].tolist(), runs, None, times)

    async def _fire_times(self, position: int, count: int) -> list[tuple[int, int]]:
        events = self._partition.events
        stop = position + count
        times = fire_times(events.cached.fire, position, stop)
        if times is None:
            times = await events.in_thread(partial(events.reader().fire_times, position, stop))
        if position < self._partition.kept.end:
            raise OutOfRange(f"position {position} has just been compacted")
        to_clock = self._partition.times.to_clock
        return [(at - position, to_clock(fired_ms)) for at, fired_ms in times]

    async def _read(self, position: int, nbytes: int) -> tuple[Due, list[Slice]]:
        events = self._partition.events
        end = self._partition.end_position
        if (
            end - position <= _TAIL
            and (due := events.cached.fired([(position, end)])).size
            and (slices := self._partition.deliveries.in_memory(due))
        ):
            return due, events.shown(due.offsets, slices)
        due, pages = await events.at_positions([(position, end)], nbytes, skip_lost=True)
        return due, [Slice(page, 0, page.batch.count) for page in pages]

    async def _read_divided(self, position: int, nbytes: int, visible: GroupFilter) -> FiredEvents:
        """Read events from before a split, among which are positions that it has hidden."""
        events = self._partition.events
        own = events.visible
        stop = min(
            own.after(position, EVENTS_MAX), self._partition.end_position, position + _SPAN_MAX
        )
        places = (own.positions(position, stop) - position).tolist()
        if not places:
            return FiredEvents(position, {}, [], stop - position)
        wanted = [(position + places[0], stop)]
        due, pages = await events.at_positions(wanted, nbytes, skip_lost=True, only=own)
        runs = _single_rows(places, pages, visible)
        span = places[visible.done] if visible.done < len(places) else stop - position
        times = await self._fire_times(position, span) if self.uses_fire_time else ()
        due_ms = dict(zip(places, due.due_ms.tolist(), strict=False))
        return FiredEvents(position, due_ms, runs, span, times)

    async def _read_compacted(
        self, position: int, nbytes: int, visible: GroupFilter
    ) -> FiredEvents:
        events = self._partition.events
        kept = self._partition.kept
        first = min(kept.positions.following(position, 1), default=position)
        if (found := await events.in_thread(partial(kept.read, first))) is None:
            raise OutOfRange(f"position {position} has just been deleted")
        stop = min(found[1], position + _SPAN_MAX)
        rows = found[0].between(position, stop)
        pages = []
        if len(rows.offsets):
            pages = await events.pages(rows.offsets, nbytes, events.reader(skip_lost=True))
        places = (rows.positions - position).tolist()
        runs = _single_rows(places, pages, visible)
        span = places[visible.done] if visible.done < len(places) else stop - position
        times: list[tuple[int, int]] = []
        if self.uses_fire_time:
            fired = self._partition.times.all_to_clock(rows.fired_ms)
            for at, fired_ms in zip(places[: visible.done], fired.tolist(), strict=False):
                if not times or times[-1][1] != fired_ms:
                    times.append((at if times else 0, fired_ms))
        due_ms = dict(zip(places, rows.due_ms.tolist(), strict=True))
        return FiredEvents(position, due_ms, runs, span, times)

    async def fired_since(self, time_ms: int) -> int:
        """Return the position of the first event that fired at or after `time_ms`, or the end."""
        log = self._partition.history().log
        (start, end, _) = self.positions
        log_ms = self._partition.times.to_log(time_ms)

        def find() -> int:
            if (kept := self._partition.kept.first_since(log_ms)) is not None:
                return kept[0]
            record = first_since(log, log_ms)
            return end if record is None else record.position

        return min(max(start, await self._partition.events.in_thread(find)), end)


def _single_rows(
    places: Sequence[int], pages: Sequence[Page], visible: GroupFilter
) -> list[tuple[int, EventBatch, range]]:
    """Return a run for each event that passes the filter, given the places of all in `pages`."""
    return [
        (places[at + i - piece.start], piece.stored.batch, range(i, i + 1))
        for at, piece in visible.pieces(Slice(page, 0, page.batch.count) for page in pages)
        for i in range(piece.start, piece.stop)
    ]
