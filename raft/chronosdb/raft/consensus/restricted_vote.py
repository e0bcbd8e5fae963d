"""Rules for a voter that may have forgotten entries it acknowledged and votes it gave (pure).

Raft's safety rests on every two majorities sharing a voter that remembers. This voter may not, so it
takes its memory from the others, through the pre-vote messages that leaderless voters exchange anyway.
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

    def hear(self, peer: str, message: Message) -> None:
        """Note what a message reveals about its sender."""
        if message["type"] == "pre_vote":
            self._terms[peer] = message["term"] - 1
            self._logs[peer] = message["last_log_term"], message["last_log_index"]
        elif message["type"] in {"pre_vote_answer", "append_entries"}:
            self._terms[peer] = message["term"]

    def may_follow(self, term: int, others: Collection[str]) -> bool:
        """Tell whether a leader of `term` cannot have been deposed with a forgotten vote.

        Enough peers must have reported to include one from every majority. Any peer counts,
        because the voters named by an old journal may have been replaced since.
        """
        needed = len(others) // 2 + 1
        return len(self._terms) >= needed and term >= max(self._terms.values())

    def may_elect(self, term: int, log: tuple[int, int], others: Collection[str]) -> bool:
        """Tell whether a candidate has everything that any voter has, and `term` is unused."""
        return all(
            peer in self._logs and log >= self._logs[peer] and term > self._terms[peer]
            for peer in others
        )
