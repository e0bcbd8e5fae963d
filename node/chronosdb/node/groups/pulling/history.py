"""Each worker's latest pull, so that its events can be taken back if the response was lost."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from chronosdb.node.peers.stateless_messages import Serial
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict

#: The lost events of a worker that has been forgotten wait for the ack timeout instead.
_WORKERS_MAX: Final = 10_000


class Taken(NamedTuple):
    """The leases of one frame, in the encoding of `Deliver`."""

    partition: int
    generation: int
    positions: memoryview
    attempts: memoryview


class PullHistory:
    """The numbered pulls of one group on one node."""

    def __init__(self) -> None:
        self._latest: OrderedDict[m.WorkerInfo, tuple[int, list[Taken]]] = OrderedDict()

    def begin(self, worker: m.WorkerInfo, serial: Serial) -> list[Taken]:
        """Return what the worker has not received. Raise Conflict if it has given this pull up."""
        number, taken = self._latest.get(worker, (0, []))
        if serial.number < number:
            raise Conflict(
                f"this worker has already sent serial {number}; count upwards, and use a new member"
                " at each start"
            )
        self._latest[worker] = serial.number, []
        self._latest.move_to_end(worker)
        if len(self._latest) > _WORKERS_MAX:
            self._latest.popitem(last=False)
        return taken if number > serial.received else []

    def record(self, worker: m.WorkerInfo, frames: Iterable[m.Deliver]) -> None:
        """Note the events of the pull that has just begun."""
        self._latest[worker][1].extend(
            Taken(one.partition, one.since_ms, one.positions, one.attempts) for one in frames
        )
