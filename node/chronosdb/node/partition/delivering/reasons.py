"""The reasons for which a lease ends without an ack; see `endings.py`."""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Final, NamedTuple

from chronosdb.node.partition.stored.records import Run


class Reason(StrEnum):
    """Why leases end. Metrics and log lines show the values in `REPEATING`."""

    #: The node knows that the events have not started.
    UNSTARTED = auto()
    NACKED = auto()
    #: The lease was neither settled nor renewed in time.
    TIMED_OUT = auto()
    #: The member has released a started event, or has left the group with it.
    INTERRUPTED = auto()
    #: An exception of the application has ended the subscription.
    CRASHED = auto()
    #: The connection has ended, and the member has not come back in time.
    WORKER_LOST = auto()
    #: A member has not reported the lease after a reconnect or a change of leader.
    UNREPORTED = auto()
    #: The node has closed the connection of a member that no longer answered.
    SILENT = auto()
    EVICTED = auto()
    RESET = auto()


#: The reasons for which a started job can run again.
REPEATING: Final = tuple(one for one in Reason if one is not Reason.UNSTARTED)


class HeldLeases(NamedTuple):
    """Some leases of one attempt."""

    runs: Sequence[Run]
    attempt: int
    #: No event is delivered again sooner. None means at once, or after a nack's usual backoff.
    delay_ms: int | None = None
    #: For a nack: whether it skips the remaining attempts.
    is_final: bool = False
