"""The one answer to whether a group may be sent events now, and if not, why."""

from collections.abc import Callable
from enum import StrEnum

from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.members import PARENT


class Hold(StrEnum):
    """A reason for which a group gets no events. An event's story shows the value."""

    #: The node may no longer lead the partition, or is handing it over.
    LEADER = "leader"
    SPLIT = "split"
    #: Events are being taken back from its members, to be withdrawn.
    WITHDRAWAL = "withdrawal"
    #: Too many of its dead letters are not stored yet.
    DEAD_LETTERS = "dead_letters"
    #: Members may still be running events from a former leader.
    GRACE = "grace"
    #: Later events would overtake those that an ordered group's member has to finish or return.
    ORDER = "order"
    PAUSE = "pause"
    #: It has reached its `rate` or `concurrency`.
    LIMIT = "limit"
    #: Its expired events are being skipped.
    SWEEP = "sweep"


class Holds:
    """The holds on one partition's groups.

    Ending a hold must also wake the dispatcher. `may_send` is false while another node may lead.
    """

    def __init__(self, may_send: Callable[[], bool]) -> None:
        self.may_send = may_send
        #: The number of handovers in progress.
        self.handovers = 0
        self.is_splitting = False
        #: The names of the groups that are held for a withdrawal.
        self.withdrawing: set[str] = set()

    def of(self, group: Group) -> Hold | None:
        """Return why a group gets no events now, or None if it may get some."""
        return Hold.LEADER if self.handovers or not self.may_send() else self.as_leader(group)

    def as_leader(self, group: Group) -> Hold | None:
        """Do as `of`, for a caller that has just checked that this node leads."""
        hold = None
        if self.is_splitting:
            hold = Hold.SPLIT
        elif group.name in self.withdrawing:
            hold = Hold.WITHDRAWAL
        elif group.has_letter_backlog:
            hold = Hold.DEAD_LETTERS
        elif group.queue.withheld.count and group.rules.is_ordered:
            hold = Hold.GRACE
        elif (group.former and group.awaits_former()) or (
            group.saved.loans and group.rules.is_ordered and group.queue.in_flight(PARENT)
        ):
            hold = Hold.ORDER
        elif group.is_sweeping:
            hold = Hold.SWEEP
        elif group.regulator is not None and group.regulator.is_shut:
            hold = Hold.PAUSE if group.regulator.paused else Hold.LIMIT
        return hold
