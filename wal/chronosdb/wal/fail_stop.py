"""Stop writing after the first I/O error, because a retry could report success for lost data."""

from chronosdb.wal.errors import DiskFull, LogFailed


class FailStop:
    """Records a log's first write error and rejects later writes.

    As a context it guards a block of writes: any error except DiskFull fails the log permanently,
    and is raised as LogFailed.
    """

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

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: object
    ) -> None:
        if error is not None and not isinstance(error, DiskFull):
            raise self.fail(error) from error

    def fail(self, error: BaseException) -> LogFailed:
        """Fail the log permanently, and return the error to raise."""
        self.error = error
        return LogFailed(
            f"cannot write to log {self._directory}; it now rejects all writes: {error!r}"
        )
