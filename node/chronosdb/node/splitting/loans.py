"""Brings the outcome of each job that was running at a split to its event's new partition.

The lender asks, and the parent answers from its committed log. An answer can thus be lost or
repeated, and either may change its leader at any time; see `partition/views/loans.py`.

An ack that comes after its lease has ended counts too (I8). The parent passes it on before it responds.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, final

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.lanes import Lanes
from chronosdb.node.broker.router import LOANS, await_callback_in_time
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.delivering import lent
from chronosdb.node.partition.delivering.failures import TIMED_OUT, Cause
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.delivering.withdrawal import Plan
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.runs import decode_runs, encode_runs
from chronosdb.node.partition.stored.records import LoanEnd, Run
from chronosdb.node.partition.views.loans import Loans
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.split_messages import (
    AskLoans,
    EndedLoan,
    EraseLoans,
    LoansEnded,
    PassAck,
    StopLoans,
)
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.sched import PendingSet, RunSet
from chronosdb.wire.errors import ChronosError, Overloaded
from chronosdb.wire.limits import MAX_ACK_RUNS
from chronosdb.wire.messages import Done, Report, Reported, Reporter
from chronosdb.wire.messages.reports import MAX_REPORTED

logger = logging.getLogger(__name__)

#: How long a parent keeps a question while all of its events are still running.
_WAIT_S: Final = 1.0
_RETRY_MIN_S: Final = 0.02
_RETRY_MAX_S: Final = 0.5
#: The most ends in one answer. Each may have a traceback.
_ENDS_MAX: Final = 128
_CONCURRENT_ACKS: Final = 16
_FAILURES: Final = frozenset({"failed", "postponed", "rejected"})
_UNKNOWN: Final = Cause(Reason.NACKED, "the reason was lost in a change of leader")
_REASONS: Final = {"crashed": Reason.WORKER_LOST, "unstarted": Reason.UNSTARTED}


class _Parent(NamedTuple):
    """What passing on an ack needs of a partition. A reference to that would keep it alive."""

    id: PartitionId
    ancestry: Ancestry
    hidden: PendingSet

    @classmethod
    def of(cls, partition: Partition) -> _Parent:
        return cls(partition.id, partition.ancestry, partition.history().state.hidden.positions)


@final
class LoanCollector:
    """Asks after the events that this node's partitions have lent, and answers as their parent."""

    def __init__(self, broker: Broker, consumers: Consumers) -> None:
        self._broker = broker
        self._consumers = consumers
        self._lanes = Lanes[tuple[Partition, str], tuple[Partition, str]]()
        self._nursery: trio.Nursery | None = None
        broker.router.serve(AskLoans, self._answer, LOANS)
        broker.router.serve(EraseLoans, self._erase)
        broker.router.serve(StopLoans, self._stop)
        broker.router.serve(PassAck, self._take_ack)

    def led(self, partition: Partition) -> None:
        """Follow the loans of a partition that this node now leads, until they have ended."""
        if len(partition.ancestry.with_copies(partition.id.partition)) > 1:
            partition.deliveries.pass_on = partial(self._pass_on, _Parent.of(partition))
            partition.deliveries.pass_report = partial(self._pass_report, _Parent.of(partition))
        for name in partition.lending():
            self._lanes.open((partition, name), (partition, name))

    async def run(self) -> None:
        """Follow loans until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self._lanes.run(self._follow)
            finally:
                self._nursery = None

    async def _follow(self, lane: tuple[Partition, str]) -> None:
        lender, name = lane
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        while not lender.stopping and name in lender.lending():
            try:
                await self._collect(lender, self._opened(lender, name))
                backoff.reset()
            except ChronosError as error:
                logger.debug("cannot ask for the loans of %s, will retry: %s", lender.id, error)
                await trio.sleep(backoff.next_s())

    def _opened(self, leader: Partition, name: str) -> Group:
        """Return a group, and open it first if it has no members here. Raises NotFound."""
        if leader.deliveries.opened_group(name) is None:
            mode = self._broker.group(leader.id.topic, name).mode
            self._consumers.open_group(leader, name, mode)
        return leader.deliveries.group(name)

    async def _collect(self, lender: Partition, group: Group) -> None:
        """Ask the parent once, and apply its answer."""
        runs = lent.outstanding(group)[:MAX_ACK_RUNS]
        if not runs or group.saved.loans is None:
            await trio.sleep(_RETRY_MAX_S)  # The last records or dead letters are being written.
            return
        address = lender.id.topic, group.saved.loans.parent, lender.ancestry.partitions
        request = AskLoans(*address, group.name, memoryview(encode_runs(runs)))
        answer = await self._broker.router.call(request)
        acked = []
        released = []
        for one in answer.ends:
            end = LoanEnd(one.start, one.stop, one.attempt, one.how, one.delay_ms)
            cause = Cause(_reason(one), one.reason, one.error, worker=one.worker)
            if one.how == "acked":
                acked.append((one.start, one.stop))
            elif one.how not in _FAILURES:
                released.append((end, cause))
            elif _is_open(lender, group):
                lent.fail(group, end, cause)
        if acked and _is_open(lender, group):
            await await_callback(partial(group.ack_moved, acked, group.generation))
        if released and _is_open(lender, group):
            await await_callback(partial(lent.requeue, group, released))

    async def _answer(self, parent: Partition, request: AskLoans) -> LoansEnded:
        asked = RunSet(decode_runs(request.runs))
        if (loans := _loans(parent, request.group)).borrowed:
            # The grace period must run even if no worker comes back.
            self._opened(parent, request.group)
            if not any(loans.borrowed.gaps(*run) for run in asked):
                await _wait_for_end(parent, loans)
        group = parent.deliveries.opened_group(request.group)
        causes = {} if group is None or group.borrowed is None else group.borrowed.causes
        ends = islice(_ends(_loans(parent, request.group), asked), _ENDS_MAX)
        return LoansEnded([_explained(end, causes) for end in ends])

    async def _erase(self, parent: Partition, request: EraseLoans) -> Done:
        def erase(outcome: Outcome) -> None:
            borrowed = self._opened(parent, request.group).borrowed
            runs = decode_runs(request.runs)
            done = borrowed.settle(runs, "erased", outcome) if borrowed else outcome
            done(None)

        if _loans(parent, request.group).borrowed:
            await await_callback_in_time(erase)
        return Done(NO_REQUEST)

    async def _stop(self, parent: Partition, request: StopLoans) -> Done:
        async with parent.withdrawals.turn():
            borrowed = _loans(parent, request.group).borrowed
            runs = RunSet(
                part for run in decode_runs(request.runs) for part in borrowed.overlaps(*run)
            )
            if runs:
                await parent.withdrawals.write(Plan(RunSet(), stops={request.group: runs}))
        return Done(NO_REQUEST)

    def _pass_on(
        self,
        parent: _Parent,
        group: Group,
        runs: Sequence[Run],
        outcome: Outcome,
        error: ChronosError | None,
    ) -> None:
        """Pass a late ack on if any of its events has moved, and then call `outcome`."""
        moved = [run for run in runs if parent.hidden.count_between(*run)]
        if error is None and moved and self._nursery:
            self._nursery.start_soon(self._send_ack, parent, group, moved, outcome)
        else:
            outcome(error)

    async def _send_ack(
        self, parent: _Parent, group: Group, runs: Sequence[Run], outcome: Outcome
    ) -> None:
        """Send an ack to every copy of a parent that may have one of its events."""
        ancestry = parent.ancestry

        async def send(index: int) -> None:
            end = ancestry.shared_positions(parent.id.partition, index)
            if shared := [(start, min(stop, end)) for start, stop in runs if start < end]:
                fields = group.name, memoryview(encode_runs(shared)), group.generation
                request = PassAck(parent.id.topic, index, ancestry.partitions, *fields)
                await self._broker.router.call(request)

        await _send_to_copies(parent, send, "ack", outcome)

    def _pass_report(  # noqa: PLR0917 - the arguments of a `PassReport`
        self,
        parent: _Parent,
        kind: type[Report],
        group: str,
        generation: int,
        worker: Reporter,
        attempts: Sequence[Reported],
        outcome: Outcome,
    ) -> None:
        """Pass attempts to every copy of a parent that may have one of their events."""
        ancestry = parent.ancestry

        async def send(index: int) -> None:
            end = ancestry.shared_positions(parent.id.partition, index)
            shared = [one for one in attempts if one.position < end]
            for at in range(0, len(shared), MAX_REPORTED):
                fields = group, generation, worker, shared[at : at + MAX_REPORTED]
                await self._broker.router.call(kind(NO_REQUEST, parent.id.topic, index, *fields))

        if self._nursery:
            self._nursery.start_soon(_send_to_copies, parent, send, "report", outcome)
        else:
            outcome(None)

    async def _take_ack(self, leader: Partition, request: PassAck) -> Done:
        if request.group in leader.groups:
            group = self._opened(leader, request.group)
            runs = decode_runs(request.runs)
            await await_callback_in_time(partial(group.ack_moved, runs, request.since_ms))
        return Done(NO_REQUEST)


async def _send_to_copies(
    parent: _Parent, send: Callable[[int], Awaitable[None]], what: str, outcome: Outcome
) -> None:
    try:
        await run_each(parent.ancestry.with_copies(parent.id.partition)[1:], send, _CONCURRENT_ACKS)
    except ChronosError as error:
        outcome(Overloaded(f"cannot pass the {what} on after a split ({error}); try again"))
    else:
        outcome(None)


def _is_open(lender: Partition, group: Group) -> bool:
    return not lender.stopping and lender.deliveries.opened_group(group.name) is group


def _loans(parent: Partition, name: str) -> Loans:
    """Return a group's loans. A reset or a deletion leaves none."""
    saved = parent.groups.get(name)
    return (saved and saved.loans) or Loans(parent.id.partition)


