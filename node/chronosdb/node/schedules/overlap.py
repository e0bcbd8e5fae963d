"""Keeps the runs of a schedule from overlapping.

The metadata holds the id of such a schedule's latest event. It is recorded before the event is
published, so the next scheduler never overlooks a run; an id that was never stored is finished.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import count
from typing import Final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import INTERNAL
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.peers.fanout_messages import CheckRuns, RunsChecked
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.agenda import STEP
from chronosdb.node.schedules.schedule import Plan
from chronosdb.raft import RecordRuns
from chronosdb.raft.limits import SCHEDULE_MARKS_MAX
from chronosdb.wal import OutOfRange, WalError
from chronosdb.wire.errors import ChronosError, Overloaded

#: Positions read at a time in the search for an event.
_SCAN: Final = 4096
#: A topic that a schedule has left may have lost its consumers. After this time, the run there counts
#: as expired: it holds the schedule only while its group is at work.
_LEFT_BEHIND_MS: Final = 3_600_000


class Overlaps:
    """Decides whether a schedule's next run may start."""

    def __init__(self, env: Environment, metadata: Metadata, broker: Broker) -> None:
        self._env = env
        self._metadata = metadata
        self._broker = broker
        broker.router.serve(CheckRuns, self._check, INTERNAL)

    async def admit(self, runs: Mapping[Plan, bytes]) -> dict[Plan, str | ChronosError]:
        """Record each event id as its schedule's latest run, unless the previous is unfinished.

        Returns:
            For each run that must not be published: why the previous one is unfinished, or an error.
        """
        refused: dict[Plan, str | ChronosError] = {}
        places = defaultdict[tuple[str, int], list[Plan]](list)
        for plan, message_id in runs.items():
            if plan.info.run_id != message_id.decode():  # Otherwise this is a retry.
                places[self._place_of_last_run(plan)].append(plan)

        async def admit_in(topic: str, index: int) -> None:
            for start in range(0, len(places[topic, index]), SCHEDULE_MARKS_MAX):
                plans = places[topic, index][start : start + SCHEDULE_MARKS_MAX]
                try:
                    refused.update(await self._admit(topic, index, plans, runs))
                except ChronosError as error:
                    refused.update(dict.fromkeys(places[topic, index][start:], error))
                    return

        async with trio.open_nursery() as nursery:
            for place in places:
                nursery.start_soon(admit_in, *place)
        return refused

    def _place_of_last_run(self, plan: Plan) -> tuple[str, int]:
        """Return the topic and partition of a schedule's last run, which a split may have moved."""
        info = plan.info
        name = info.run_topic or info.topic
        if (topic := self._metadata.view.topics.get(name)) is None:
            return name, info.run_partition
        hashed = plan.spec.key or info.run_id.encode()
        return name, Ancestry.of(topic).now_in(info.run_partition, hashed)

    async def _admit(
        self, topic: str, index: int, plans: Sequence[Plan], runs: Mapping[Plan, bytes]
    ) -> dict[Plan, str]:
        previous = {plan.info.run_id: plan for plan in plans if plan.info.run_id}
        refused: dict[Plan, str] = {}
        if previous:
            reply = await self._broker.router.call(CheckRuns(topic, index, list(previous)))
            refused = {previous[i]: f"its run {i} {why}" for i, why in reply.unfinished.items()}
        admitted = {
            runs[plan].decode(): plan.partition_of(
                runs[plan], self._broker.topic(plan.info.topic).partitions
            )
            for plan in plans
            if plan not in refused
        }
        if admitted:
            await self._metadata.change(RecordRuns(admitted), as_leader=True)
        return refused

    async def _check(self, partition: Partition, request: CheckRuns) -> RunsChecked:
        search = _Search(partition, self._env.clock.now_ms())
        unfinished = {}
        for number, message_id in enumerate(request.ids, 1):
            info = self._metadata.view.schedules.get(message_id.partition("/")[0])
            until_ms = info.put_ms + _LEFT_BEHIND_MS if info and info.run_topic else math.inf
            if why := await search.why_unfinished(message_id.encode(), until_ms):
                unfinished[message_id] = why
            if number % STEP == 0:
                await trio.lowlevel.checkpoint()
        return RunsChecked(unfinished)


class _Search:
    """Finds out whether a partition's groups have settled some of its events."""

    def __init__(self, partition: Partition, now_ms: int) -> None:
        self._partition = partition
        self._now_ms = now_ms
        self._fired_since = cache(partition.start_position)
        #: By offset, for all events that were read so far.
        self._positions: dict[int, int] = {}

    async def why_unfinished(self, message_id: bytes, until_ms: float) -> str:
        """Return what an event waits for, or "" if it is finished, cancelled or gone.

        It counts as expired from `until_ms` at the latest.
        """
        partition = self._partition
        found = await partition.read(partition.find, message_id)
        if found is None or found.state is EventState.CANCELLED:
            return ""
        if found.state is EventState.PENDING:
            return "is not due yet"
        groups = partition.groups
        end = partition.end_position
        if groups and all(group.cursor.low >= end for group in groups.values()):
            return ""
        try:
            return await self._why_unsettled(found, until_ms)
        except OutOfRange:  # Retention has deleted it.
            return ""
        except WalError as error:
            raise Overloaded(f"cannot read the previous run of a schedule: {error}") from error

    async def _why_unsettled(self, found: Found, until_ms: float) -> str:
        partition = self._partition
        groups = self._partition.groups
        event = await partition.events.one(found.offset)
        batch = event.stored.batch
        row = event.start
        due_ms = batch.due[row] if found.moved_ms is None else found.moved_ms
        position = await self._position(found.offset, max(due_ms, event.stored.published_at(row)))
        expired = min(batch.expires(row) or math.inf, until_ms) <= self._now_ms
        if position is None or not groups:
            return "" if expired or position is None else "waits for a first group"
        for name, group in groups.items():
            # An expired event stays unsettled until the group has a member again.
            progress = partition.deliveries.progress(name) if expired else None
            if not group.cursor.is_settled(position) and (progress is None or progress.leased):
                return f"is unfinished in group {name!r}"
        return ""

    async def _position(self, offset: int, fired_from_ms: int) -> int | None:
        events = self._partition.events
        end = self._partition.end_position
        start = self._fired_since(fired_from_ms)
        while offset not in self._positions and start < end:
            read = partial(events.reader().fired, [(start, min(end, start + _SCAN))])
            offsets = (await events.in_thread(read)).offsets.tolist()
            self._positions.update(zip(offsets, count(start)))
            start += len(offsets)
        return self._positions.get(offset)
