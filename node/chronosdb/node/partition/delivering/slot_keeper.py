"""Keeps the `Slots` of a group's members up to date with their leases in one partition."""

from __future__ import annotations

from typing import Final

from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import Member, Need
from chronosdb.node.partition.delivering.slots import Slots
from chronosdb.sched import GroupQueue

#: How long a member may hold more events than it has slots without finishing any.
_REVIEW_MS: Final = 100


class SlotKeeper:
    """Counts one partition's leases against the slots of a group's members."""

    def __init__(self, host: Host, queue: GroupQueue) -> None:
        self._host = host
        self._queue = queue
        #: By id: the members that hold events of this partition, their slots, and how many.
        self._holders: dict[int, tuple[Member, Slots, int]] = {}
        #: Whether the group enforces the slots.
        self.is_enforcing = False
        queue.watch_members(self._freed)

    def count(self, member: Member) -> None:
        """Count the leases that a member has just gained."""
        if (slots := member.slots) is None:
            return
        *_, counted = self._holders.pop(member.id, (0,))
        held = self._queue.in_flight(member.id)
        slots.add(held - counted)
        if held:
            self._holders[member.id] = member, slots, held
        if self.is_enforcing and slots.held > slots.least:
            self._host.agenda.after(_REVIEW_MS, self._review)

    def close(self) -> None:
        """Free the slots, because the group no longer delivers here."""
        self._queue.watch_members(None)
        self._host.agenda.cancel(self._review)
        holders, self._holders = self._holders, {}
        for member, slots, counted in holders.values():
            slots.add(-counted)
            member.wake()

    def _freed(self, member_id: int) -> None:
        """Free the slots of a member whose leases have ended, and wake the partitions that wait."""
        if (holder := self._holders.get(member_id)) is None:
            return
        member, slots, counted = holder
        held = self._queue.in_flight(member_id)
        if held >= counted:  # The ended leases were never counted.
            return
        slots.end(counted - held, self._host.clock.monotonic_ms())
        if held:
            self._holders[member_id] = member, slots, held
        else:
            del self._holders[member_id]
        if slots.is_limiting:
            member.wake()

    def _review(self) -> None:
        """Ask members to hand back the events that they will not start soon.

        A member that holds more than its declared slots, but is still quick, is checked again
        later.
        """
        now_ms = self._host.clock.monotonic_ms()
        for member, slots, counted in list(self._holders.values()):
            if not (self.is_enforcing and slots.applies):
                continue
            if slots.has_surplus(now_ms):
                member.take_back(self._host.partition, counted, Need.BUFFER)
            elif slots.held > slots.least:
                self._host.agenda.after(_REVIEW_MS, self._review)
