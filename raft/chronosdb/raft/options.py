"""Raft settings. Times are in seconds, as in PySyncObj."""

from dataclasses import dataclass

from chronosdb.raft.limits import ENTRY_BYTES_MAX, RESULTS_PER_SESSION_MAX


@dataclass(frozen=True, slots=True)
class Options:
    """Raft timeouts and limits. The defaults suit a LAN and stalls of a few hundred ms."""

    #: The election timeout is chosen at random between these bounds.
    election_min_s: float = 1.0
    election_max_s: float = 2.0
    heartbeat_s: float = 0.2
    #: A leader steps down after this long without responses from a majority.
    leader_fallback_s: float = 2.0
    #: A snapshot is taken when the journal holds more entries than this ...
    compact_entries: int = 5_000
    #: ... or when the last one is that old and something was applied since.
    compact_interval_s: float = 3_600.0
    #: Bytes of entries in one message; a command always fits whole.
    batch_bytes: int = 1024 * 1024
    #: The limit on commands awaiting a result; more are refused.
    in_flight_max: int = RESULTS_PER_SESSION_MAX

    def __post_init__(self) -> None:
        assert 0 < 3 * self.heartbeat_s < self.election_min_s < self.election_max_s, self
        assert self.leader_fallback_s > self.heartbeat_s, self
        assert self.compact_entries >= 2, self
        assert self.compact_interval_s > 0, self
        # The library splits an oversized entry across messages incorrectly.
        assert self.batch_bytes > ENTRY_BYTES_MAX, self
        # Otherwise a retry after a leader change could find its result already evicted.
        assert 1 <= self.in_flight_max <= RESULTS_PER_SESSION_MAX, self
