"""Failures of buffered events that the application has not seen."""

from __future__ import annotations

from typing import Final

from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.client.runtime.log import log
from chronosdb.wire.errors import ChronosError

#: The number of failures whose message ids are kept. Further ones are only counted.
MAX_LISTED: Final = 100_000


class UnseenFailures:
    """The failed events since the last flush whose handles have not raised their errors."""

    def __init__(self) -> None:
        self._added = 0
        self._count = 0
        self._listed: dict[int, tuple[str | None, ChronosError]] = {}
        self._latest: tuple[str | None, ChronosError]

    def add(self, message_id: str | None, error: ChronosError) -> int:
        """Record a failure, and return its number for `remove`."""
        if self._count % MAX_LISTED == 0:
            log.warning("publishing the buffered event %r failed: %r", message_id, str(error))
        self._added += 1
        self._count += 1
        self._latest = message_id, error
        if len(self._listed) < MAX_LISTED:
            self._listed[self._added] = self._latest
        return self._added

    def remove(self, number: int) -> None:
        """Forget a failure that the application has seen. Call this at most once per number."""
        self._count -= 1
        self._listed.pop(number, None)

    def check(self) -> None:
        """Raise a summary of the failures, if any, with the type of the first one."""
        if not self._count:
            return
        message_id, first = next(iter(self._listed.values()), self._latest)
        error = to_error(to_failed(first))
        error.message = (
            f"publishing failed for {self._count:,} of the buffered events,"
            f" including {message_id!r}: {first.message}"
        )
        error.args = (error.message,)
        ids = [name for name, _ in self._listed.values()]
        error.details = {**first.details, "failed": self._count, "message_ids": ids}
        raise error
