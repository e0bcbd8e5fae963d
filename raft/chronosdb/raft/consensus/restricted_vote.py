"""Rules for a voter whose disk may have lost acknowledged entries or votes.

Raft assumes that a voter never forgets its term, vote or log. A voter restored from an old disk
image breaks that assumption. Such a voter therefore decides by its peers' terms and logs, which it
learns from their pre-vote messages.
"""

from collections.abc import Collection

from chronosdb.raft.consensus.transport import Message


class RestrictedVote:
    """Limits voting after a possible disk rollback, using the terms and logs that peers report."""

    def __init__(self) -> None:
        self._terms: dict[str, int] = {}
        #: (term, index) of each peer's last entry.
        self._logs: dict[str, tuple[int, int]] = {}

    def record_response(self, peer: str, message: Message) -> None:
        """Record the sender's term and last log entry, if the Raft message includes them."""
        if message["type"] == "pre_vote":
            self._terms[peer] = message["term"] - 1
            self._logs[peer] = message["last_log_term"], message["last_log_index"]
        elif message["type"] in {"pre_vote_answer", "append_entries"}:
            self._terms[peer] = message["term"]

    def may_follow(self, term: int, others: Collection[str]) -> bool:
        """Return whether this node, which may have forgotten its term, can accept a leader.

        Enough peers must have reported their terms, and no reported term may exceed the leader's.
        "Enough" is more than half the number of other voters. Reports from non-voters count too,
        because the local voter list may be outdated.
        """
        needed = len(others) // 2 + 1
        return len(self._terms) >= needed and term >= max(self._terms.values())

    def may_elect(self, term: int, log: tuple[int, int], others: Collection[str]) -> bool:
        """Return whether this node may vote for a candidate, judging by its peers' reports.

        Every other voter must have reported a term below the candidate's, and a log no newer than
        the candidate's. This node's own disk is not trusted, since it may be an old copy.
        """
        return all(
            peer in self._logs and log >= self._logs[peer] and term > self._terms[peer]
            for peer in others
        )
