"""The next occurrence of every schedule, kept in step with the metadata."""

import heapq
import logging
import math
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.schedules.overdue import OverduePlan
from chronosdb.node.schedules.schedule import LEAD_MS, Plan
from chronosdb.raft import ScheduleInfo, SortedMap
from chronosdb.wire.errors import InvalidArgument

logger = logging.getLogger(__name__)

#: Schedules or occurrences that a task examines before it yields to the event loop.
STEP: Final = 64

#: Called with a schedule before and after a change; None means that it does not exist.
OnChange: TypeAlias = Callable[[ScheduleInfo | None, ScheduleInfo | None], None]


class ScheduleHeap:
    """Finds the schedules that occur soon. Its cost is per change and occurrence, not per schedule.

    Invariant: after `refresh`, each runnable schedule with a next occurrence is near or waiting.
    """

    def __init__(self, metadata: Metadata, on_change: OnChange) -> None:
        self._metadata = metadata
        self._on_change = on_change
        #: The schedules as they are once `_changes` has been applied.
        self._seen = SortedMap[str, ScheduleInfo]()
        self._changes: Iterator[tuple[ScheduleInfo | None, ScheduleInfo | None]] = iter(())
        #: Only schedules that occur within LEAD_MS stay parsed.
        self._near: dict[str, Plan] = {}
        #: The next occurrence of the others.
        self._waiting: dict[str, int] = {}
        #: The items of `_waiting` by time, and outdated ones.
        self._heap: list[tuple[int, str]] = []
        #: The oldest overdue runs of each schedule that has some.
        self._overdue: dict[str, Plan] = {}

    async def refresh(self) -> None:
        """Apply the changes of the metadata. Concurrent callers share the work."""
        while True:
            for _ in range(STEP):
                if (change := next(self._changes, None)) is not None:
                    self._apply(*change)
                elif self._metadata.view.schedules is self._seen:
                    return
                else:
                    older, self._seen = self._seen, self._metadata.view.schedules
                    self._changes = self._seen.changes_since(older)
            await trio.lowlevel.checkpoint()

    async def near(self, now_ms: int) -> list[Plan]:
        """Return the schedules whose next occurrence is within LEAD_MS, earliest first."""
        await self.refresh()
        count = 0
        while self._heap and self._heap[0][0] <= now_ms + LEAD_MS:
            self.plan(heapq.heappop(self._heap)[1], now_ms + LEAD_MS)
            if (count := count + 1) % STEP == 0:
                await trio.lowlevel.checkpoint()
                await self.refresh()
        plans = [plan for plan in self._near.values() if plan.is_near(now_ms)]
        if self._overdue:  # One round can admit only one run of a schedule that forbids overlaps.
            plans = [p for p in plans if not (p.spec.skip_overlap and p.info.name in self._overdue)]
            plans += self._overdue.values()
        return sorted(plans, key=lambda plan: plan.next_ms or 0)

    def plan(self, name: str, until_ms: int) -> Plan | None:
        """Return a schedule if it next occurs by `until_ms`. Call this right after `refresh`."""
        if self._waiting.get(name, math.inf) <= until_ms:
            self._near[name] = Plan(self._seen[name], self._waiting.pop(name))
        plan = self._near.get(name)
        return plan if plan and plan.next_ms is not None and plan.next_ms <= until_ms else None

    def advance(self, plan: Plan, next_ms: int | None) -> None:
        """Record that a schedule's occurrences before `next_ms` are published or skipped."""
        if self._near.get(plan.info.name) is plan:
            self._wait(plan.info.name, next_ms)

    def wake_ms(self) -> int | None:
        """Return when the scheduler must next publish, if ever."""
        if self._overdue:
            return 0
        while self._heap and self._waiting.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        times = [plan.wake_ms for plan in self._near.values()]
        return min(times + [next_ms - LEAD_MS // 2 for next_ms, _ in self._heap[:1]], default=None)

    def _apply(self, before: ScheduleInfo | None, info: ScheduleInfo | None) -> None:
        self._on_change(before, info)
        if before is not None:
            self._overdue.pop(before.name, None)
        if info is not None and info.overdue:
            try:
                self._overdue[info.name] = OverduePlan(info, info.overdue[0])
            except InvalidArgument as error:
                logger.warning("the overdue runs of schedule %s cannot run: %s", info.name, error)
        if info is None:
            assert before is not None
            self._wait(before.name, None)
        elif info.paused:
            self._wait(info.name, None)
        elif (
            before is None or before.generation != info.generation or info.done_ms < before.done_ms
        ):
            self._wait(info.name, _first(info))
        else:
            plan = self._near.get(info.name)
            next_ms = self._waiting.get(info.name) if plan is None else plan.next_ms
            if next_ms is not None and next_ms <= info.done_ms:
                self._wait(info.name, _first(info))
            elif plan is not None:
                plan.info = info

    def _wait(self, name: str, next_ms: int | None) -> None:
        self._near.pop(name, None)
        if next_ms is None:
            self._waiting.pop(name, None)
            return
        self._waiting[name] = next_ms
        heapq.heappush(self._heap, (next_ms, name))
        if len(self._heap) > 2 * len(self._waiting) + STEP:
            self._heap = list(zip(self._waiting.values(), self._waiting, strict=True))
            heapq.heapify(self._heap)


def _first(info: ScheduleInfo) -> int | None:
    try:
        return Plan.of(info).next_ms
    except InvalidArgument as error:
        logger.warning("schedule %s cannot run: %s", info.name, error)
        return None
