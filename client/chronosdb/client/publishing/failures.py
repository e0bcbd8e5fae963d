"""Failures of buffered events that the application has not seen.

A failure is *seen* once its `Sent` handle has raised it. The others are raised by a flush or when
the client closes. If that is too late, they are reported as a warning when a handle is garbage
collected.
"""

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
#: The number of finished publishers whose failures a client keeps.
_MAX_LEFT: Final = 100
_REMEDY: Final = "; read each handle, or use publisher(strict=True)"


class UnseenFailures:
    """The failed events since the last flush whose handles have not raised their errors."""

    def __init__(self) -> None:
        self._added = 0
        self._count = 0
        self._listed: dict[int, tuple[str | None, ChronosError]] = {}
        self._latest: tuple[str | None, ChronosError]
        #: Whether one of the handles is gone, so that the application can no longer see its error.
        self.has_discarded = False
        #: Whether to warn when a handle is dropped: no flush will follow, and nothing was reported
        #: yet.
        self._must_warn = False
        self._was_checked = False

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

    @property
    def are_ignored(self) -> bool:
        """Whether there are failures, and the application has seen none of them."""
        return 0 < self._count == self._added and not self._was_checked

    def close(self) -> None:
        """Note that no flush will follow, so that dropping an unseen failure's handle warns."""
        self._must_warn = True

    def check(self, remedy: str = "") -> None:
        """Raise one error that sums up the unseen failures, if any. It has the first one's type."""
        self._must_warn = False
        self._was_checked = True
        if self._count:
            raise self._summary(remedy)

    def _remove(self, number: int, detach: Callable[[], object]) -> None:
        detach()
        self._count -= 1
        self._listed.pop(number, None)

    def _discard(self) -> None:
        """Note that the handle of an unseen failure was garbage collected, and warn if needed.

        This is a finalizer, so it can run in any thread, at the latest when the process exits.
        """
        self.has_discarded = True
        if self._must_warn:
            self._must_warn = False
            message = self._summary(_REMEDY).message
            log.error("%r", message)
            warnings.warn(message, RuntimeWarning, stacklevel=1)

    def _summary(self, remedy: str) -> ChronosError:
        listed = list(self._listed.values())
        message_id, first = next(iter(listed), self._latest)
        error = to_error(to_failed(first))
        error.message = (
            f"publishing failed for {self._count:,} of the buffered events,"
            f" including {message_id!r}: {first.message}{remedy}"
        )
        error.args = (error.message,)
        ids = [name for name, _ in listed]
        error.details = {**first.details, "failed": self._count, "message_ids": ids}
        return error


class LeftFailures:
    """The unseen failures of a client's finished publishers.

    The application may still read them from its handles. Otherwise closing the client raises them.
    """

    def __init__(self) -> None:
        self._left: list[UnseenFailures] = []

    def add(self, failures: UnseenFailures) -> None:
        """Remember a publisher's failures until the application sees one of them."""
        if failures.are_ignored:
            self._left = [*(one for one in self._left[-_MAX_LEFT:] if one.are_ignored), failures]

    def check(self) -> None:
        """Raise the failures of the first publisher that the application has ignored, if any."""
        left, self._left = self._left, []
        for failures in left:
            if failures.are_ignored:
                failures.check(_REMEDY)
