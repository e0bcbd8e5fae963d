"""The node's side of a consumer's subscription: flow control and sending of events."""

import sys
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple, override

import trio

from chronosdb.node.groups.unstarted import Unstarted
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.members import LeaseReport, Member, Need
from chronosdb.node.partition.delivering.slots import Slots
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import encode_runs
from chronosdb.node.partition.stored.delivery import FRAME_BYTES
from chronosdb.node.partition.views.roster import PLAIN
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.sched import Run, RunSet
from chronosdb.wire.limits import MAX_CREDITS, MAX_EXTEND_MS, WORKER_BUFFER
from chronosdb.wire.member_tags import entry_of
from chronosdb.wire.messages import (
    AskLeases,
    Closing,
    Deliver,
    Inquire,
    LeadersChanged,
    Message,
    Reclaim,
    Sharing,
    Subscribe,
    TakenBack,
    WorkerInfo,
)

#: How long a client may take to say what its buffer holds.
_INQUIRY_S: Final = 0.5
#: How long the response to a `Window` waits for events that are being read, and how often it looks.
_WINDOW_S: Final = 0.1
_LOOK_S: Final = 0.002

#: The frame size while the node's output budget is tight: a consumer may never read the frame.
_SMALL_FRAME_BYTES: Final = 32 * 1024
#: The smallest frame size for a slow link.
_PACED_BYTES_MIN: Final = 8 * 1024
#: The ranges of events that one message stops.
_STOP_RUNS: Final = 1024


class Holdings(NamedTuple):
    """A member's answer to an inquiry about one partition."""

    buffered: RunSet
    #: For how many ms each started event has run, by position, as far as the member says.
    running_ms: dict[int, int]


