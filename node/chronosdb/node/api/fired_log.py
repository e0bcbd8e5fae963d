"""A partition's fired events as a log in position order, which is how Kafka clients see it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from chronosdb.node.api.operation import client_error
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.reader import Slice, first_since
from chronosdb.node.partition.stored.targeted import GroupFilter
from chronosdb.raft import TopicInfo
from chronosdb.wal import OutOfRange, WalError
from chronosdb.wire import EventBatch
from chronosdb.wire.errors import NotLeader, Overloaded

#: A reader at most this far behind is served from memory. A backlog is faster from the index.
_TAIL: Final = 1024


class PositionRange(NamedTuple):
    """The positions that a partition can serve, from `start` up to `end`, and its leader epoch."""

    start: int
    end: int
    epoch: int


class FiredEvents(NamedTuple):
    """The events at consecutive positions from `start`, except those that no reader may see."""

    start: int
    #: The due time at each position, including the hidden ones.
    due_ms: list[int]
    #: Runs of events: the index into `due_ms` of the first, a batch, and its rows.
    runs: list[tuple[int, EventBatch, range]]


class FiredLog:
    """Read access to one partition for one request. Raises NotLeader if it is stopping."""

    def __init__(self, topic: TopicInfo, partition: Partition) -> None:
        if partition.stopping:
            raise NotLeader(f"this node no longer leads that partition of {topic.name!r}")
        self.topic = topic
        self._partition = partition

    @property
    def positions(self) -> PositionRange:
        """The committed positions that retention has not released."""
        partition = self._partition
        epoch = self.topic.epochs[partition.id.partition]
        return PositionRange(
            partition.state.first_position, partition.committer.end_position, epoch
        )

    def has_changed(self, position: int) -> bool:
        """Tell whether an event has fired at `position`, or this node has stopped leading."""
        return self._partition.committer.end_position > position or self._partition.stopping

    def follow(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after every commit, until the returned function is called."""
        self._partition.dispatcher.expect_reader()
        return self._partition.history().follow(listener)

    async def read(self, position: int, nbytes: int, now_ms: int) -> FiredEvents:
        """Read about `nbytes` bytes of events, and at least one position. Raises ChronosError."""
        partition = self._partition
        end = partition.committer.end_position
        slices: list[Slice] = []
        if (
            end - position <= _TAIL
            and (due := partition.events.cached.fired([(position, end)])).size
        ):
            slices = partition.events.shown(due.offsets, partition.dispatcher.in_memory(due))
        if not slices:
            try:
                due, pages = await partition.events.at_positions(
                    [(position, end)], nbytes, skip_lost=True
                )
            except WalError as error:
                if partition.stopping or isinstance(error, OutOfRange):
                    raise Overloaded("the log changed during the read; try again") from None
                raise client_error(error) from error
            slices = [Slice(page, 0, page.batch.count) for page in pages]
        # No group has an empty name, so dead letters that are retried for one group stay hidden.
        visible = GroupFilter("", max(now_ms, partition.committer.last_ts_ms), now_ms)
        runs = [(at, s.stored.batch, range(s.start, s.stop)) for at, s in visible.pieces(slices)]
        return FiredEvents(position, due.due_ms[: visible.done].tolist(), runs)

    async def first_since(self, time_ms: int) -> tuple[int, int] | None:
        """Return the position and fire time of the first event that fired at or after `time_ms`."""
        log, (start, end, _) = self._partition.history().log, self.positions

        def find() -> tuple[int, int] | None:
            record = first_since(log, time_ms)
            position = end if record is None else max(start, record.position)
            return (position, log.at_position(position).ts_ms) if position < end else None

        return await self._partition.events.in_thread(find)
