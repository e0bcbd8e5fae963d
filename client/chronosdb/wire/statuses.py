"""The statuses of a job, and the transitions between them (guarantee I45).

A job is a fired event in one group. `node.fired.outcomes.status_of` decides its status, and
everything that shows or counts jobs goes by that function and this table. A test compares the table
with the one in the manual.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from chronosdb.wire.choices import JobStatus


class Meaning(NamedTuple):
    """One row of the table."""

    #: Whether a wait for the job's end returns.
    has_ended: bool
    #: The statuses that can come next, apart from a reset, an erasure or the loss of old records.
    becomes: tuple[JobStatus, ...] = ()


#: What a worker can say about a job that it has finished.
ENDINGS: Final[tuple[JobStatus, ...]] = (
    "succeeded",
    "failed",
    "retried",
    "ignored",
    "cancelled",
    "terminated",
    "expired",
)
#: A late ack or report can end any unfinished job, and a reset can skip it.
_ANY_END: Final[tuple[JobStatus, ...]] = (*ENDINGS, "skipped", "unknown")

#: In the order in which they need attention. If groups differ in a job's status, the first counts.
STATUSES: Final[Mapping[JobStatus, Meaning]] = {
    "failed": Meaning(True, ("retrying", "retried", "purged")),
    "lost": Meaning(True, ("running", "retrying", *ENDINGS)),
    "terminated": Meaning(True),
    "retrying": Meaning(False, ("running", *_ANY_END)),
    "purged": Meaning(True),
    "retried": Meaning(True),
    "expired": Meaning(True),
    "running": Meaning(False, ("waiting", "retrying", "lost", *_ANY_END)),
    "waiting": Meaning(False, ("running", "retrying", *_ANY_END)),
    "cancelled": Meaning(True),
    "succeeded": Meaning(True),
    "ignored": Meaning(True),
    "unknown": Meaning(True, ENDINGS),
    "skipped": Meaning(True),
}
#: The statuses that count as failures in metrics, alerts and listings.
FAILURES: Final[tuple[JobStatus, ...]] = ("failed", "lost")


def has_ended(status: JobStatus | None) -> bool:
    """Tell whether a job with this status has ended. That is not assumed of a later version's."""
    return status is not None and status in STATUSES and STATUSES[status].has_ended
