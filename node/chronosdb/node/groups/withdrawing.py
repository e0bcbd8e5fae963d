"""Serves the requests that cancel events even though they have fired; see `partition/withdrawal.py`."""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SCAN, await_callback_in_time
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.holders import Holders
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.withdrawal import Plan
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.sched import RunSet
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.routing import Outcome

#: The positions that one request examines, times the number of groups: this bounds its record.
_PAGE_POSITIONS: Final = 8192


class Withdrawer:
    """Withdraws events of the partitions that this node leads."""

    def __init__(self, broker: Broker, consumers: Consumers) -> None:
        self._broker = broker
        self._consumers = consumers
        broker.router.serve(m.Withdraw, self._one, SCAN)
        broker.router.serve(m.WithdrawWhere, self._where, SCAN)

    async def _one(self, leader: Partition, request: m.Withdraw) -> m.Changed:
        message_id = request.message_id
        outcome: Outcome = await await_callback_in_time(partial(leader.change, message_id, None))
        if (
            outcome == "already_fired"
            and (found := await leader.read(leader.find, message_id)) is not None
        ):
            firing = await leader.events.firing(found.offset, leader.committer.end_position)
            if firing is not None:
                position = firing.position
                plan = await self._withdraw(leader, RunSet([(position, position + 1)]))
                if position in leader.state.outcomes.withdrawn:
                    outcome = "cancelled"
                elif plan.by_group or plan.earlier:
                    outcome = "partly_cancelled"
        return m.Changed(NO_REQUEST, outcome)

    async def _where(self, leader: Partition, request: m.WithdrawWhere) -> m.WithdrawnWhere:
        wanted = pending.Range(request.start_ms, request.end_ms, request.key)
        if request.after is None or not request.after[0]:
            return await self._cancel_pending(leader, request, wanted)
        # The pending events came first, so one that fires meanwhile is found here.
        start = max(request.after[1], self._first_unsettled(leader))
        end = min(request.after[2], leader.committer.end_position)
        size = max(1, min(request.limit, _PAGE_POSITIONS // (1 + len(leader.state.groups))))
        stop, count = min(start + size, end), 0
        if start < stop:
            reader = leader.events.reader()
            due = await leader.events.in_thread(partial(reader.fired, [(start, stop)]))
            stop = start + due.size
            positions = await _matching(leader, due, start, wanted)
            plan = await self._withdraw(leader, positions, dry_run=request.dry_run)
            count = len(RunSet(run for runs in _changed(leader, plan) for run in runs))
        return m.WithdrawnWhere(NO_REQUEST, count, (True, stop, end) if stop < end else None)

    async def _cancel_pending(
        self, leader: Partition, request: m.WithdrawWhere, wanted: pending.Range
    ) -> m.WithdrawnWhere:
        after = request.after and request.after[1:]
        count, place = await pending.cancel(
            leader, wanted, after, request.limit, dry_run=request.dry_run
        )
        following = (True, 0, leader.committer.end_position) if place is None else (False, *place)
        return m.WithdrawnWhere(NO_REQUEST, count, following)

    def _first_unsettled(self, leader: Partition) -> int:
        first, groups = leader.state.trimmed_position, leader.state.groups
        return max(first, min((group.cursor.low for group in groups.values()), default=0))

    async def _withdraw(
        self, leader: Partition, positions: RunSet, *, dry_run: bool = False
    ) -> Plan:
        """Withdraw fired events, after getting back those that only wait in consumers' buffers."""
        async with leader.withdrawals.turn() as held:
            for run in list(positions):
                for done in leader.state.outcomes.withdrawn.overlaps(*run):
                    positions.remove(*done)
            if not positions:
                return Plan(positions)
            holders = Holders(self._consumers, leader)
            for name in leader.state.groups:
                if holders.add(name, positions, first_attempts=True) and not dry_run:
                    held.add(name)
            await holders.inquire(release=not dry_run)
            topic = leader.id.topic
            groups, policy = self._broker.groups(topic), self._broker.retry_policy(topic)
            kafka = {info.group for info in groups if info.mode == KAFKA_MODE}
            own = {info.group: policy.overridden(info.controls) for info in groups}
            plan = leader.withdrawals.plan(
                positions, lambda name: own.get(name, policy).ack_timeout_ms, kafka
            )
            if plan.nbytes > leader.transaction_bytes:
                raise InvalidArgument(
                    f"topic {topic!r} has too many groups ({len(groups)}) for a withdrawal, which"
                    f" must fit into {leader.transaction_bytes} bytes; delete unused groups"
                )
            if dry_run:
                for name, buffered in holders.unstarted(positions):
                    plan.by_group.setdefault(name, RunSet()).add(*buffered)
            elif plan.everywhere or plan.by_group:
                await leader.withdrawals.write(plan)
            return plan


def _changed(leader: Partition, plan: Plan) -> list[RunSet]:
    """Return the positions that some group would have received. Without groups, that is all."""
    return list(plan.by_group.values()) if leader.state.groups else [plan.everywhere]


async def _matching(leader: Partition, due: Due, start: int, wanted: pending.Range) -> RunSet:
    """Return the positions of the wanted events among those that fired from `start` on."""
    rows = np.flatnonzero((due.due_ms >= wanted.start_ms) & (due.due_ms < wanted.end_ms))
    if wanted.key is not None:
        rows = rows[await pending.has_key(leader, due.offsets[rows], wanted.key)]
    positions = RunSet()
    positions.add_many(rows + start)
    return positions
