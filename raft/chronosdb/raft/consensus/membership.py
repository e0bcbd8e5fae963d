"""Tracking the voter set in the Raft log. The latest change applies even before it commits."""

from collections.abc import Iterable

from chronosdb.raft.consensus import codec
from chronosdb.raft.consensus.messages import COMMAND_KIND
from chronosdb.raft.disk.record import Entry
from chronosdb.raft.errors import UnsupportedCommandError
from chronosdb.raft.machine.commands import ChangeVoters
from chronosdb.raft.machine.encoding import CHANGE_VOTERS_MARK, decode
from chronosdb.raft.machine.voters import Voters, change_problem


class Membership:
    """The history of voter sets in the local log."""

    def __init__(self, base: Voters, entries: Iterable[Entry] = ()) -> None:
        #: Invariant: not empty; indexes increase; each set is a valid change of the previous one.
        self._history = [base]
        for entry in entries:
            self.append(entry)

    @property
    def current(self) -> Voters:
        """The current voters."""
        return self._history[-1]

    def as_of(self, index: int) -> Voters:
        """Return the voters as of log `index`, which must not precede the snapshot."""
        return next(voters for voters in reversed(self._history) if voters.index <= index)

    def append(self, entry: Entry) -> None:
        """Update the voter set if an appended Raft log entry holds a new, valid voter change."""
        if entry.idx <= self.current.index:
            return
        change = _change_in(entry.command)
        if change is not None and change_problem(self.current, change) is None:
            self._history.append(Voters(entry.idx, change.voters))

    def truncate_from(self, index: int) -> None:
        """Undo the voter changes from log `index` on."""
        while self.current.index >= index and len(self._history) > 1:
            self._history.pop()

    def restart(self, base: Voters) -> None:
        """Reset the history to the voters of an installed snapshot."""
        self._history = [base]


def _change_in(command: bytes) -> ChangeVoters | None:
    if CHANGE_VOTERS_MARK not in command:
        return None  # Avoid decoding the vast majority of entries.
    if command[0] != COMMAND_KIND:
        return None
    _, (blob,) = codec.loads(command[1:])
    try:
        found = decode(blob).command
    except UnsupportedCommandError:
        return None
    return found if isinstance(found, ChangeVoters) else None
