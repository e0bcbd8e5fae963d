"""A replicated cache of results, so that a retried command is not applied twice.

The cache changes only in log order and is part of every snapshot. When a client's oldest results
are evicted, their highest sequence number is kept; requests up to that number are rejected as
`stale`. The least recently active clients are evicted entirely.
"""

from dataclasses import dataclass, field
from typing import Any

from chronosdb.raft.limits import RESULTS_PER_SESSION_MAX, SESSIONS_MAX
from chronosdb.raft.machine.result import Result, Status


@dataclass(slots=True)
class _Session:
    #: Invariant: below every key of `results`.
    floor: int = 0
    #: Invariant: at most RESULTS_PER_SESSION_MAX entries.
    results: dict[int, Result] = field(default_factory=dict)


class Sessions:
    """The cached command results of all clients, used to deduplicate retries."""

    def __init__(self) -> None:
        #: Invariant: ordered by last use, the oldest first; at most SESSIONS_MAX.
        self._sessions: dict[str, _Session] = {}

    def cached_result(self, client_id: str, seq: int) -> Result | None:
        """Return a request's cached result, `stale` if it was evicted, or None if it is new."""
        session = self._sessions.get(client_id)
        if session is None:
            return None
        if seq <= session.floor:
            return Result(
                Status.STALE,
                (
                    f"the result of request {seq} has expired; only those after {session.floor} "
                    "are kept"
                ),
            )
        return session.results.get(seq)

    def remember(self, client_id: str, seq: int, result: Result) -> None:
        """Cache a new request's result, evicting old entries as needed."""
        session = self._sessions.pop(client_id, None) or _Session()
        assert seq > session.floor, (seq, session.floor)
        session.results[seq] = result
        if len(session.results) > RESULTS_PER_SESSION_MAX:
            session.floor = min(session.results)
            del session.results[session.floor]
        self._sessions[client_id] = session
        if len(self._sessions) > SESSIONS_MAX:
            del self._sessions[next(iter(self._sessions))]

    def to_plain(self) -> list[Any]:
        """Serialize each client's cached results for a snapshot, in order of last use."""
        return [
            [client_id, s.floor, [[seq, r.to_plain()] for seq, r in sorted(s.results.items())]]
            for client_id, s in self._sessions.items()
        ]

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Sessions:
        """Load the sessions from a snapshot."""
        sessions = cls()
        for client_id, floor, results in plain:
            known = {seq: Result.from_plain(result) for seq, result in results}
            sessions._sessions[client_id] = _Session(floor, known)
        return sessions
