"""The members that share a group's events, and the order in which they are sent some.

All partitions that deliver to the same members use one pool. No operation visits every member, so a
delivery costs the same in a group of any size.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from math import inf
from typing import Final

from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.slots import DECLARED

#: This many members are told at once that no events wait any more. The others learn it when they ask.
_TOLD_AT_ONCE: Final = 32
#: An event must be this much older than the one whose turn it is, to go first.
_OLDER_MS: Final = 100


class Pool:
    """All of a group's members on this node or, in an ordered group, one of them."""

    def __init__(self, members: Iterable[Member] = ()) -> None:
        #: By id.
        self.members: dict[int, Member] = {}
        #: The only member, if there is exactly one. Turns are not tracked then.
        self.sole: Member | None = None
        #: The members in the order of their turns, and the idle ones among them. Invariant: a
        #: member that has capacity is listed. Others are dropped when they come up.
        self._ready: OrderedDict[int, Member] = OrderedDict()
        self._idle: OrderedDict[int, Member] = OrderedDict()
        #: The polled members, by id. All pulls of a group share one.
        self.polled: dict[int, Member] = {}
        #: The callbacks of the partitions that wait for a member with capacity, each with the number
        #: of its turn, and the time since when its next event has waited.
        self._waiting: dict[Callable[[], None], tuple[int, float]] = {}
        #: The number of the latest turn, and how many turns were given back.
        self.turns = self.returned = 0
        #: The callbacks of those that have events to send, and of the members without windows, which
        #: hand their buffers back only for a member that asks.
        self._backlog: OrderedDict[Callable[[], None], None] = OrderedDict()
        #: The number of each partition, by its callback.
        self.numbers: dict[Callable[[], None], int] = {}
        #: The members with windows that were last told of no backlog, and of one.
        self._told: tuple[dict[int, Member], dict[int, Member]] = {}, {}
        #: How often a member has reported that it has finished events.
        self.finished = 0
        #: The number of the latest delivery, and of the latest that is known to have started.
        self.delivered = 0
        self.started = 0
        #: The members that may hold an event that runs alone, by id; see `isolation.py`.
        self.isolating: dict[int, Member] = {}
        for member in members:
            self.add(member)

    def add(self, member: Member) -> None:
        """Add a member, which calls `offer` from now on."""
        former, self.sole = self.sole, None if self.members else member
        self.members[member.id] = member
        if member.is_polled:
            self.polled[member.id] = member
        member.on_ready = self.offer
        self.note_backlog(member.wake, has_events=not member.has_windows)
        member.share(is_shared=self.sole is None)
        self.offer(member)
        if former is not None:
            former.share(is_shared=True)
            self.offer(former)

    def remove(self, member: Member) -> None:
        """Remove a member that has left its group."""
        member.on_ready = None
        del self.members[member.id]
        self._ready.pop(member.id, None)
        self._idle.pop(member.id, None)
        self.polled.pop(member.id, None)
        self.isolating.pop(member.id, None)
        for told in self._told:
            told.pop(member.id, None)
            if len(self.members) == 1:
                told.clear()
        self.forget(member.wake)
        self.sole = next(iter(self.members.values())) if len(self.members) == 1 else None
        if self.sole is not None:
            self.sole.share(is_shared=False)
            self.sole.wake()

    def offer(self, member: Member) -> None:
        """Note that a member may have capacity or be idle, and wake the waiting partitions.

        Partitions are served round robin, so that none starves. That alone would delay the events
        of a busy one, so every third delivery comes from the partition with the oldest event.
        """
        if self.sole is None:
            self._ready[member.id] = member
            if member.idle:
                self._idle[member.id] = member
            if member.id not in self._told[bool(self._backlog)]:
                self._tell(member)
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            line = sorted(waiting, key=waiting.__getitem__)
            if (self.delivered - self.returned) % 3 == 1:
                oldest = min(line, key=lambda wake: waiting[wake][1])
                if waiting[oldest][1] + _OLDER_MS < waiting[line[0]][1]:
                    oldest()
            for wake in line:
                wake()

    def when_ready(self, wake: Callable[[], None], turn: int = 0, since_ms: float = inf) -> None:
        """Call `wake` once, at the next `offer`."""
        self._waiting[wake] = turn, since_ms

    def forget(self, wake: Callable[[], None]) -> None:
        """Forget a partition that no longer delivers to these members."""
        self._waiting.pop(wake, None)
        self.numbers.pop(wake, None)
        self.note_backlog(wake, has_events=False)

    def first_in_backlog(self, accepts: Callable[[int], bool], *, takes_turn: bool) -> int | None:
        """Find a partition whose events wait. With `takes_turn`, it then goes behind the others."""
        for wake in self._backlog:
            if (partition := self.numbers.get(wake)) is not None and accepts(partition):
                if takes_turn:
                    self._backlog.move_to_end(wake)
                return partition
        return None

    def note_backlog(self, wake: Callable[[], None], *, has_events: bool) -> bool:
        """Note whether a partition's events wait, and return whether that is news."""
        if has_events == (wake in self._backlog):
            return False
        had_events = bool(self._backlog)
        (self._backlog.setdefault if has_events else self._backlog.pop)(wake)
        if had_events != bool(self._backlog):
            misled = self._told[had_events].values()
            for member in list(islice(misled, _TOLD_AT_ONCE if had_events else None)):
                self._tell(member)
        return True

    def _tell(self, member: Member) -> None:
        has_events = bool(self._backlog)
        self._told[not has_events].pop(member.id, None)
        if self.sole is None and member.slots is not None and member.slots.state is DECLARED:
            self._told[has_events][member.id] = member
            member.tell(has_events=has_events)

    def candidates(self) -> Iterator[Member]:
        """Yield the members that have capacity: first the idle ones, and then all in turn."""
        return chain(_able(self._idle, only_idle=True), _able(self._ready, only_idle=False))

    def idle(self, limit: int) -> list[Member]:
        """Return up to `limit` idle members that have capacity."""
        if (sole := self.sole) is not None:
            return [sole] if sole.idle and sole.capacity() > 0 else []
        return list(islice(_able(self._idle, only_idle=True), limit))

    def has_other(self, member: Member) -> bool:
        """Tell whether any member but this one has capacity, or would have for an event."""
        if any(other.watchers for other in self.polled.values()):
            return True
        return any(other is not member for other in self.candidates())

    def note_finished(self, member_id: int | None) -> None:
        """Record that a member has acked or nacked events."""
        self.finished += 1
        if member_id in self.members:
            self.members[member_id].go_on()

    def prefer(self, member: Member) -> None:
        """Move an idle member ahead of the others."""
        self._idle.move_to_end(member.id, last=False)

    def end_turn(self, member: Member) -> None:
        """Move a member that was sent events behind the others."""
        self._idle.pop(member.id, None)
        if member.id in self._ready:
            self._ready.move_to_end(member.id)


def _able(queue: OrderedDict[int, Member], *, only_idle: bool) -> Iterator[Member]:
    """Yield a queue's members that have capacity, and drop those without it on the way.

    A dropped member returns with its next `offer`. A polled member makes no offers, and so is kept.
    The queue is copied in growing batches, because most callers need only the first member.
    """
    kept = 0
    while batch := list(islice(queue.values(), kept, 2 * kept + 1)):
        for member in batch:
            if (member.idle or not only_idle) and member.capacity() > 0:
                kept += 1
                yield member
            elif member.is_polled:
                kept += 1
            else:
                del queue[member.id]
