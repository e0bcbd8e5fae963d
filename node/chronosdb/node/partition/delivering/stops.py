"""The events of one group whose running attempts are to stop (guarantee I36).

A request to stop an event is logged, but does not settle it. Its lease goes on, and so holds its slot
and its key, and outlasts a change of leader or a split like any other. Its member is told, and is told
again whenever it resumes the lease. An ack still counts, because the handler may have finished first.
After any other end of the lease, the event is settled instead of being retried or dead-lettered.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.grace import Grace
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.stored.records import Run
from chronosdb.sched import Failure, GroupQueue, RunSet


class Stops:
    """The positions that must not start again, from the moment at which their stop is submitted."""

    def __init__(
        self,
        host: Host,
        queue: GroupQueue,
        borrowed: Borrowed | None,
        grace: Grace,
        generation: int,
    ) -> None:
        self._partition = host.partition
        self._grace = grace
        self._generation = generation
        self._queue = queue
        self._borrowed = borrowed
        self.positions = RunSet()
        #: Those that have failed their last attempt. The queue has parked them, without a letter.
        self._parked = RunSet()

    def within(self, runs: Iterable[Run]) -> list[Run]:
        """Return the parts of `runs` that are to stop."""
        return [part for run in runs for part in self.positions.overlaps(*run)]

    def tell(self, runs: Iterable[Run] | None = None) -> None:
        """Tell the members that hold some of `runs`, by default of all the events, to stop them."""
        held = defaultdict[int, list[Run]](list)
        for run in self.positions if runs is None else runs:
            for start, stop, lease in (self._borrowed or self._queue).leases(*run):
                held[lease.member].append((start, stop))
        for member_id, own in held.items():
            if (member := self._grace.member(member_id)) is not None:
                member.stop(self._partition, self._generation, own)

    def spare(self, failures: Sequence[Failure]) -> list[Failure]:
        """Return the failures that lead to a retry or a dead letter as usual."""
        for failure in failures:
            if failure.retry is None and failure.position in self.positions:
                self._parked.add(failure.position, failure.position + 1)
        return [failure for failure in failures if failure.position not in self.positions]

    def take_ended(self) -> list[Run]:
        """Return the events whose leases have ended without an ack, and forget the settled ones."""
        queue = self._queue
        ended = list(self._parked)
        self._parked = RunSet()
        for start, stop in list(iter(self.positions)):
            if sum(last - first for first, last, _ in queue.leases(start, stop)) == stop - start:
                continue
            self.positions.remove(start, stop)
            for run in queue.cursor.unsettled(start, stop):
                self.positions.add(*run)
                ended += queue.waiting(*run)
            for run in self._borrowed.positions.overlaps(start, stop) if self._borrowed else ():
                self.positions.add(*run)
        return ended
