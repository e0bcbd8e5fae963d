"""Keeps a brief pause from dropping the runs that a schedule's jitter still delays.

A pause cancels them, because a paused schedule fires nothing. It first notes them in the metadata,
and the resume publishes those again whose due times are still ahead.
"""

from collections.abc import Awaitable, Callable
from typing import Final, final

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import INTERNAL
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.schedules.overlap import Overlaps
from chronosdb.node.schedules.schedule import Plan
from chronosdb.raft import NoteDelayedRuns, ScheduleInfo
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError

_CONCURRENT: Final = 32


@final
class DelayedRuns:
    """The delayed runs of all schedules. Call its methods inside `Scheduler.change`."""

    def __init__(
        self,
        broker: Broker,
        overlaps: Overlaps,
        change: Callable[[NoteDelayedRuns], Awaitable[object]],
    ) -> None:
        self._broker = broker
        self._overlaps = overlaps
        self._change = change

    async def note(self, present: ScheduleInfo, plan: Plan, now_ms: int) -> None:
        """Note the delayed runs of a `plan` that are about to be cancelled. Raises ChronosError.

        `plan` may be an earlier version of the `present` schedule. A run that a user has cancelled
        is left out.
        """
        if not plan.rule.jitter_ms:
            return
        topic = self._broker.topic(plan.info.topic)
        found = set(present.delayed)

        async def look_up(occurrence: int) -> None:
            name = plan.message_id(occurrence)
            index = plan.partition_of(name, topic.partitions)
            request = m.Get(NO_REQUEST, topic.name, index, name, topic.partitions)
            if (await self._broker.router.call(request, INTERNAL)).state == "pending":
                found.add(occurrence)

        past = [one for one in plan.possibly_pending(now_ms) if one <= now_ms]
        await run_each(past, look_up, _CONCURRENT)
        if len(found) > len(present.delayed):
            await self._change(NoteDelayedRuns(present.name, tuple(sorted(found))))

    async def restore(self, plan: Plan, now_ms: int) -> None:
        """Publish the noted runs of a resumed schedule that are not due yet. Raises ChronosError."""
        topic = self._broker.topic(plan.info.topic)
        # An edit during the pause may have taken occurrences out of the timetable.
        occurrences = sorted(set(plan.info.delayed).intersection(plan.possibly_pending(now_ms)))
        rows = [row for row in map(plan.row, occurrences) if row.due_ms > now_ms]
        if rows and plan.spec.skip_overlap:
            why = (await self._overlaps.admit({plan: rows[-1].message_id})).get(plan)
            if isinstance(why, ChronosError):
                raise why
            rows = rows[-1:] if why is None else []

        async def publish(number: int) -> None:
            index = plan.partition_of(rows[number].message_id, topic.partitions)
            batch = EventBatch(encode_batch([rows[number]]))
            await self._broker.router.publish(topic.name, index, batch, topic.partitions)

        await run_each(range(len(rows)), publish, _CONCURRENT)
        await self._change(NoteDelayedRuns(plan.info.name, ()))
