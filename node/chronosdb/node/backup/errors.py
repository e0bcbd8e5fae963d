"""Errors of backup, restore and recovery."""


class BackupError(Exception):
    """A backup, restore or recovery failed. The message gives the cause and the remedy."""


class CorruptBackup(BackupError):
    """A file of a backup is missing or does not hold what was written."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"backup file {path} is damaged: {reason}")
        self.path = path
        self.reason = reason


class IncompleteBackup(CorruptBackup):
    """A backup's files are intact, but it lacks partitions. The rest can be restored."""

    def __init__(self, path: str, missing: str) -> None:
        super().__init__(path, f"it was taken during a split, and lacks the events of {missing}")

    def __str__(self) -> str:
        return f"backup {self.path} is incomplete: {self.reason}"
