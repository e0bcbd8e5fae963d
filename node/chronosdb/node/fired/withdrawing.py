"""Serves the requests that cancel fired events; see `partition/delivering/withdrawal.py`."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, starmap
from typing import Final

import numpy as np
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import await_callback_in_time
from chronosdb.node.fired import id_history, selecting
from chronosdb.node.fired.holders import Holders
from chronosdb.node.fired.stories import Stories
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition import pending
from chronosdb.node.partition.delivering.withdrawal import Plan, SharedCommit
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import encode_runs
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.changes import ChangeFoundProposal, Fields, Hint
from chronosdb.node.partition.writing.deciding import READ_ERRORS
from chronosdb.node.partition.writing.phases import copy_error
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.split_messages import EraseLoans, StopLoans
from chronosdb.sched import RunSet
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, Overloaded
from chronosdb.wire.routing import Outcome, is_named_by

#: The positions that one request examines, times the number of groups: this bounds its record.
_PAGE_POSITIONS: Final = 8192
#: The runs of positions, or the retries, that one step withdraws, times the number of groups.
_STEP_RUNS: Final = 768
#: Among retries, a further run costs as much as this many positions.
_RUN_POSITIONS: Final = 4
#: How long a stop waits for dead letters that were already being stored, and how often it looks.
_LETTERS_S: Final = 2.0
_LETTERS_POLL_S: Final = 0.02
#: A request that cancels more than `_FEW_IDS` is heavy work, with steps of `_STEP_IDS`. One record
#: cancels the pending events of `_RECORD_IDS`.
_FEW_IDS: Final = 8
_STEP_IDS: Final = 128
_RECORD_IDS: Final = 1024
_STEP_FIRED_IDS: Final = 512


@dataclass(slots=True)
class _Progress:
    """What the steps of one request have achieved."""

    #: The events whose withdrawal is durable.
    count: int = 0
    #: Where the first step begins that is not known to be complete.
    position: int = 0
    shared: SharedCommit = field(default_factory=SharedCommit)
    #: The positions of the steps since the last commit that were not withdrawn before.
    positions: list[RunSet] = field(default_factory=list)

    def add(self, leader: Partition, plan: Plan, positions: RunSet) -> None:
        """Carry out a step's plan, whose commit comes later. Raises _NoRoom if it does not fit."""
        if plan and not leader.withdrawals.add(plan, self.shared):
            raise _NoRoom
        self.positions.append(positions)


class _NoRoom(Exception):
    """A step must be planned again, after the commit of the earlier ones."""