async def _wait_for_end(parent: Partition, loans: Loans) -> None:
    """Wait a little for the commit that ends any of a group's loans."""
    count = loans.borrowed.count
    ended = trio.Event()

    def committed() -> None:
        if loans.borrowed.count < count:
            ended.set()

    unfollow = parent.history().follow(committed)
    try:
        with trio.move_on_after(_WAIT_S):
            await ended.wait()
    finally:
        unfollow()


def _ends(loans: Loans, asked: RunSet) -> Iterator[LoanEnd]:
    """Yield the ends of the `asked` events. One that the parent does not know is not running."""
    unknown = asked.copy()
    for end in loans.ends:
        yield from (end.part(*run) for run in unknown.remove(end.start, end.stop))
    for run in loans.borrowed:
        unknown.remove(*run)
    yield from (LoanEnd(start, stop, 1, "unstarted") for start, stop in unknown)


def _explained(end: LoanEnd, causes: dict[int, Cause]) -> EndedLoan:
    if end.how not in _FAILURES and end.start not in causes:
        return EndedLoan(*end)
    cause = causes.get(end.start, _UNKNOWN)
    return EndedLoan(*end, cause.text, cause.error, cause.worker, cause.reason)


def _reason(end: EndedLoan) -> Reason:
    """Return why a lease has ended. A parent that is new may not name that."""
    if named := next((one for one in Reason if one == end.reported_as), None):
        return named
    if end.how in _FAILURES:
        return Reason.TIMED_OUT if end.reason == TIMED_OUT.text else Reason.NACKED
    return _REASONS.get(end.how, Reason.INTERRUPTED)
