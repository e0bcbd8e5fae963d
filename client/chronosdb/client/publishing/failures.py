"""Failures of buffered events that the application has not seen."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable
from functools import partial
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
        #: Whether one of the handles is gone, so that the application can no longer see its error.
        self.has_discarded = False
        #: Whether no flush will raise the failures, and nothing has reported them yet.
        self._must_warn = False

    def add(
        self, handle: object, message_id: str | None, error: ChronosError
    ) -> Callable[[], None]:
        """Record a failure. Call the returned function once if the application sees it."""
        if self._count % MAX_LISTED == 0:
            log.warning("publishing the buffered event %r failed: %r", message_id, str(error))
        self._added += 1
        self._count += 1
        self._latest = message_id, error
        if len(self._listed) < MAX_LISTED:
            self._listed[self._added] = self._latest
        return partial(self._remove, self._added, weakref.finalize(handle, self._discard).detach)

    def close(self) -> None:
        """Warn from now on if a handle is discarded with an unseen error, because no flush follows."""
        self._must_warn = True

    def check(self) -> None:
        """Raise a summary of the failures, if any, with the type of the first one."""
        self._must_warn = False
        if self._count:
            raise self._summary()

    def _remove(self, number: int, detach: Callable[[], object]) -> None:
        detach()
        self._count -= 1
        self._listed.pop(number, None)

    def _discard(self) -> None:
        """Note that a handle is gone. Runs in any thread, at the latest when the process exits."""
        self.has_discarded = True
        if self._must_warn:
            self._must_warn = False
            message = f"{self._summary().message}; read each handle, or call flush() in the block"
            warnings.warn(message, RuntimeWarning, stacklevel=1)

    def _summary(self) -> ChronosError:
        listed = list(self._listed.values())
        message_id, first = next(iter(listed), self._latest)
        error = to_error(to_failed(first))
        error.message = (
            f"publishing failed for {self._count:,} of the buffered events,"
            f" including {message_id!r}: {first.message}"
        )
        error.args = (error.message,)
        ids = [name for name, _ in listed]
        error.details = {**first.details, "failed": self._count, "message_ids": ids}
        return error
