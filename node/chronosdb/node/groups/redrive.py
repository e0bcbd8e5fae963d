"""Dead letters, as those see them who deal with them: what the redrive group has not settled.

The group is an ordinary one that nobody is a member of. It is made when the first letter is settled;
until then every letter is open. So a letter is redriven, or purged, for good when its SETTLE record is
on disk, and resetting the group brings all of them back.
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

#: Letters on a page, at most.
_LETTERS_MAX: Final = 256


class Redrive:
    """The dead letters of a node's dead-letter topics."""

    def __init__(self, broker: Broker, consumers: Consumers) -> None:
        self._broker = broker
        self._consumers = consumers

    async def page(
        self, request: int, topic: str, partition: int, position: int, limit: int
    ) -> DeadLettersPage:
        """Open letters at `position` and above: at most `limit`, and some hundreds of them.

        Raises:
            NotFound: no such topic or partition.
            DamagedRecord: an event's bytes on disk are not what was written.
        """
        found = self._broker.partition(topic, partition)
        runs = _first(min(limit, _LETTERS_MAX), _open(found, position))
        if not runs:
            nothing = memoryview(b"")
            return DeadLettersPage(request, nothing, nothing, nothing, nothing, None)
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
        behind = frame.positions.cast("q")[-1] + 1
        more = behind if _open(found, behind) else None
        return DeadLettersPage(
            request, frame.positions, frame.offsets, frame.published, frame.batch, more, since_ms
        )

    async def settle(
        self, topic: str, partition: int, runs: Iterable[Run], reason: SettleReason
    ) -> None:
        """These letters were dealt with; returns when that is on disk.

        Raises:
            NotFound: no such topic or partition.
            NotLeader: another node leads it.
            Overloaded: the redrive group is being reset or deleted.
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


def _open(partition: Partition, position: int) -> list[Run]:
    """The positions from `position` on that the redrive group has not settled."""
    end = partition.committer.end_position
    position = max(position, partition.state.first_position)
    if position >= end:
        return []
    group = partition.state.groups.get(REDRIVE_GROUP)
    return [(position, end)] if group is None else group.cursor.unsettled(position, end)


def _first(limit: int, runs: Sequence[Run]) -> list[Run]:
    """As much of `runs` as `limit` positions."""
    taken: list[Run] = []
    for start, stop in runs:
        if limit <= 0:
            break
        taken.append((start, min(stop, start + limit)))
        limit -= taken[-1][1] - start
    return taken
