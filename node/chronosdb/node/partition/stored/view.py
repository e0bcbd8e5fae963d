"""The interface of a view: one part of the state that a partition derives from its log."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import NamedTuple


class Cut(NamedTuple):
    """The point of the log at which a checkpoint is taken."""

    #: The views have applied exactly the records below this.
    lsn: int
    #: The lowest position that the log still holds.
    first_position: int = 0
    #: The ids of lower offsets have expired, unless their events are pending or ended recently.
    expired_offset: int = 0
    #: Where the dedup window begins.
    window_lsn: int = 0
    #: Whether expired ids must stay stored, because lookups of unfinished events need them.
    keeps_ids: bool = False


class Changes(NamedTuple):
    """What a checkpoint changes in a view's store. Its thread iterates each part once, in order."""

    puts: Iterable[tuple[bytes, bytes]] = ()
    #: Deleted atomically with the puts.
    deletes: Iterable[bytes] = ()
    #: Obsolete key ranges, deleted afterwards. A crash may leave some of their rows.
    stale: Iterable[tuple[bytes, bytes]] = ()


class View(ABC):
    """Holds recent changes in memory, and the rest in its own namespace of the store."""

    @abstractmethod
    def clear(self) -> None:
        """Drop everything that is held in memory, before the whole log is applied again."""

    @abstractmethod
    def load(self, lsn: int, /) -> None:
        """Continue from the checkpoint at `lsn`. Raises CorruptStateError or MsgspecError."""

    @abstractmethod
    def begin_checkpoint(self, cut: Cut, /) -> Changes:
        """Capture the changes since the last checkpoint, without reading the store."""

    def end_checkpoint(self) -> None:  # noqa: B027 - a view that is saved whole frees nothing
        """Free what the checkpoint has saved."""
