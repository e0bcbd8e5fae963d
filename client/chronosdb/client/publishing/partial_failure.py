"""The error of a `publish_many` call, which may have stored some of its events."""

from collections.abc import Iterable, Sequence
from typing import Final

from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    AuthError,
    ChronosError,
    Conflict,
    InvalidArgument,
    NotFound,
    Overloaded,
    Timeout,
)

#: The keys that `describe_failure` adds to an error's details. Each holds indices of events.
OUTCOME_KEYS: Final = ("stored", "duplicates", "unknown")
#: These errors guarantee that the request stored nothing.
REJECTIONS: Final = (AuthError, Conflict, InvalidArgument, NotFound, Overloaded)


def describe_failure(
    error: ChronosError,
    total: int,
    requests: Iterable[tuple[Sequence[int], m.Published | ChronosError | None]],
) -> ChronosError:
    """Return `error` extended to say which of the call's `total` events were stored.

    `requests` pairs the event indices of each request with its outcome: None if it was not sent.
    """
    stored: list[int] = []
    duplicates: list[int] = []
    unknown: list[int] = []
    for indices, outcome in requests:
        if isinstance(outcome, m.Published):
            stored += indices
            duplicates += (i for i, flag in zip(indices, outcome.duplicates, strict=False) if flag)
        elif outcome is not None and not isinstance(outcome, REJECTIONS):
            unknown += indices
    lists = map(sorted, (stored, duplicates, unknown))
    details = error.details | dict(zip(OUTCOME_KEYS, lists, strict=True))
    if not stored and len(unknown) in {0, total}:
        error.details = details
        return error
    message = f"{len(stored):,} of {total:,} events were stored"
    if unknown:
        message += f" and the outcome of {len(unknown):,} is unknown"
    # Callers rely on Overloaded to mean that nothing was stored.
    kind = Timeout if isinstance(error, Overloaded) else type(error)
    described = kind(f"{message}; one partition's batch failed: {error.message}", details=details)
    described.retryable = error.retryable
    return described