class Withdrawer:
    """Withdraws events of the partitions that this node leads."""

    def __init__(self, broker: Broker, consumers: Consumers, stories: Stories) -> None:
        self.stories = stories
        self._broker = broker
        self._consumers = consumers

    async def erase(self, leader: Partition, positions: RunSet, shared: SharedCommit) -> None:
        """End all deliveries of erased events, after getting back those in consumers' buffers.

        That is durable only after `finish_erasure`.
        """
        while not await self._erase(leader, positions, shared):
            await self.finish_erasure(leader, shared)
            await leader.give_way()
        if shared.is_full:
            await self.finish_erasure(leader, shared)

    async def finish_erasure(self, leader: Partition, shared: SharedCommit) -> None:
        """Wait until the earlier calls of `erase` are durable."""
        _raise_first(await leader.withdrawals.commit(shared))

    async def _erase(self, leader: Partition, positions: RunSet, shared: SharedCommit) -> bool:
        """Do as `erase`, but return False if the commit has no room."""
        async with leader.withdrawals.turn(shared) as held:
            if not (positions := _not_withdrawn(leader, positions)):
                return True
            holders = Holders(self._consumers, leader)
            for name in leader.groups:
                # A group that has yet to get the events must not get them during the wait.
                if holders.add(name, positions) or _has_unsettled(leader, name, positions):
                    held.add(name)
            await holders.take_back()
            for name in leader.lending():  # No transaction of an erased event may commit.
                await self._tell_parent(leader, name, positions, EraseLoans)
            plan = leader.withdrawals.plan_erasure(positions, kafka_groups(self._broker, leader))
            return leader.withdrawals.add(_checked(leader, plan), shared)

    async def _tell_parent(
        self, leader: Partition, name: str, positions: RunSet, kind: type[EraseLoans]
    ) -> None:
        """Send the parent partition a request about those `positions` that a group has lent to it."""
        saved = leader.groups.get(name)
        if saved is None or saved.loans is None:
            return
        if runs := [part for run in positions for part in saved.lent.overlaps(*run)]:
            address = leader.id.topic, saved.loans.parent, leader.ancestry.partitions
            await self._broker.router.call(kind(*address, name, memoryview(encode_runs(runs))))

    async def withdraw_named(
        self, leader: Partition, request: m.ChangeEvent, outcome: Outcome
    ) -> Outcome:
        """Withdraw the fired events that a cancel names, given its `outcome` among pending ones."""
        selector = request.selector
        message_id = selector.message_id
        assert message_id is not None
        retries = selector.reaches_retries
        user = _stopping_user(request)
        newest = selector.offset
        if newest is None:
            [newest] = await leader.read(leader.newest, [message_id])
        if newest is None:
            return outcome
        if outcome == "already_fired" and leader.may_show(newest):
            outcome = await self._withdraw_at(leader, newest, retries=retries, user=user)
        if selector.offset is not None:
            return outcome
        [events] = await self._others(leader, [(message_id, newest)], with_expired=user is not None)
        positions = [one.position for one in events if is_named_by(one.key, selector.key)]
        for own in _nearby(leader, positions):
            plan = await self._withdraw(leader, own, {}, retries=retries, stopped_by=user)
            outcome = _combined(outcome, _outcome(leader, own, plan))
        return outcome

    async def earlier(
        self, leader: Partition, newest: list[int], *, with_expired: bool = False
    ) -> list[list[id_history.Unfinished]]:
        """Return the unfinished events that had the id of each event in `newest`."""
        may_run = partial(self._may_run, leader)
        return await id_history.unfinished_before_each(
            leader, newest, may_run, with_expired=with_expired
        )

    async def _others(
        self, leader: Partition, newest: list[tuple[bytes, int]], *, with_expired: bool = False
    ) -> list[list[id_history.Unfinished]]:
        """Do as `earlier` for pairs of id and offset, and add those from before the dedup window."""
        histories = await self.earlier(leader, [at for _, at in newest], with_expired=with_expired)
        old = await leader.read(leader.events.old_offsets, [one for one, _ in newest])
        may_run = partial(self._may_run, leader)
        for (_, offset), events, offsets in zip(newest, histories, old, strict=True):
            if further := set(offsets) - {offset, *(one.offset for one in events)}:
                found = await id_history.unfinished_among(leader, further, may_run)
                events.extend(one for one in found if with_expired or not one.is_expired)
        return histories

    def _may_run(self, leader: Partition, position: int) -> bool:
        """Tell whether a consumer may hold an event: here, from before a split, or unknown to us."""
        own = RunSet([(position, position + 1)])
        ack_timeout_ms = self._ack_timeouts(leader)
        for name, saved in leader.groups.items():
            queue = leader.deliveries.queue(name)
            if (
                queue is not None and queue.leases(position, position + 1)
            ) or position in saved.lent:
                return True
            if leader.withdrawals.unknown_for_ms(name, own, ack_timeout_ms(name)):
                return True
        return False

    async def _withdraw_at(
        self, leader: Partition, offset: int, *, retries: bool, user: str | None
    ) -> Outcome:
        """Withdraw one fired event. With the name of a `user`, also stop its running attempts."""
        if (firing := await leader.firing(offset)) is None:
            return "already_fired"
        position = firing.position
        successors = await self.stories.successors(leader, offset, position) if retries else {}
        own = RunSet([(position, position + 1)])
        plan = await self._withdraw(leader, own, successors, retries=retries, stopped_by=user)
        return _outcome(leader, own, plan)

    async def cancel_many(self, leader: Partition, request: m.CancelMany) -> m.CancelledMany:
        """Cancel several ids' events, and withdraw the queued ones, with few records and searches."""
        names = request.events
        outcomes: list[Outcome] = []
        for at in range(0, len(names), _RECORD_IDS):
            outcomes += await _cancel_named(leader, names[at : at + _RECORD_IDS])
        for at in range(0, len(names), _STEP_FIRED_IDS) if request.queued else ():
            if len(names) > _FEW_IDS:
                await leader.give_way()
            step = slice(at, at + _STEP_FIRED_IDS)
            outcomes[step] = await self._withdraw_queued(leader, names[step], outcomes[step])
        return m.CancelledMany(NO_REQUEST, list(outcomes))

    async def _withdraw_queued(
        self,
        leader: Partition,
        names: Sequence[tuple[bytes, bytes | None]],
        outcomes: list[Outcome],
    ) -> list[Outcome]:
        """Withdraw the fired events of some ids, and update the `outcomes` of their cancels."""
        offsets = await leader.read(leader.newest, [message_id for message_id, _ in names])
        newest = {i: offset for i, offset in enumerate(offsets) if offset is not None}
        fired = {i: offset for i, offset in newest.items() if outcomes[i] == "already_fired"}
        firings = await leader.firings(fired.values())
        own = [(i, firings[offset].position) for i, offset in fired.items() if offset in firings]
        histories = await self._others(leader, [(names[i][0], at) for i, at in newest.items()])
        earlier = [
            (i, event.position)
            for i, events in zip(newest, histories, strict=True)
            for event in events
            if is_named_by(event.key, names[i][1])
        ]
        by_position = await self._withdraw_each(leader, {at for _, at in (*own, *earlier)})
        for i, position in own:
            outcomes[i] = by_position[position]
        for i, position in earlier:
            outcomes[i] = _combined(outcomes[i], by_position[position])
        return outcomes

    async def _withdraw_each(self, leader: Partition, positions: set[int]) -> dict[int, Outcome]:
        """Withdraw fired events, and return the outcome for each position."""
        outcomes: dict[int, Outcome] = {}
        for own, plan in await self._withdraw_spread(leader, positions, retries=False):
            given_up = RunSet(
                run for runs in (*plan.by_group.values(), plan.earlier) for run in runs
            )
            for position in (one for run in own for one in range(*run)):
                if position in leader.outcomes.withdrawn:
                    outcomes[position] = "cancelled"
                else:
                    is_partly = position in given_up
                    outcomes[position] = "partly_cancelled" if is_partly else "already_fired"
        return outcomes

    async def _withdraw_spread(
        self,
        leader: Partition,
        positions: Iterable[int],
        *,
        retries: bool,
        spares_unknown: bool = False,
    ) -> list[tuple[RunSet, Plan]]:
        """Withdraw positions that may be far apart. Return those of each page, with their plan."""
        progress = _Progress()
        withdraw = partial(
            self._withdraw,
            leader,
            successors={},
            retries=retries,
            spares_unknown=spares_unknown,
            progress=progress,
        )
        done = [
            (own, await self._take(leader, progress, None, own, withdraw))
            for own in _nearby(leader, positions)
        ]
        await self._commit(leader, progress, None, None)
        return done

    async def supersede(
        self, leader: Partition, positions: Iterable[int], *, retries: bool
    ) -> None:
        """Withdraw replaced events. A group that may hold them under lost leases keeps them."""
        await self._withdraw_spread(leader, positions, retries=retries, spares_unknown=True)

    async def unstarted(
        self, leader: Partition, positions: Iterable[int], group: str | None = None
    ) -> RunSet:
        """Return those of some positions that are known to await a first attempt in every group.

        With `group`, return those that await any attempt in that one.
        """
        found = RunSet()
        for own in _nearby(leader, positions):
            plan = await self._withdraw(
                leader, own, {}, retries=group is not None, dry_run=True, spares_unknown=True
            )
            waiting = [
                RunSet(run for why in SettleReason for run in plan.by_group.get((name, why), ()))
                for name in (leader.groups if group is None else [group])
            ] or [plan.everywhere]
            for position in (one for run in own for one in range(*run)):
                if all(position in runs for runs in waiting):
                    found.add(position, position + 1)
        return found

    async def cancel_where(self, leader: Partition, request: m.CancelEvents) -> m.CancelledEvents:
        """Cancel or withdraw a page of the events in a range of due times."""
        wanted = request.selector
        if request.after is None or not request.after[0] or wanted.reach == "pending":
            return await self._cancel_pending(leader, request)
        # The pending events came first, so one that fires meanwhile is found here.
        start = id_history.first_unsettled(leader, request.after[1])
        end = min(request.after[2], leader.end_position)
        size = max(1, min(request.limit, _page_size(leader)))
        stop = end
        is_first = not request.after[1]
        positions = await selecting.by_key(leader, wanted, start, end, size) if is_first else None
        if positions is None:
            positions, stop = await selecting.by_scan(leader, wanted, start, min(start + size, end))
        progress = _Progress(position=start)
        try:
            await self._take_steps(leader, request, positions, progress)
        except ChronosError:
            if not progress.count:
                raise
            stop = progress.position  # The caller gets the count, and then the error.
        stop = id_history.first_unsettled(leader, stop)
        following = (True, stop, end) if stop < end else None
        return m.CancelledEvents(NO_REQUEST, progress.count, following)

    async def _take_steps(
        self, leader: Partition, request: m.CancelEvents, positions: RunSet, progress: _Progress
    ) -> None:
        """Withdraw positions in steps of heavy work, with as few commits as their cost allows."""
        retries = request.selector.reaches_retries
        user = _stopping_user(request)
        withdraw = partial(
            self._withdraw,
            leader,
            successors={},
            retries=retries,
            dry_run=request.dry_run,
            stopped_by=user,
            progress=progress,
        )
        for step in _steps(leader, positions, each_position=retries):
            await leader.give_way()
            plan = await self._take(leader, progress, user, step, withdraw)
            if request.dry_run:
                progress.count += _count_changed(leader, plan)
            await trio.lowlevel.checkpoint()  # Cutting off the next step is not part of this one.
        await self._commit(leader, progress, user, None)

    async def _take(
        self,
        leader: Partition,
        progress: _Progress,
        user: str | None,
        step: RunSet,
        withdraw: Callable[[RunSet], Awaitable[Plan]],
    ) -> Plan:
        """Call `withdraw` for a step. Commit the earlier steps if it does not fit, or if it fails."""
        if progress.shared.is_full:
            await self._commit(leader, progress, user, step)
            await leader.give_way()
        while True:
            try:
                return await withdraw(step)
            except _NoRoom:
                await self._commit(leader, progress, user, step)
                await leader.give_way()
            except ChronosError:
                await self._commit(leader, progress, user, step)
                raise

    async def _commit(
        self, leader: Partition, progress: _Progress, user: str | None, following: RunSet | None
    ) -> None:
        """Complete the steps that precede `following`, and count those that have become durable."""
        results = await leader.withdrawals.commit(progress.shared)
        progress.count += sum(
            _count_changed(leader, plan) for plan, error in results if error is None
        )
        _raise_first(results)
        if user is not None and progress.positions:
            positions = RunSet(run for step in progress.positions for run in step)
            for name in list(leader.groups):
                await self._finish_stop(leader, name, positions)
        progress.positions.clear()
        if following is not None:
            progress.position, _ = next(iter(following))

    async def _cancel_pending(
        self, leader: Partition, request: m.CancelEvents
    ) -> m.CancelledEvents:
        wanted = request.selector
        after = request.after and request.after[1:]
        count, place, has_id = await pending.cancel(
            leader,
            wanted,
            after,
            request.limit,
            dry_run=request.dry_run,
            cancel_id=request.cancel_id,
        )
        if leader.events.lacks_key(wanted.key) or (place is None and wanted.reach == "pending"):
            return m.CancelledEvents(NO_REQUEST, count, None, leader.now_ms, has_id)
        following = (True, 0, leader.end_position) if place is None else (False, *place)
        return m.CancelledEvents(NO_REQUEST, count, following, leader.now_ms, has_id)

    async def _withdraw(
        self,
        leader: Partition,
        positions: RunSet,
        successors: Mapping[str, int],
        *,
        retries: bool,
        dry_run: bool = False,
        spares_unknown: bool = False,
        stopped_by: str | None = None,
        progress: _Progress | None = None,
    ) -> Plan:
        """Withdraw fired events, after getting back those that only wait in consumers' buffers.

        `successors` has a further position for some groups: the event's retried dead letter. With
        `stopped_by`, the name of a user, the running attempts are stopped too. With `progress`,
        this is one step of many, which `_commit` completes.

        Raises:
            Overloaded: a consumer may hold one under a lost lease, and `spares_unknown` is not set.
        """
        async with leader.withdrawals.turn(progress.shared if progress else None) as held:
            if not (positions := _not_withdrawn(leader, positions)):
                return Plan(positions)
            holders = Holders(self._consumers, leader)
            for name in leader.groups:
                own = _own(name, positions, successors)
                is_buffered = holders.add(name, own, first_attempts=not retries)
                # An event that went to a buffer during the wait could start after its stop.
                may_get = stopped_by is not None and _has_unsettled(leader, name, own)
                held.update([name] if (is_buffered or may_get) and not dry_run else ())
            await (holders.inquire() if dry_run else holders.take_back())
            plan = self._plan(leader, positions, successors, retries, spares_unknown=spares_unknown)
            if stopped_by is not None:
                plan.user = stopped_by
                for name in sorted(leader.groups.keys() - kafka_groups(self._broker, leader)):
                    leader.withdrawals.stop_running(plan, name, _own(name, positions, successors))
            _checked(leader, plan)
            if dry_run:
                for name, buffered in holders.unstarted(positions, first_attempts=not retries):
                    plan.add(name, SettleReason.WITHDRAWN, [buffered])
            elif progress is not None:
                progress.add(leader, plan, positions)
                return plan
            elif plan:
                await leader.withdrawals.write(plan)
        # An earlier request may have failed after its write, so this is not limited to the plan.
        for name in list(leader.groups) if stopped_by is not None and not dry_run else ():
            await self._finish_stop(leader, name, _own(name, positions, successors))
        return plan

    async def _finish_stop(self, leader: Partition, name: str, positions: RunSet) -> None:
        """Pass a logged stop on to the parent partition, and outwait dead letters from before it."""
        if name in leader.lending():
            await self._tell_parent(leader, name, positions, StopLoans)
        with trio.move_on_after(_LETTERS_S):
            while (queue := leader.deliveries.queue(name)) and any(  # noqa: ASYNC110
                starmap(positions.overlaps, queue.parked())
            ):
                await trio.sleep(_LETTERS_POLL_S)
            return
        raise Overloaded(f"a dead letter of group {name!r} is still being stored; try again")

    def _plan(
        self,
        leader: Partition,
        positions: RunSet,
        successors: Mapping[str, int],
        retries: bool,
        *,
        spares_unknown: bool,
    ) -> Plan:
        withdrawals = leader.withdrawals
        kafka = kafka_groups(self._broker, leader)
        ack_timeout_ms = self._ack_timeouts(leader)
        unknown = {
            name
            for name in leader.groups
            if spares_unknown and withdrawals.unknown_for_ms(name, positions, ack_timeout_ms(name))
        }
        plan = withdrawals.plan(positions, ack_timeout_ms, kafka | unknown)
        for name in sorted(leader.groups.keys() - kafka) if retries else ():
            # No consumer holds a retry that is not due yet.
            with suppress(Overloaded) if name in unknown else nullcontext():
                withdrawals.stop_retries(plan, name, positions, ack_timeout_ms(name))
            if name in successors:
                withdrawals.stop_successor(plan, name, successors[name], ack_timeout_ms(name))
        return plan

    def _ack_timeouts(self, leader: Partition) -> Callable[[str], int]:
        """Return a function from a group's name to its ack timeout in ms."""
        topic = leader.id.topic
        policy = self._broker.retry_policy(topic)
        own = {info.group: policy.overridden(info.controls) for info in self._broker.groups(topic)}
        return lambda name: own.get(name, policy).ack_timeout_ms