class Subscription(Member):
    """One consumer group member's subscription on this node."""

    def __init__(
        self,
        member_id: int,
        request: Subscribe,
        client: str,
        send: Callable[[Message], None],
        has_capacity: Callable[[], bool],
        *,
        monotonic_ms: Callable[[], int],
        output: Budget | None = None,
        on_ack_timeout: Callable[[], None] | None = None,
    ) -> None:
        self.id = member_id
        #: The name that the client gave itself.
        self.client = client
        #: The member's name on all nodes; empty if it is attached to this node only.
        self.member = request.member
        self.worker: WorkerInfo = WorkerInfo(client, request.member, request.host, request.pid)
        #: The unanswered inquiries by serial number, and the last number used.
        self._inquiries: dict[int, Future[Holdings]] = {}
        self._serial = 0
        self.entry = entry_of(request.member) if request.cooperative else PLAIN
        self._holds_nothing = request.holds_nothing
        #: The serial number and the callback of each partition's unanswered `AskLeases`.
        self._lease_requests: dict[int, tuple[int, Callable[[LeaseReport], None]]] = {}
        self.subscription = request.subscription
        self.topic = request.topic
        self.group = request.group
        self.mode = request.mode
        self.cooperative = request.cooperative
        self.idle = False
        #: The start position, used if the group is new.
        self.start = request.start
        #: How many events may still be sent. Invariant: 0 … MAX_CREDITS.
        self.credits = request.credits
        #: How many bytes may still be sent. The last frame can overdraw it.
        self._bytes = self._bytes_max = request.buffer_bytes or sys.maxsize
        #: Whether the client grants bytes by the speed of its link.
        self._is_paced = 0 < request.first_bytes < self._bytes_max
        if self._is_paced:
            self._bytes = request.first_bytes
            self._fit_frames()
        #: How long the client may stall, and the ack timeout of its latest delivery, if any.
        self.stall_ms = request.stall_ms
        self.ack_timeout_ms = 0
        self._on_ack_timeout = on_ack_timeout
        self.slots = _slots(request)
        self.reserves = request.reserves
        self.times = request.cooperative
        self.has_windows = request.cooperative and bool(request.slots)
        self.takes_permits = request.cooperative and not request.reserves
        #: None unless the client announces its starts.
        self._unstarted = Unstarted(member_id) if request.slots else None
        #: Whether the client has yet to confirm that events were taken back.
        self._is_taking_back = False
        #: When the client was last heard, if it has been found to be silent since.
        self.silent_since_s: float | None = None
        self.handed_over = {}
        self._monotonic_ms = monotonic_ms
        self._send = send
        self._has_capacity = has_capacity
        self._output = output or Budget()
        #: How many events fit into a small frame, judging by the last one.
        self._few = 1
        #: Whether the member has joined its group.
        self.joined = False
        #: Whether the subscription was closed. Invariant: once set it stays set.
        self.gone = False
        #: The partitions that currently deliver to this member.
        self.partitions: Collection[Partition] = ()

    def join(self) -> None:
        """Record that the member is in its group from now on."""
        self.joined = True
        if self._holds_nothing:
            self.empty_at_ms = self._monotonic_ms()

    @override
    def holder(self, partition: int, position: int) -> WorkerInfo:
        return self.worker

    @override
    def capacity(self) -> int:
        """Return how many more events the consumer may be sent; 0 while its connection is full."""
        if self._bytes <= 0 or self._is_taking_back or not self._has_capacity():
            return 0
        if self.isolated and self.slots and self.slots.is_shared and self.isolated_stages():
            return 0  # Nothing else could start there.
        capacity = self.credits
        if self.slots is not None and self.slots.is_limiting:
            capacity = min(capacity, self.slots.room(self._monotonic_ms(), is_idle=self.idle))
        if self._output.used > self._output.tight:
            return min(capacity, self._few or 1)
        return capacity

    @override
    def begin_lease(self, ack_timeout_ms: int) -> int:
        if ack_timeout_ms != self.ack_timeout_ms:
            self.ack_timeout_ms = ack_timeout_ms
            if self.stall_ms and self._on_ack_timeout is not None:
                self._on_ack_timeout()
        # A third of a lease can pass before the client renews it.
        return max(ack_timeout_ms, min(self.stall_ms * 3 // 2, MAX_EXTEND_MS))

    @override
    def deliver(self, message: Deliver, count: int) -> None:
        self.credits -= count
        self.sent += count
        self._bytes -= (nbytes := len(message.batch))
        self._few = _SMALL_FRAME_BYTES * count // nbytes
        if self.slots is not None:
            self.slots.begin_delivery(count, self._monotonic_ms(), is_idle=self.idle)
        if self._unstarted is not None:
            self._unstarted.add(message, count, self._groups)
        self.idle = False
        self._send(message)

    def announce(self, started: int, announced: int, *, confirms: bool) -> None:
        """Record which events the client may start."""
        if self._unstarted is not None:
            before = self._unstarted.announced
            self._unstarted.announce(started, announced)
            if announced > before:
                self.go_on()
            elif announced < min(before, self.sent):
                for group in self._groups().values():
                    if group.buffers is not None and not group.rules.is_ordered:
                        group.buffers.watch_again(self)
        if confirms:
            self._is_taking_back = False
            self.wake()

    def report_idle(self) -> None:
        """Record that the client has a free handler and an empty buffer."""
        self.idle = True
        self.go_on()
        self.wake()

    @override
    def share(self, *, is_shared: bool) -> None:
        super().share(is_shared=is_shared)
        if self.has_windows and not self.gone:
            self._send(Sharing(self.subscription, is_shared))

    def set_window(self, until: int | None, *, is_idle: bool) -> None:
        """Send no events from the number `until` on, or with None, go by the client's speed."""
        if self.slots is not None:
            self.slots.declare(None if until is None else until - self.sent)
            self.idle = is_idle
            self.wake()

    def is_owed_events(self) -> bool:
        """Tell whether the member has room for events that are about to be delivered."""
        waiting = (one.deliveries.has_work(self.group) for one in self.partitions)
        return not self.gone and self.capacity() > 0 and any(waiting)

    async def wait_until_served(self) -> None:
        """Wait briefly until the events that were waiting have gone to this member, or to others."""
        with trio.move_on_after(_WINDOW_S):
            while self.is_owed_events():  # noqa: ASYNC110 - a read, a rate or a rival can end it
                await trio.sleep(_LOOK_S)

    @override
    def requeue_unannounced(self) -> None:
        if self._unstarted is None or self.silent_since_s is None or self.gone:
            return
        leases: list[tuple[Group, Run, int]] = []
        for group, run, attempt in self._unstarted.unannounced(self._groups()):
            group.grace.resume_handed_over(self, run, attempt)
            leases += ((group, held, attempt) for held in group.buffered(self.id, run, attempt))
        if not leases:
            return
        # The client may still release these events, which must not hit a new lease on them.
        self._is_taking_back = True
        self._send(TakenBack(self.subscription, self._unstarted.announced))
        for group, run, attempt in leases:
            group.requeue_unstarted(self, [run], attempt)
        if self.slots is not None:
            self.slots.slow_down(sum(stop - start for _, (start, stop), _ in leases))

    @override
    def unannounced(self, partition: int) -> RunSet:
        return RunSet(() if self._unstarted is None else self._unstarted.runs(partition))

    def _groups(self) -> dict[int, Group]:
        groups = {
            one.id.partition: one.deliveries.opened_group(self.group) for one in self.partitions
        }
        return {index: group for index, group in groups.items() if group is not None}

    @override
    def take_back(self, partition: int, held: int, need: Need) -> None:
        if self.gone or not self.cooperative:
            return
        if need is Need.ALL:
            self._serial += 1
            self._send(Inquire(self.subscription, partition, self._serial, release=True))
            return
        for _ in range(1 if need is Need.HALF else held.bit_length()):  # Each returns a half.
            self._send(Reclaim(self.subscription, partition))

    @override
    def stop(self, partition: int, generation: int, runs: Sequence[Run]) -> None:
        for at in range(0, len(runs), _STOP_RUNS) if self.cooperative and not self.gone else ():
            self._serial += 1
            packed = encode_runs(runs[at : at + _STOP_RUNS])
            self._send(
                Inquire(self.subscription, partition, self._serial, False, packed, generation)
            )

    @override
    def has_started(self, sent: int) -> bool:
        return self._unstarted is not None and sent <= self._unstarted.announced

    @override
    def ask_leases(
        self, partition: int, epoch: int, generation: int, on_report: Callable[[LeaseReport], None]
    ) -> None:
        self._serial += 1
        self._lease_requests[partition] = self._serial, on_report
        self._send(AskLeases(self.subscription, partition, self._serial, epoch, generation))

    def report_leases(self, partition: int, serial: int, report: LeaseReport) -> None:
        """Take the client's answer to `AskLeases`, unless it has been asked again since."""
        request = self._lease_requests.get(partition)
        if request is not None and request[0] == serial:
            if not report.more:
                del self._lease_requests[partition]
            request[1](report)

    async def inquire(self, partition: int) -> Holdings:
        """Return what the client holds, once it has obeyed every earlier `take_back`.

        A client that is not cooperative, or too slow to answer, counts as having started all its events.
        """
        if self.cooperative and not self.gone:
            serial = self._serial = self._serial + 1
            answer = self._inquiries[serial] = Future[Holdings]()
            try:
                self._send(Inquire(self.subscription, partition, serial, release=False))
                with trio.move_on_after(_INQUIRY_S):
                    return await answer.get()
            finally:
                self._inquiries.pop(serial, None)
        return Holdings(RunSet(), {})

    def answer(self, serial: int, holdings: Holdings) -> None:
        """Take the client's answer to an inquiry, unless it comes too late."""
        if (waiting := self._inquiries.pop(serial, None)) is not None:
            waiting.set(holdings)

    def doubt_leaders(self) -> None:
        """Have the client look up the topic's leaders, unless it is not reading."""
        if not self.gone and not self.is_polled and self._has_capacity():
            self._send(LeadersChanged(self.topic))

    def end(self, reason: str) -> None:
        """Close the connection because the topic or group was deleted; the client resubscribes.

        The protocol cannot end a single subscription, and outstanding deliveries must not be acked
        against a recreated topic or group.
        """
        self.joined = False
        self._send(Closing(reason))

    def grant(self, more: int, nbytes: int = 0) -> None:
        """Add flow-control credits, each allowing one more event, and resume deliveries."""
        self.credits = min(self.credits + more, MAX_CREDITS)
        self._bytes = min(self._bytes + nbytes, self._bytes_max)
        if self._is_paced:
            self._fit_frames()
        self.wake()

    def _fit_frames(self) -> None:
        """Cut the granted bytes into two frames, so that one travels while the other is answered."""
        self.frame_bytes = min(max(self._bytes // 2, _PACED_BYTES_MIN), FRAME_BYTES)

    def recall(self, most: int) -> int:
        """Take back up to `most` unused flow-control credits and return the number taken."""
        taken = min(most, self.credits)
        self.credits -= taken
        return taken


def _slots(request: Subscribe) -> Slots | None:
    """Return a member's slots.

    A worker that has asked for a large buffer is taken to be quick until it proves otherwise.
    """
    if not request.slots:
        return None
    is_large = request.credits > request.slots + WORKER_BUFFER and not request.reserves
    return Slots(request.slots, ahead=request.credits if is_large else 0)
