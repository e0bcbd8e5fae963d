"""What each mode of a group means for its deliveries."""

from typing import Final, NamedTuple

from chronosdb.sched import FairQueue, GroupQueue, KeyedQueue


class Rules(NamedTuple):
    """The rules of one mode."""

    queue: type[GroupQueue] = GroupQueue
    #: One member at a time gets the partition, and no event may overtake another.
    is_ordered: bool = False
    #: An event in a buffer would hold up its key or start out of turn; see `slots.py`.
    enforces_slots: bool = False
    #: A key's next event waits until the ack of the one before is committed.
    awaits_commits: bool = False


RULES: Final = {
    "shared": Rules(),
    "kafka": Rules(),
    "ordered": Rules(is_ordered=True),
    "keyed": Rules(KeyedQueue, enforces_slots=True, awaits_commits=True),
    "fair": Rules(FairQueue, enforces_slots=True),
}