def kafka_groups(broker: Broker, leader: Partition) -> set[str]:
    """Return the names of the Kafka groups of a partition's topic."""
    return {one.group for one in broker.groups(leader.id.topic) if one.mode == KAFKA_MODE}


def _stopping_user(request: m.ChangeEvent | m.CancelEvents) -> str | None:
    """Return who has asked for it, if a request also stops running attempts."""
    return request.user if request.selector.reach == "running" else None


def _own(name: str, positions: RunSet, successors: Mapping[str, int]) -> RunSet:
    """Return the positions at which a group now has the events of a request."""
    at = successors.get(name)
    return positions if at is None else RunSet([(at, at + 1)])


def _has_unsettled(leader: Partition, name: str, positions: RunSet) -> bool:
    cursor = leader.groups[name].cursor
    return any(starmap(cursor.unsettled, positions))


async def _cancel_named(
    leader: Partition, names: Sequence[tuple[bytes, bytes | None]]
) -> list[Outcome]:
    """Cancel the pending events of some ids and keys: with one record, and the rest one by one."""
    is_heavy = len(names) > _FEW_IDS
    known: dict[int, Hint] = {}
    for at in range(0, len(names), _STEP_IDS) if is_heavy else ():
        hints = await _find_pending(leader, names[at : at + _STEP_IDS])
        known |= {at + i: hint for i, hint in hints.items()}
    first_names: dict[int, int] = {}  # By offset. A further name of an event is a repeat.
    for i, (offset, fields) in known.items():
        key = names[i][1]
        if key is None or (fields is not None and is_named_by(fields.key, key)):
            first_names.setdefault(offset, i)
    outcomes: dict[int, Outcome] = {}
    if first_names:
        await leader.give_way()
        cancel = partial(ChangeFoundProposal, [known[i] for i in first_names.values()], None)
        result: tuple[list[int], int] = await await_callback_in_time(
            lambda done: leader.submit(cancel(done))
        )
        outcomes = {first_names[offset]: "cancelled" for offset in result[0]}
    rest = [i for i in range(len(names)) if i not in outcomes]
    for at in range(0, len(rest), _STEP_IDS):
        indexes = rest[at : at + _STEP_IDS]
        some = [names[i] for i in indexes]
        if is_heavy:
            await leader.give_way()
        hints = {n: known[i] for n, i in enumerate(indexes) if i in known}
        results = await await_callback_in_time(partial(_cancel_all, leader, some, hints))
        outcomes.update(zip(indexes, results, strict=True))
    return [outcomes[i] for i in range(len(names))]


