"""Withdraws fired events from the groups that have not started them.

A request first makes a `Plan`, and then writes it. An event that no group has started is withdrawn
*everywhere*, which includes groups that are created or reset later. Any other event is settled in
each group that has not started it. The open queues give the events up at once, and a queue that
opens before the commit does so when it opens.

A withdrawal may also stop waiting retries, and running attempts (`stops.py`). An erasure withdraws events everywhere, even if they
have started.

The steps of a bulk request are about different positions, so each is planned before the earlier
ones are durable, and they share a commit (`SharedCommit`). Any other request first waits for them.

After a reset, and on a new leader until all members have reported their leases, consumers may hold
events that no queue knows of. A request to withdraw such an event is refused, for at most one ack
timeout.
"""

import math
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio

from chronosdb.node.partition.delivering.dispatcher import Dispatcher
from chronosdb.node.partition.delivering.grace import maybe_leased
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.stored.records import STOP_REQUEST, Run, SettleReason
from chronosdb.node.partition.views.outcomes import Mark, by_group
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.sched import RunSet
from chronosdb.wire.errors import ChronosError, Overloaded

_RUNS_PER_RECORD: Final = 4096
#: A group's part of a record, besides its name and its runs.
_PART_BYTES: Final = 20
_GIVEN_UP: Final = {SettleReason.WITHDRAWN, SettleReason.STOPPED, STOP_REQUEST}
_WITHOUT_HANDLER: Final = {SettleReason.EXPIRED, SettleReason.PURGED, SettleReason.WITHDRAWN}
#: Examining this many positions costs about as much as a separate lookup.
_GAP_MAX: Final = 256
#: A commit is applied in one step, so a shared commit has a budget, in executed lines of code.
_COMMIT_COST: Final = 39_000
#: What applying each item costs: a part of a record, a range of events, and a stop of a running job.
#: A range costs more for each group, and more again for a group that has retries.
_PART_COST: Final = 300
_EVERYWHERE_COST: Final = 10
_RUN_COST: Final = 38
_RETRY_RUN_COST: Final = 200
_STOP_COST: Final = 16


@dataclass(slots=True)
class Plan:
    """The effect of a withdrawal on some positions."""

    #: The positions that no group has started.
    everywhere: RunSet
    #: The positions that each group gives up now, by group name and reason.
    by_group: dict[tuple[str, SettleReason], RunSet] = field(default_factory=dict)
    #: The positions that some group had already given up in an earlier withdrawal.
    earlier: RunSet = field(default_factory=RunSet)
    #: The running events that each group is to stop, and the user who asks for that.
    stops: dict[str, RunSet] = field(default_factory=dict)
    user: str = ""

    def __bool__(self) -> bool:
        """Tell whether the plan changes anything."""
        return bool(self.everywhere or self.by_group or self.stops)

    @property
    def nbytes(self) -> int:
        """An upper bound on the size of the plan's record."""
        parts = [
            ("", self.everywhere),
            *((name, runs) for (name, _), runs in self.by_group.items()),
            *((name + self.user, runs) for name, runs in self.stops.items()),
        ]
        return sum(_PART_BYTES + len(name.encode()) + 16 * len(runs) for name, runs in parts)

    def add(self, name: str, reason: SettleReason, runs: Iterable[Run]) -> None:
        """Have a group give up some positions."""
        for run in runs:
            self.by_group.setdefault((name, reason), RunSet()).add(*run)


class Write(NamedTuple):
    """A submitted plan, and the result of its commit."""

    plan: Plan
    done: Future[ChronosError | None]


@dataclass(slots=True, eq=False)
class SharedCommit:
    """The writes of one request that wait for the same commit. No two have a position in common."""

    writes: list[Write] = field(default_factory=list)
    #: The cost of applying them all, and the last one.
    cost: int = 0
    last_cost: int = 0

    @property
    def is_full(self) -> bool:
        """Whether another write like the last one would not fit."""
        return self.cost + self.last_cost > _COMMIT_COST


