"""Keeps the runs of a schedule from overlapping.

The metadata holds the id of such a schedule's latest event. It is recorded before the event is
published, so the next scheduler never overlooks a run; an id that was never stored is finished.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import count
from typing import Final, NamedTuple

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import INTERNAL
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.peers.fanout_messages import CheckRuns, RunsChecked
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.agenda import STEP
from chronosdb.node.schedules.schedule import Plan, occurrence_of, spec_of
from chronosdb.raft import RecordRuns
from chronosdb.raft.limits import SCHEDULE_MARKS_MAX
from chronosdb.wal import OutOfRange, WalError
from chronosdb.wire.errors import ChronosError, Overloaded

#: Positions read at a time in the search for an event.
_SCAN: Final = 4096
#: A topic that a schedule has left may have lost its consumers. After this time, the run there counts
#: as expired: it holds the schedule only while its group is at work.
_LEFT_BEHIND_MS: Final = 3_600_000
#: A schedule counts as blocked once one run has outlasted this many further occurrences.
_SKIPS_MIN: Final = 2
#: How long a status waits to learn whether such runs have finished since.
_RECHECK_S: Final = 0.3


class Blocked(NamedTuple):
    """A schedule that has skipped occurrences, and the run that it waits for."""

    name: str
    run_id: str
    topic: str
    #: Empty if the topic has no group, or if the partition's leader is older than 0.9.0.
    group: str
    why: str
    skips: int


class Overlaps:
    """Decides whether a schedule's next run may start."""

    def __init__(self, env: Environment, metadata: Metadata, broker: Broker) -> None:
        self._env = env
        self._metadata = metadata
        self._broker = broker
        #: By name, the schedules whose last occurrence this node has skipped.
        self._blocked: dict[str, Blocked] = {}
        self._tidy_at = 0
        broker.router.serve(CheckRuns, self._check, INTERNAL)

    async def blocked(self, recheck: int) -> list[Blocked]:
        """List the schedules that keep skipping. Ask again about the runs of the first `recheck`."""

        def listed() -> list[Blocked]:
            return [one for one in self._blocked.values() if one.skips >= _SKIPS_MIN]

        async def ask(plan: Plan) -> None:
            request = CheckRuns(*self._place_of_last_run(plan), [plan.info.run_id])
            with suppress(ChronosError):
                if not (await self._broker.router.call(request)).unfinished:
                    self._blocked.pop(plan.info.name, None)

        self._tidy()
        if plans := [Plan(self._metadata.view.schedules[one.name]) for one in listed()[:recheck]]:
            with trio.move_on_after(_RECHECK_S):
                await run_each(plans, ask, recheck)
        return listed()

    def _tidy(self) -> None:
        """Forget the schedules that were deleted or paused, have run again, or may overlap now."""
        schedules = self._metadata.view.schedules
        self._blocked = {
            name: one
            for name, one in self._blocked.items()
            if self._metadata.is_leader
            and (info := schedules.get(name)) is not None
            and info.run_id == one.run_id
            and not info.paused
            and spec_of(info).skip_overlap
        }
        self._tidy_at = 2 * len(self._blocked)

    def _note_skip(self, plan: Plan, skipped_id: bytes, group: str, why: str) -> None:
        """Count a skipped occurrence. A refused trigger is none."""
        info = plan.info
        if (skipped_ms := occurrence_of(skipped_id.decode())) is None:
            return
        last = self._blocked.get(info.name)
        skips = last.skips + 1 if last is not None and last.run_id == info.run_id else 1
        # An earlier scheduler may have skipped the occurrences between the two.
        run_ms = occurrence_of(info.run_id)
        if run_ms is not None and (plan.first_after(run_ms) or math.inf) < skipped_ms:
            skips = max(skips, _SKIPS_MIN)
        topic = info.run_topic or info.topic
        self._blocked[info.name] = Blocked(info.name, info.run_id, topic, group, why, skips)
        if len(self._blocked) > self._tidy_at:
            self._tidy()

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
            for plan, why in refused.items():
                self._note_skip(plan, runs[plan], reply.groups.get(plan.info.run_id, ""), why)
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
        return RunsChecked(unfinished, search.groups)


class _Search:
    """Finds out whether a partition's groups have settled some of its events."""

    def __init__(self, partition: Partition, now_ms: int) -> None:
        self._partition = partition
        self._now_ms = now_ms
        self._fired_since = cache(partition.start_position)
        #: By offset, for all events that were read so far.
        self._positions: dict[int, int] = {}
        #: By id, a group that has not settled the event.
        self.groups: dict[str, str] = {}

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
                self.groups[batch.message_id(row).decode()] = name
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