async def _find_pending(
    leader: Partition, names: Sequence[tuple[bytes, bytes | None]]
) -> dict[int, Hint]:
    """Find the pending events of some ids and keys in bulk, and return them by their index."""
    await leader.give_way()
    offsets = enumerate(await leader.offsets_of([message_id for message_id, _ in names]))
    found = {i: at for i, at in offsets if at is not None and at in leader.timers.pending}
    keyed = sorted({at for i, at in found.items() if names[i][1] is not None})
    fields: dict[int, Fields] = {}

    def note(first: int, page: Page) -> None:
        for row in range(page.batch.count):
            fields[keyed[first + row]] = Fields.of(page.batch, row)

    with suppress(*READ_ERRORS):  # The cancel that needs such an event reports the error.
        await leader.events.bulk.visit(np.array(keyed, np.int64), note)
    return {i: Hint(at, fields.get(at)) for i, at in found.items()}


def _cancel_all(
    leader: Partition,
    names: Sequence[tuple[bytes, bytes | None]],
    hints: dict[int, Hint],
    done: Callable[[list[Outcome] | ChronosError], None],
) -> None:
    """Cancel the pending events of some ids and keys. Call `done` once, when all have a result."""
    outcomes: dict[int, Outcome] = {}
    errors: list[ChronosError] = []

    def note(i: int, result: Outcome | ChronosError) -> None:
        if isinstance(result, ChronosError):
            errors.append(result)
        else:
            outcomes[i] = result
        if len(outcomes) + len(errors) == len(names):
            done(errors[0] if errors else [outcomes[at] for at in range(len(names))])

    for i, (message_id, key) in enumerate(names):
        leader.change(message_id, None, partial(note, i), key, hint=hints.get(i))