class Withdrawals:
    """Withdraws one partition's events, one request at a time."""

    def __init__(
        self, clock: Clock, state: PartitionState, committer: Committer, dispatcher: Dispatcher
    ) -> None:
        self._clock = clock
        self._state = state
        self._committer = committer
        self._dispatcher = dispatcher
        self._turn = trio.Lock()
        #: The plans that are being written. If there are several, they share `_shared`.
        self._writing: dict[Future[ChronosError | None], Plan] = {}
        self._shared: SharedCommit | None = None
        #: For each group whose leases are unknown: the events that it may hold, and since when.
        self._lost = {
            name: (maybe_leased(saved.roster, committer.end_position), clock.monotonic_ms())
            for name, saved in state.groups.items()
        }
        dispatcher.on_open = self._skip_withdrawn

    def lose_leases(self, name: str) -> None:
        """Record that a group's members may hold deliveries which its queue does not know of."""
        if len(self._lost) > 2 * len(groups := self._state.groups):  # Forget deleted groups.
            self._lost = {known: lost for known, lost in self._lost.items() if known in groups}
        fired = maybe_leased(None, self._committer.end_position)
        self._lost[name] = fired, self._clock.monotonic_ms()

    @asynccontextmanager
    async def turn(self, shared: SharedCommit | None = None) -> AsyncIterator[set[str]]:
        """Wait for earlier withdrawals except those in `shared`, and exclude later ones while the block runs.

        The caller may add group names to the set that is yielded. Those groups get no deliveries
        until the plan is submitted or the block ends.
        """
        async with self._turn:
            if self._writing and (shared is None or shared is not self._shared):
                await self._wait_for(list(self._writing))
            try:
                yield self._dispatcher.holds.withdrawing
            finally:
                self._resume()

    def untouched(self, name: str, start: int, stop: int) -> list[Run]:
        """Return the positions in `[start, stop)` that wait for their first delivery to a group."""
        saved = self._state.groups[name]
        if (queue := self._dispatcher.queue(name)) is not None:
            runs = RunSet(queue.untouched(start, stop))
        else:
            runs = RunSet(saved.cursor.unsettled(start, stop))
            for position in saved.retries.following(start, stop - start)["position"].tolist():
                runs.remove(position, position + 1)
        for run in saved.stopping.overlaps(start, stop):  # These have run, under an earlier leader.
            runs.remove(*run)
        return list(iter(runs))

    def plan(
        self, positions: RunSet, ack_timeout_ms: Callable[[str], int], exempt: Collection[str]
    ) -> Plan:
        """Work out from which groups `positions` can be withdrawn. Nothing is changed.

        The `exempt` groups count as having started the events.

        Raises:
            Overloaded: a consumer may hold one of the events under a lease that was lost.
        """
        spans = _spans(positions)
        outcomes = self._state.outcomes
        marks = [mark for span in spans for mark in outcomes.marks(*span)]
        plan = Plan(RunSet() if exempt else positions.copy())
        own = by_group(marks)
        for name in sorted(self._state.groups.keys() - exempt):
            untouched = [run for span in spans for run in self.untouched(name, *span)]
            fresh = _common(positions, untouched)
            self._check_leases(name, fresh, ack_timeout_ms(name))
            plan.add(name, SettleReason.WITHDRAWN, fresh)
            unstarted = RunSet([*fresh, *_unstarted(own.get(name, ()))])
            if start := outcomes.start_of(name):
                unstarted.add(0, start)
            plan.everywhere = _common(plan.everywhere, unstarted)
        earlier = (mark[1:3] for mark in marks if mark.tag in _GIVEN_UP)
        plan.earlier = _common(positions, earlier)
        return plan

    def stop_retries(self, plan: Plan, name: str, positions: RunSet, ack_timeout_ms: int) -> None:
        """Add to a plan the `positions` that wait for a retry in a group.

        Raises:
            Overloaded: a retry is due, and so may be running under a lease that was lost.
        """
        queue = self._dispatcher.queue(name)
        now_ms = self._clock.now_ms()
        following = queue.next_retries if queue else self._state.groups[name].retries.following
        waiting = RunSet()
        due = RunSet()
        for start, stop in positions:
            for position, _, due_ms, _ in following(start, stop - start).tolist():
                if position < stop and position not in self._state.groups[name].stopping:
                    (due if due_ms <= now_ms else waiting).add(position, position + 1)
        self._check_leases(name, due, ack_timeout_ms)
        plan.add(name, SettleReason.STOPPED, [*waiting, *due])

    def stop_successor(self, plan: Plan, name: str, position: int, ack_timeout_ms: int) -> None:
        """Add to a plan the event that retries a group's dead letter, unless it is running."""
        own = RunSet([(position, position + 1)])
        fresh = RunSet(self.untouched(name, position, position + 1))
        self._check_leases(name, fresh, ack_timeout_ms)
        plan.add(name, SettleReason.STOPPED, fresh)
        self.stop_retries(plan, name, own, ack_timeout_ms)
        for mark in self._state.outcomes.marks(position, position + 1):
            if mark.group == name and mark.tag in _GIVEN_UP:
                plan.earlier.add(position, position + 1)

    def stop_running(self, plan: Plan, name: str, positions: RunSet) -> None:
        """Add to a plan the `positions` that a group has not finished, and does not give up."""
        saved = self._state.groups[name]
        queue = self._dispatcher.queue(name)
        running = RunSet(part for run in positions for part in saved.cursor.unsettled(*run))
        given_up = [run for reason in SettleReason for run in plan.by_group.get((name, reason), ())]
        for run in (*given_up, *_common(running, saved.stopping)):
            running.remove(*run)
        for position in (one for run in running for one in range(*run)):
            # Neither an ack nor a dead letter may be on its way.
            if queue is None or (
                queue.is_open(position, position + 1) and not queue.is_given_up(position)
            ):
                plan.stops.setdefault(name, RunSet()).add(position, position + 1)

    def plan_erasure(self, positions: RunSet, exempt: Collection[str]) -> Plan:
        """Plan to withdraw `positions` everywhere, even if started, except in `exempt` groups."""
        plan = Plan(positions)
        for name in sorted(self._state.groups.keys() - exempt):
            cursor = self._state.groups[name].cursor
            for run in positions:
                plan.add(name, SettleReason.WITHDRAWN, cursor.unsettled(*run))
        return plan

    async def write(self, plan: Plan) -> None:
        """Carry out a plan, and wait until its record is committed.

        There must be no `await` between making the plan and this call, or a delivery could outdate
        it. The open queues give the events up before this first waits.
        """
        if (error := await self._submit(plan, None).get()) is not None:
            raise error

    def add(self, plan: Plan, shared: SharedCommit) -> bool:
        """Do as `write`, but leave the commit to `commit`. Return False if there is no room."""
        cost = self._cost(plan)
        if shared.writes and shared.cost + cost > _COMMIT_COST:
            return False
        shared.writes.append(Write(plan, self._submit(plan, shared)))
        shared.cost += cost
        shared.last_cost = cost
        return True

    async def commit(self, shared: SharedCommit) -> list[tuple[Plan, ChronosError | None]]:
        """Wait until each of the plans is committed or refused, and take them out of `shared`."""
        results = await self._wait_for([write.done for write in shared.writes])
        plans = [write.plan for write in shared.writes]
        shared.writes.clear()
        shared.cost = 0
        shared.last_cost = 0
        return list(zip(plans, results, strict=True))

    async def _wait_for(
        self, all_done: list[Future[ChronosError | None]]
    ) -> list[ChronosError | None]:
        if all_done:
            self._committer.hurry()
        return [await done.get() for done in all_done]

    def _cost(self, plan: Plan) -> int:
        groups = self._state.groups
        cost = _PART_COST * (1 + len(plan.by_group) + len(plan.stops))
        cost += _EVERYWHERE_COST * _count_runs(plan.everywhere)
        for (name, _), runs in plan.by_group.items():
            cost += _count_runs(runs) * (
                _RETRY_RUN_COST if len(groups[name].retries) else _RUN_COST
            )
        for runs in plan.stops.values():
            cost += sum(_RETRY_RUN_COST + _STOP_COST * (stop - start) for start, stop in runs)
        return cost

    def _submit(self, plan: Plan, shared: SharedCommit | None) -> Future[ChronosError | None]:
        done = Future[ChronosError | None]()
        groups = self._state.groups
        opened = [
            (self._dispatcher.group(name), runs)
            for (name, _), runs in plan.by_group.items()
            if self._dispatcher.queue(name) is not None
        ]

        def written(error: ChronosError | None) -> None:
            del self._writing[done]
            self._note_withdrawing()
            for group, runs in opened if error is None else ():
                for run in runs:
                    group.queue.commit(*run)
            self._tell(plan.stops if error is None else {})
            self._dispatcher.wake()
            done.set(error)

        parts = [(name, groups[name], why, runs) for (name, why), runs in plan.by_group.items()]
        stops = [(name, groups[name], runs) for name, runs in plan.stops.items()]
        self._committer.submit(
            proposals.withdraw(plan.everywhere, parts, written, stops, plan.user),
            awaited=shared is None,
        )
        self._shared = shared
        self._writing[done] = plan
        self._note_withdrawing()
        for group, runs in opened:
            for start, stop in runs:
                group.queue.ack(start, stop, stop)
        for name, runs in plan.stops.items():
            if self._dispatcher.queue(name) is not None:
                self._dispatcher.group(name).stop_jobs(runs)
        self._resume()
        return done

    def _note_withdrawing(self) -> None:
        self._dispatcher.withdrawing = [plan.everywhere for plan in self._writing.values()]

    def _tell(self, stops: Mapping[str, RunSet]) -> None:
        """Tell the members of a stop, now that no crash can undo it."""
        for name, runs in stops.items():
            if (group := self._dispatcher.opened_group(name)) and group.stops is not None:
                group.stops.tell(group.stops.within(runs))

    def _resume(self) -> None:
        """Resume deliveries to the groups that were held for the withdrawal."""
        self._dispatcher.holds.withdrawing.clear()
        self._dispatcher.wake()

    def unknown_for_ms(self, name: str, positions: RunSet, ack_timeout_ms: int) -> int:
        """Return for how long a group's consumers may still hold any of `positions` unknown to us.

        The result is 0 once all members have reported their leases, or those have timed out.
        """
        group = self._dispatcher.opened_group(name)
        if name not in self._lost or (group is not None and group.grace.is_complete):
            return 0
        unknown, since_ms = self._lost[name]
        left_ms = since_ms + ack_timeout_ms - self._clock.monotonic_ms()
        if left_ms <= 0 and group is not None and group.queue.withheld:
            left_ms = 1  # The grace period is longer than the ack timeout.
        return left_ms if left_ms > 0 and _common(unknown, positions) else 0

    def _check_leases(self, name: str, fresh: RunSet, ack_timeout_ms: int) -> None:
        """Raise Overloaded if a consumer may hold one of the `fresh` events under a lost lease."""
        if left_ms := self.unknown_for_ms(name, fresh, ack_timeout_ms):
            raise Overloaded(
                f"a consumer of group {name!r} may have received the event before a restart,"
                f" failover or reset; try again in {math.ceil(left_ms / 1000)} s"
            )

    def _skip_withdrawn(self, group: Group) -> None:
        """Take the withdrawn events out of a new queue."""
        for plan in self._writing.values():
            for (name, reason), own in plan.by_group.items():
                if name == group.name:
                    group.skip(own, reason)
            if group.name in plan.stops:
                group.stop_jobs(plan.stops[group.name])
        runs = self._dispatcher.withdrawn(group.saved.cursor.low, self._committer.end_position)
        for at in range(0, len(runs), _RUNS_PER_RECORD):
            group.skip(runs[at : at + _RUNS_PER_RECORD], SettleReason.WITHDRAWN)


def _count_runs(positions: RunSet) -> int:
    return len(list(iter(positions)))


def _unstarted(own: Collection[Mark]) -> RunSet:
    """Return the positions that a group with these marks has settled without an attempt."""
    runs = RunSet(mark[1:3] for mark in own if mark.tag in _WITHOUT_HANDLER)
    for mark in own:
        if mark.is_failure:
            runs.remove(mark.start, mark.stop)
    return runs


def _spans(positions: RunSet) -> list[Run]:
    """Cover positions with a few ranges, which leave out the long gaps."""
    spans: list[Run] = []
    for start, stop in positions:
        is_near = spans and start - spans[-1][1] <= _GAP_MAX
        spans.append((spans.pop()[0] if is_near else start, stop))
    return spans


def _common(positions: RunSet, runs: Iterable[Run]) -> RunSet:
    """Return the positions that are in both `positions` and `runs`."""
    return RunSet(part for run in runs for part in positions.overlaps(*run))
