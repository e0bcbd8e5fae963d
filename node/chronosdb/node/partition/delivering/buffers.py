"""Counts what each worker holds of one partition, and takes back what it does not start (I30, I34).

A worker with a window hands its surplus back by itself. For any other, the count does not tell
whether it will start its events: its handlers may have turned slow, or be busy with other topics or
nodes. So this goes by how long they have waited, and whether there is a better place for them:

- A delivery that was sent after them has started.
- Another member has room.
- The worker holds more than its slots, and some member has finished an event meanwhile.

A worker that has stopped finishing events then *rests*, so that it is not sent the same ones again.
The rest ends as soon as it starts or finishes an event, or is idle. But it may do none of that in
this group, because it has none of its events. So after a while it is sent one.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.isolation import is_making_room
from chronosdb.node.partition.delivering.members import Member, Need
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.slots import PROBING, RESTING, Slots
from chronosdb.sched import GroupQueue

#: How long a delivery may wait. One delivery of a member is watched at a time, so the next one can
#: wait twice as long.
_WAIT_MS: Final = 450
_REVIEW_MS: Final = 50
#: How long a member whose slots are enforced may hold more events without finishing any.
_SURPLUS_MS: Final = 100
#: An event goes back and forth between stuck members that have no windows. At a fixed pace, it could
#: miss each of them whenever that finishes a job. So successive deliveries stay for these times.
_STUCK_WAITS_MS: Final = (150, 450, 250, 350, 200, 450, 300)


class _Delivery(NamedTuple):
    """A delivery's time, its number in the pool, and `Member.sent` and `Pool.finished` after it."""

    at_ms: int
    number: int
    sent: int
    finished: int


@dataclass(slots=True)
class _Buffer:
    """A member that may have unstarted events of this partition."""

    member: Member
    slots: Slots
    watched: _Delivery
    latest: _Delivery
    #: The number of events that followed the watched delivery.
    later: int = 0


class _Rest(NamedTuple):
    member: Member
    slots: Slots
    since_ms: int
    #: The partition's count of sent events at which other members have the returned ones.
    until_sent: int


