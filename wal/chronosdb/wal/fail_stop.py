"""Stop writing after the first I/O error, because a retry could report success for lost data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from chronosdb.wal.errors import DiskFull, LogFailed

if TYPE_CHECKING:
    from contextlib import AbstractContextManager


class FailStop:
    """Records a log's first write error and rejects later writes."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        # Invariant: once set it stays set.
        self.error: BaseException | None = None

    def check(self) -> None:
        """Raise LogFailed if a write has failed."""
        if self.error is not None:
            raise LogFailed(
                f"log {self._directory} rejects all writes after an earlier error: {self.error!r}"
            ) from self.error

    def watch(self) -> AbstractContextManager[None, None]:
        """Guard a block of writes: any error except DiskFull fails the log permanently.

        Raises:
            LogFailed: wraps the error.
        """
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: object
    ) -> None:
        if error is not None and not isinstance(error, DiskFull):
            self.error = error
            raise LogFailed(
                f"cannot write to log {self._directory}; it now rejects all writes: {error!r}"
            ) from error
