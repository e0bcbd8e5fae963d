"""Node-wide replication settings."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ReplicationOptions:
    """Limits on follower lag, catch-up rate and append size."""

    #: A replica that lags for this long leaves the ISR.
    lag_max_ms: int = 5_000
    #: Rate limit per node for replicas outside the ISR; 0: unlimited.
    catch_up_bytes_per_s: int = 0
    #: Approximate size limit of one append request.
    append_bytes: int = 1024 * 1024
    #: A record larger than this is sent in pieces.
    piece_bytes: int = 2 * 1024 * 1024
