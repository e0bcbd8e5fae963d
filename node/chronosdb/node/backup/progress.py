"""The progress reporting interface of backup and restore."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TypeAlias

#: Called with the bytes done since the last call, and the name of the current object.
Advance: TypeAlias = Callable[[int, str], None]
#: Opens a progress bar, given its title and its total in bytes.
Progress: TypeAlias = Callable[[str, int], AbstractContextManager[Advance]]


def no_progress(_title: str, _total: int) -> AbstractContextManager[Advance]:
    """Return a progress reporter that shows nothing."""
    return nullcontext(lambda _nbytes, _name: None)
