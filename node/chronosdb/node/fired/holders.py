"""Finds the members that hold some events, and asks them which only wait in their buffers.

A client reports that it has started an event only when it first renews the lease, seconds later.
"""

from collections.abc import Iterator
from typing import Final

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.subscription import Holdings, Subscription
from chronosdb.node.partition.delivering.members import Need
from chronosdb.node.partition.partition import Partition
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.sched import Run, RunSet, Stage

_CONCURRENT_INQUIRIES: Final = 1024
_NOTHING: Final = Holdings(RunSet(), {})


class Holders:
    """The members that hold the events which one request is about, in one partition."""

    def __init__(self, consumers: Consumers, leader: Partition) -> None:
        self._consumers = consumers
        self._leader = leader
        self._members: dict[str, dict[int, Subscription]] = {}
        #: The members to ask, with their answers.
        self._answers: dict[Subscription, Holdings] = {}

    def member(self, group: str, member_id: int) -> Subscription | None:
        """Return a group's member, unless it has left."""
        if group not in self._members:
            members = self._consumers.members(self._leader.id.topic, group).values()
            self._members[group] = {one.id: one for one in members}
        return self._members[group].get(member_id)

    def add(self, group: str, positions: RunSet, *, first_attempts: bool = False) -> bool:
        """Note the members that may have some of a group's events in a buffer; tell if any has."""
        members = {one: _NOTHING for one, _ in self._leases(group, positions, first_attempts)}
        self._answers |= members
        return bool(members)

    def add_all(self, group: str, positions: RunSet) -> None:
        """Note the members that hold some of a group's events, started or not."""
        queue = self._leader.deliveries.queue(group)
        for *_, lease in (one for run in positions for one in queue.leases(*run)) if queue else ():
            if (member := self.member(group, lease.member)) is not None:
                self._answers[member] = _NOTHING

    async def take_back(self) -> None:
        """Have the noted members return their unstarted events, and wait until they have."""
        for member in self._answers:
            held = self._leader.deliveries.in_flight(member.group, member)
            member.take_back(self._leader.id.partition, held, Need.ALL)
        await self.inquire()

    async def inquire(self) -> None:
        """Ask the noted members for the contents of their buffers."""

        async def ask(member: Subscription) -> None:
            self._answers[member] = await member.inquire(self._leader.id.partition)

        await run_each(list(self._answers), ask, _CONCURRENT_INQUIRIES)

    def is_buffered(self, member: Subscription, position: int) -> bool:
        """Tell whether a member has answered that an event waits in its buffer."""
        return position in self._answers.get(member, _NOTHING).buffered

    def running_ms(self, member: Subscription, position: int) -> int | None:
        """Return for how long an event has run, if its member has said so."""
        return self._answers.get(member, _NOTHING).running_ms.get(position)

    def unstarted(self, positions: RunSet, *, first_attempts: bool) -> Iterator[tuple[str, Run]]:
        """Yield the groups and ranges of the events that wait in a buffer; see `add`."""
        for group in dict.fromkeys(member.group for member in self._answers):
            for member, run in self._leases(group, positions, first_attempts):
                for part in self._answers.get(member, _NOTHING).buffered.overlaps(*run):
                    yield group, part

    def _leases(
        self, group: str, positions: RunSet, first_attempts: bool
    ) -> Iterator[tuple[Subscription, Run]]:
        if (queue := self._leader.deliveries.queue(group)) is None:
            return
        for start, stop, lease in (piece for run in positions for piece in queue.leases(*run)):
            is_wanted = lease.stage is Stage.BUFFERED and (lease.attempt == 1 or not first_attempts)
            if is_wanted and (member := self.member(group, lease.member)) is not None:
                yield member, (start, stop)
