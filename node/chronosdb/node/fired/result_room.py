"""Lets jobs' results use a part of a full disk's reserve, as their acks do (I16).

Only ended jobs can be deleted, so a backlog that has filled the disk must be able to end. But results
can be far larger than acks, and must leave room for those, for firing and for retention's own records.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

from chronosdb.common.advice import SEE_STATUS
from chronosdb.node.partition.writing.effect_room import room_in
from chronosdb.wal import Log
from chronosdb.wire.errors import Overloaded

#: The longest result that counts as small, in characters.
_SMALL: Final = 4096
#: The shares of the logs' reserve that small and large results leave. One task's large results thus
#: cannot keep the jobs of other tasks from ending.
_LEFT_BY_SMALL: Final = 1 / 4
_LEFT_BY_LARGE: Final = 1 / 2


class ResultRoom:
    """The disk space for the results of all partitions of a node."""

    def __init__(self) -> None:
        #: The size of the results that are admitted, and may not be on the disk yet.
        self._writing_bytes = 0

    @contextmanager
    def taken(self, log: Log, results: Collection[str]) -> Iterator[None]:
        """Hold the room for some results while they are written. Raises Overloaded if there is none."""
        nbytes = sum(len(one) if one.isascii() else len(one.encode()) for one in results)
        if nbytes and self._writing_bytes + nbytes > _room(log, max(map(len, results))):
            raise Overloaded(f"no disk space for a job's result; {SEE_STATUS}")
        self._writing_bytes += nbytes
        try:
            yield
        finally:
            self._writing_bytes -= nbytes


def _room(log: Log, longest: int) -> float:
    return room_in(log, _LEFT_BY_SMALL if longest <= _SMALL else _LEFT_BY_LARGE)
