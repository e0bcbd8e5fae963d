"""Rules for a voter whose disk may have lost acknowledged entries or votes.

Raft is safe because any two majorities share a voter that remembers its state. A rolled-back voter
relies on its peers' state instead, which it learns from their pre-vote messages.
"""

from __future__ import annotations

from collections.abc import Collection

from chronosdb.raft.consensus.transport import Message


class RestrictedVote:
    """The terms and log ends that peers have reported since this node started."""

    def __init__(self) -> None:
        self._terms: dict[str, int] = {}
        #: (term, index) of each peer's last entry.
        self._logs: dict[str, tuple[int, int]] = {}

    def record_response(self, peer: str, message: Message) -> None:
        """Record the sender's term and log end, if the message reveals them."""
        if message["type"] == "pre_vote":
            self._terms[peer] = message["term"] - 1
            self._logs[peer] = message["last_log_term"], message["last_log_index"]
        elif message["type"] in {"pre_vote_answer", "append_entries"}:
            self._terms[peer] = message["term"]

    def may_follow(self, term: int, others: Collection[str]) -> bool:
        """Return whether a leader of `term` is safe to follow despite any forgotten vote.

        Enough peers must have reported to include one from every majority. Any peer counts, because
        the voters named by an old journal may have been replaced since.
        """
        needed = len(others) // 2 + 1
        return len(self._terms) >= needed and term >= max(self._terms.values())

    def may_elect(self, term: int, log: tuple[int, int], others: Collection[str]) -> bool:
        """Return whether a candidate's log is as current as every voter's, and `term` is unused."""
        return all(
            peer in self._logs and log >= self._logs[peer] and term > self._terms[peer]
            for peer in others
        )
