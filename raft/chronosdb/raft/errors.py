"""Errors of the metadata layer. An applied command reports failure in its `Result` instead."""


class RaftError(Exception):
    """Base of all errors of the metadata layer."""


class RefusedError(RaftError):
    """The command was not applied and never will be."""


class NotLeadingError(RefusedError):
    """This node is not an established Raft leader. Retry at `leader`, if it is known."""

    def __init__(self, why: str, leader: str | None = None) -> None:
        super().__init__(why)
        self.leader = leader


class OutcomeUnknownError(RaftError):
    """The command may or may not be applied: retry it under the *same* request id."""


class MetadataFailedError(RaftError):
    """An error (see `__cause__`) has stopped this node's Raft replica. Restart the process."""


class JournalFullError(OSError):
    """An append found no disk space. Unlike a failed fsync, it can safely be repeated."""


class StorageCorruptError(RaftError):
    """A metadata file is corrupt or missing; nothing was changed on disk."""


class BadMessageError(RaftError):
    """A peer sent an invalid Raft message. Close its connection."""


class UnsupportedCommandError(RaftError):
    """This version cannot decode a metadata command, so its result is `unsupported`."""
