"""Lists dead letters and marks them as redriven (sent again) or purged.

A consumer group without members, the redrive group, tracks which dead letters have been handled. It
is created on first use. Marking a dead letter writes a SETTLE log record for that group, and
resetting the group makes all dead letters unhandled again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from chronosdb.node.broker.broker import Broker
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.delivery import FRAME_BYTES, Loaded, deliveries
from chronosdb.node.partition.stored.expiry import ExpiryFilter
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.runtime.future import Future
from chronosdb.sched import Grant
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages import REDRIVE_GROUP, DeadLettersPage

#: Maximum number of letters per page.
_LETTERS_MAX: Final = 256


class Redrive:
    """Lists this node's dead letters, and marks them as redriven (sent again) or purged."""

    def __init__(self, broker: Broker, consumers: Consumers) -> None:
        self._broker = broker
        self._consumers = consumers

    async def page(
        self, request: int, topic: str, partition: int, position: int, limit: int
    ) -> DeadLettersPage:
        """Return up to `limit` dead letters not yet redriven or purged, starting at `position`.

        Raises:
            NotFound: no such topic or partition.
            CorruptRecord: a stored event is corrupt.
        """
        found = self._broker.partition(topic, partition)
        runs = _first(min(limit, _LETTERS_MAX), open_letters(found, position))
        if not runs:
            empty = memoryview(b"")
            return DeadLettersPage(request, empty, empty, empty, empty, None)
        grants = [Grant(start, stop, 1) for start, stop in runs]
        group = found.state.groups.get(REDRIVE_GROUP)
        since_ms = None if group is None else group.since_ms
        due, pages = await found.events.at_positions(runs, FRAME_BYTES, skip_lost=True)
        frames = deliveries(
            Loaded(due, [Slice(page, 0, page.batch.count) for page in pages]),
            grants,
            subscription=0,
            partition=partition,
            sent_ms=0,
            lease_ms=0,
            expiry=ExpiryFilter(None),
        )
        [(frame, _, _)] = islice(frames, 1)
        next_position = frame.positions.cast("q")[-1] + 1
        more = next_position if open_letters(found, next_position) else None
        return DeadLettersPage(
            request, frame.positions, frame.offsets, frame.published, frame.batch, more, since_ms
        )

    async def settle(
        self, topic: str, partition: int, runs: Iterable[Run], reason: SettleReason
    ) -> None:
        """Durably mark dead letters as redriven (sent again) or purged.

        Raises:
            NotFound: no such topic or partition.
            NotLeader: another node leads the partition.
            Overloaded: the consumer group that tracks these marks is being reset or deleted.
        """
        self._broker.partition(topic, partition)
        async with self._consumers.changing.exclusive((topic, REDRIVE_GROUP)):
            self._consumers.locks.check((topic, REDRIVE_GROUP))
            await self._consumers.open(topic, REDRIVE_GROUP, "shared", "earliest")
            reply = Future[ChronosError | None]()
            found = self._broker.partition(topic, partition)
            found.dispatcher.purge(REDRIVE_GROUP, runs, reason, reply.set)
        error = await reply.get()
        if error is not None:
            raise error


def open_letters(partition: Partition, position: int) -> list[Run]:
    """Return the dead letters that are still open: neither sent again nor purged.

    The result lists ranges of delivery sequence numbers, starting at `position`.
    """
    end = partition.committer.end_position
    position = max(position, partition.state.first_position)
    if position >= end:
        return []
    group = partition.state.groups.get(REDRIVE_GROUP)
    return [(position, end)] if group is None else group.cursor.unsettled(position, end)


def _first(limit: int, runs: Sequence[Run]) -> list[Run]:
    """Return the first `limit` integers of a list of half-open ranges, again as ranges."""
    taken: list[Run] = []
    for start, stop in runs:
        if limit <= 0:
            break
        taken.append((start, min(stop, start + limit)))
        limit -= taken[-1][1] - start
    return taken
