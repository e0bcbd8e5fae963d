"""Writes together the overdue calls that arrive when an outage ends.

Each client repeats its request in its own time. If the first replace or keep of a burst were
stored alone, its event would fire and start before the others arrived.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.wire import EventBatch
from chronosdb.wire.effects import UNTIL_STARTED

_GATHER_S: Final = 0.5
#: The ids and the calls that one gathering holds. Their connections account for the requests.
_IDS_MAX: Final = 100_000
_CALLS_MAX: Final = 4096


@dataclass(slots=True)
class _Gathering:
    ids: set[bytes] = field(default_factory=set)
    #: The time of each call, and the function that submits it.
    calls: list[tuple[int, Callable[[], None]]] = field(default_factory=list)
    ended: trio.Event = field(default_factory=trio.Event)


class Gatherings:
    """The calls that wait for others, by partition."""

    def __init__(self) -> None:
        self._open: dict[Partition, _Gathering] = {}

    async def submit(
        self, leader: Partition, batch: EventBatch, called_ms: int, submit: Callable[[], None]
    ) -> None:
        """Call `submit`, which must not raise, now or together with other calls that have waited."""
        gathering = self._open.get(leader)
        has_waited = called_ms not in {0, UNTIL_STARTED}
        if not has_waited or (gathering is None and not _is_overdue(leader, batch, called_ms)):
            self.make_way(leader, batch.blob)
            submit()
            return
        if gathering is None:
            gathering = self._open[leader] = _Gathering()
        gathering.ids.update(batch.ids())
        gathering.calls.append((called_ms, submit))
        try:
            if len(gathering.ids) < _IDS_MAX and len(gathering.calls) < _CALLS_MAX:
                with trio.move_on_after(_GATHER_S):
                    await gathering.ended.wait()
        finally:
            self._end(leader, gathering)

    def make_way(self, leader: Partition, blob: bytes | memoryview) -> None:
        """Submit the waiting calls now, if a later call has one of their ids."""
        gathering = self._open.get(leader)
        if gathering is not None and not gathering.ids.isdisjoint(EventBatch(blob).ids()):
            self._end(leader, gathering)

    def _end(self, leader: Partition, gathering: _Gathering) -> None:
        if not gathering.ended.is_set():
            del self._open[leader]
            gathering.ended.set()
            for _, submit in sorted(gathering.calls, key=itemgetter(0)):
                submit()


def _is_overdue(leader: Partition, batch: EventBatch, called_ms: int) -> bool:
    """Tell whether an event has come due while its call waited."""
    now_ms = leader.now_ms
    return any(called_ms < due_ms <= now_ms for due_ms in batch.due)
