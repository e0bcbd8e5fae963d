"""The Raft voter set and the rule for changing it.

Each change is checked twice: by `membership.py` when it is appended to the Raft log, and by the
state machine when it commits. The two always agree, because the check depends only on earlier
changes in the log.
"""

from dataclasses import dataclass

from chronosdb.raft.limits import VOTERS_MAX
from chronosdb.raft.machine.commands import ChangeVoters
from chronosdb.raft.machine.names import name_problem


@dataclass(frozen=True, slots=True)
class Voters:
    """The voters from log entry `index` on. Index 0 denotes the bootstrap configuration."""

    index: int
    #: Sorted. Empty in the state machine until the first change is applied.
    names: tuple[str, ...]


def change_problem(current: Voters, change: ChangeVoters) -> str | None:
    """Return why a voter change cannot be applied to the `current` voters, or None if it can."""
    if change.base != current.index:
        return (
            f"the voter change is based on entry {change.base}, but the latest is {current.index}"
        )
    if not 1 <= len(change.voters) <= VOTERS_MAX:
        return f"a cluster must have 1 to {VOTERS_MAX} voters, not {len(change.voters)}"
    if list(change.voters) != sorted(set(change.voters)):
        return "the voters must be sorted, each named once"
    for name in change.voters:
        problem = name_problem("node", name)
        if problem:
            return problem
    # Majorities are only guaranteed to overlap if the voter sets differ by one node. The first
    # change records the bootstrap voters, and the leader validates it.
    if current.index and len(set(current.names) ^ set(change.voters)) > 1:
        return f"voters must change one at a time; current voters: {', '.join(current.names)}"
    return None
