"""Pre-vote: a node checks that it could win an election before it starts one.

PySyncObj lacks this, so a partitioned node would return with a higher term and depose a healthy
leader. An election starts only if a majority of voters would grant their vote and have had no
recent leader contact. A pre-vote request changes no term and no vote.
"""

from collections.abc import Iterable

from chronosdb.raft.consensus.transport import Message


class PreVote:
    """A candidate's current pre-vote round."""

    def __init__(self) -> None:
        #: The proposed term, or None if no round is in progress.
        self._term: int | None = None
        self._granted: set[str] = set()

    def begin(self, node_id: str, term: int, last: tuple[int, int]) -> Message:
        """Start a round and return its request. `last` is the last entry's (index, term)."""
        self._term = term
        self._granted = {node_id}
        index, last_term = last
        return {
            "type": "pre_vote",
            "term": term,
            "last_log_index": index,
            "last_log_term": last_term,
        }

    def end(self) -> None:
        """End the round and ignore further responses."""
        self._term = None

    def is_won(self, peer: str, response: Message, voters: Iterable[str]) -> bool:
        """Count a response; return whether a majority has granted the pre-vote."""
        if response["asked"] != self._term or not response["granted"]:
            return False
        self._granted.add(peer)
        names = set(voters)
        return 2 * len(self._granted & names) > len(names)


def answer(
    request: Message, term: int, last: tuple[int, int], *, leader_is_active: bool
) -> Message:
    """Build the pre-vote response of a node in `term` whose log ends at `last` (index, term)."""
    index, last_term = last
    theirs = (request["last_log_term"], request["last_log_index"])
    granted = not leader_is_active and request["term"] > term and theirs >= (last_term, index)
    return {
        "type": "pre_vote_answer",
        "term": term,
        "asked": request["term"],
        "granted": granted,
    }