def _page_size(leader: Partition) -> int:
    return max(1, _PAGE_POSITIONS // (1 + len(leader.groups)))


def _steps(leader: Partition, positions: RunSet, *, each_position: bool) -> Iterator[RunSet]:
    """Split positions into steps of heavy work, whose cost follows their runs or each position."""
    size = max(1, _STEP_RUNS // (1 + len(leader.groups)))
    step = RunSet()
    cost = 0
    for start, stop in positions:
        for first in range(start, stop, size if each_position else stop - start):
            end = min(first + size, stop) if each_position else stop
            added = end - first + _RUN_POSITIONS if each_position else 1
            if step and cost + added > size:
                yield step
                step = RunSet()
                cost = 0
            step.add(first, end)
            cost += added
    if step:
        yield step


def _nearby(leader: Partition, positions: Iterable[int]) -> Iterator[RunSet]:
    """Split positions into sets that each lie within one page."""
    size = _page_size(leader)
    for _, page in groupby(sorted(positions), lambda position: position // size):
        yield RunSet((position, position + 1) for position in page)


def _outcome(leader: Partition, positions: RunSet, plan: Plan) -> Outcome:
    """Return the outcome of a withdrawal of fired events that has been carried out."""
    if not _not_withdrawn(leader, positions):
        return "cancelled"
    return "partly_cancelled" if plan.by_group or plan.stops or plan.earlier else "already_fired"


def _combined(first: Outcome, second: Outcome) -> Outcome:
    """Return the outcome of a cancel that has reached several events of one id."""
    return second if first in {"not_found", second} else "partly_cancelled"


def _not_withdrawn(leader: Partition, positions: RunSet) -> RunSet:
    return RunSet(part for run in positions for part in leader.outcomes.withdrawn.gaps(*run))


def _checked(leader: Partition, plan: Plan) -> Plan:
    """Return a plan, or raise InvalidArgument if its record would be too large."""
    if plan.nbytes > leader.transaction_bytes:
        raise InvalidArgument(
            f"topic {leader.id.topic!r} has too many groups ({len(leader.groups)}) for a"
            f" withdrawal, which must fit into {leader.transaction_bytes} bytes; delete unused groups"
        )
    return plan


def _count_changed(leader: Partition, plan: Plan) -> int:
    """Count the positions that some group would have received. Without groups, that is all."""
    parts = [*plan.by_group.values(), *plan.stops.values()] if leader.groups else [plan.everywhere]
    return len(RunSet(run for runs in parts for run in runs))


def _raise_first(results: Iterable[tuple[Plan, ChronosError | None]]) -> None:
    """Raise the first error among the results of a shared commit."""
    for _, error in results:
        if error is not None:
            raise copy_error(error)
