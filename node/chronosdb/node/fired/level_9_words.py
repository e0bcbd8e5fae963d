"""The coarser words for a job's status, which nodes and clients of feature level 9 expect."""

from typing import Final

from chronosdb.wire.choices import JobStatus

_ENDINGS: Final[dict[str, str]] = {
    "succeeded": "succeeded",
    "failed": "failed",
    "terminated": "failed",
    "retried": "retried",
}
_OUTCOMES: Final[dict[str, str]] = {
    **_ENDINGS,
    **{word: word for word in ("retrying", "expired", "skipped")},
    **dict.fromkeys(("waiting", "running", "lost"), "unfinished"),
    "cancelled": "withdrawn",
}


def ending_of(status: JobStatus) -> str | None:
    """Return the word for a story."""
    return _ENDINGS.get(status)


def outcome_of(status: JobStatus) -> str:
    """Return the word for a listing or a tally."""
    return _OUTCOMES.get(status, "finished")
