"""The subscription that all pulling clients of a group share, and which of them has each event."""

from collections import defaultdict
from collections.abc import Callable
from typing import Final, override

import trio

from chronosdb.node.groups.subscription import Holdings, Subscription
from chronosdb.node.partition.delivering.members import Need
from chronosdb.node.partition.views.roster import PULLERS
from chronosdb.sched import RunSet
from chronosdb.wire import messages as m

#: The entries of ended leases that a partition may have, beyond as many as there are leases.
_STALE_MAX: Final = 1024
_ALL_POSITIONS: Final = (0, 2**62)
#: A cooperative worker starts or releases an event within 200 ms. The rest is for the network.
_BUFFERED_S: Final = 0.7


class PullSubscription(Subscription):
    """A member whose events go to many processes. It keeps their names for stories."""

    def __init__(
        self,
        member_id: int,
        request: m.Subscribe,
        send: Callable[[m.Message], None],
        has_capacity: Callable[[], bool],
        monotonic_ms: Callable[[], int],
    ) -> None:
        super().__init__(member_id, request, "http", send, has_capacity, monotonic_ms=monotonic_ms)
        self.entry = PULLERS
        self.is_polled = True
        #: The process whose pull is taking events.
        self.puller: m.WorkerInfo | None = None
        #: The process that last pulled an event, by partition and position.
        self._holders = defaultdict[int, dict[int, m.WorkerInfo]](dict)
        #: The number of events that were delivered since `forget_ended` last looked.
        self._delivered = 0
        #: When no worker has an event of a partition in its buffer any more.
        self._emptied_s: dict[int, float] = {}
        #: The same, for the events that were sent before the last `take_back`.
        self._taken_back_s: dict[int, float] = {}

    @override
    def take_back(self, partition: int, held: int, need: Need) -> None:
        """Nobody can ask these workers, but they empty their buffers by themselves."""
        if need is Need.ALL and partition in self._emptied_s:
            self._taken_back_s[partition] = self._emptied_s[partition]

    @override
    async def inquire(self, partition: int) -> Holdings:
        if partition in self._taken_back_s:
            await trio.sleep_until(self._taken_back_s[partition])
        return Holdings(RunSet(), {})

    @override
    def holder(self, partition: int, position: int) -> m.WorkerInfo:
        return self._holders[partition].get(position, self.worker)

    @override
    def deliver(self, message: m.Deliver, count: int) -> None:
        holders = self._holders[message.partition]
        holders.update(dict.fromkeys(message.positions.cast("q"), self.puller or self.worker))
        if self.cooperative:
            self._emptied_s[message.partition] = trio.current_time() + _BUFFERED_S
        self._delivered += count
        super().deliver(message, count)

    def pulled_by_others(
        self, partition: int, positions: list[int], worker: m.WorkerInfo | None
    ) -> set[int]:
        """Return the positions that another named process than `worker` has last pulled."""
        if worker is None:
            return set()
        holders = self._holders[partition]
        own = (worker, self.worker)
        return {at for at in positions if holders.get(at, worker) not in own}

    def set_holder(self, partition: int, position: int, worker: m.WorkerInfo | None) -> None:
        """Record the process that has resumed a lease."""
        self._holders[partition][position] = worker or self.worker

    def forget_ended(self) -> None:
        """Drop the names of ended leases, once they outnumber the others."""
        if self._delivered < _STALE_MAX:
            return
        self._delivered = 0
        for partition in self.partitions:
            index = partition.id.partition
            queue = partition.deliveries.queue(self.group)
            holders = self._holders[index]
            if queue is not None and len(holders) > 2 * queue.leased + _STALE_MAX:
                leased = (at for one in queue.leases(*_ALL_POSITIONS) for at in range(*one[:2]))
                self._holders[index] = {at: holders[at] for at in leased if at in holders}