class Buffers:
    """The events of one partition in the buffers of a group's workers."""

    def __init__(self, host: Host, queue: GroupQueue, pool: Pool) -> None:
        self._host = host
        self._queue = queue
        self._pool = pool
        self._sent = 0
        #: All by the member's id. The first has how many events it holds here.
        self._counts: dict[int, tuple[Member, Slots, int]] = {}
        self._buffers: dict[int, _Buffer] = {}
        self._rests: dict[int, _Rest] = {}
        queue.watch_members(self._freed)

    def count(self, member: Member, slots: Slots) -> None:
        """Count the leases that a member has just gained against its slots."""
        *_, counted = self._counts.pop(member.id, (0,))
        held = self._queue.in_flight(member.id)
        slots.add(held - counted)
        if held:
            self._counts[member.id] = member, slots, held
        if slots.may_have_surplus:
            self._host.agenda.after(_SURPLUS_MS, self._review_surplus)

    def add(self, member: Member, count: int) -> None:
        """Record that a member was sent `count` events."""
        self._sent += count
        pool = self._pool
        pool.delivered += 1
        if member.slots is None:  # It does not say when it starts them.
            pool.started = pool.delivered
            return
        now_ms = self._host.clock.monotonic_ms()
        delivery = _Delivery(now_ms, pool.delivered, member.sent, pool.finished)
        if (buffer := self._buffers.get(member.id)) is None:
            self._buffers[member.id] = _Buffer(member, member.slots, delivery, delivery)
            self._schedule()
        else:
            buffer.latest = delivery
            buffer.later += count

    def watch_again(self, member: Member) -> None:
        """Note that a member has retracted an announcement, whose events were taken as started."""
        if member.id not in self._buffers and self._queue.in_flight(member.id):
            self.add(member, 0)

    def remove(self, member: Member) -> None:
        """Forget a member that has left the group."""
        self._buffers.pop(member.id, None)
        self._rests.pop(member.id, None)

    def set_pool(self, pool: Pool) -> None:
        """Note that the group's members have changed."""
        self._pool = pool
        if len(pool.members) == 2:  # An only member may have held its events for a long time.
            self._review()
        self._schedule()

    def close(self) -> None:
        """Free the slots and end the rests, because the group no longer delivers here."""
        self._queue.watch_members(None)
        self._host.agenda.cancel(self._review)
        self._host.agenda.cancel(self._review_surplus)
        for member, slots, counted in self._counts.values():
            slots.add(-counted)
            member.wake()
        for rest in self._rests.values():
            rest.member.go_on()

    def _freed(self, member_id: int) -> None:
        """Free the slots of a member whose leases have ended, and wake the partitions that wait."""
        if member_id not in self._counts:
            return
        member, slots, counted = self._counts[member_id]
        held = self._queue.in_flight(member_id)
        if held >= counted:  # The ended leases were never counted.
            return
        slots.end(counted - held, self._host.clock.monotonic_ms())
        self._counts[member_id] = member, slots, held
        if not held:
            del self._counts[member_id]
        if slots.is_limiting:
            member.wake()

    def _review_surplus(self) -> None:
        """Take back what exceeds enforced slots. A member that is still quick is checked again."""
        for member, slots, counted in list(self._counts.values()):
            if slots.has_surplus(self._host.clock.monotonic_ms()):
                slots.distrust()
                member.take_back(self._host.partition, counted, Need.BUFFER)
            elif slots.may_have_surplus:
                self._host.agenda.after(_SURPLUS_MS, self._review_surplus)

    def _schedule(self) -> None:
        if self._rests or (self._buffers and len(self._pool.members) > 1):
            self._host.agenda.after(_REVIEW_MS, self._review, _REVIEW_MS)

    def _review(self) -> None:
        now_ms = self._host.clock.monotonic_ms()
        for rest in list(self._rests.values()):
            self._review_rest(rest, now_ms)
        for buffer in list(self._buffers.values()) if len(self._pool.members) > 1 else ():
            self._review_buffer(buffer, now_ms)
        self._schedule()

    def _review_buffer(self, buffer: _Buffer, now_ms: int) -> None:
        """Take a member's events back if they are being overtaken; forget it once it has none."""
        member = buffer.member
        slots = buffer.slots
        pool = self._pool
        held = self._queue.in_flight(member.id)
        if not held or member.has_started(buffer.latest.sent):
            pool.started = max(pool.started, buffer.latest.number)
            del self._buffers[member.id]
            return
        if held <= buffer.later or member.has_started(buffer.watched.sent):
            pool.started = max(pool.started, buffer.watched.number)
            buffer.watched = buffer.latest
            buffer.later = 0
        watched = buffer.watched
        waits_ms = _STUCK_WAITS_MS if slots.state is PROBING else (_WAIT_MS,)
        wait_ms = waits_ms[watched.number % len(waits_ms)]
        if now_ms < watched.at_ms + wait_ms or is_making_room(pool, member):
            return
        if (
            pool.started > watched.number
            or (slots.held > slots.least and pool.finished > watched.finished)
            or pool.has_other(member)
        ):
            self._take_back(buffer, held, now_ms)

    def _take_back(self, buffer: _Buffer, held: int, now_ms: int) -> None:
        """Take a member's buffer, but leave a quick member enough to go on with."""
        member = buffer.member
        slots = buffer.slots
        if halvings := slots.measure_again(now_ms):
            buffer.watched = buffer.latest = buffer.latest._replace(at_ms=now_ms)
            buffer.later = 0
            for _ in range(halvings):
                member.take_back(self._host.partition, held, Need.HALF)
        else:
            del self._buffers[member.id]
            slots.rest()
            self._rests[member.id] = _Rest(member, slots, now_ms, self._sent + held)
            member.take_back(self._host.partition, held, Need.BUFFER)

    def _review_rest(self, rest: _Rest, now_ms: int) -> None:
        """Let a member have one more event, if its rest is over.

        A member that runs none of the group's events cannot report that it has finished one. So it
        rests only until other members have what it has returned.
        """
        member, slots, since_ms, until_sent = rest
        if slots.state is RESTING:
            has_rested = now_ms >= since_ms + slots.rest_ms
            if not (has_rested or (self._sent >= until_sent and not slots.held)):
                return
            slots.probe(has_rested=has_rested)
            member.wake()
        del self._rests[member.id]
