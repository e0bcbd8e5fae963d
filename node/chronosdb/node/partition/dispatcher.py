"""The dispatcher: delivers a partition's due events to its consumer groups.

It tracks each group's in-flight deliveries and retries in memory. Durable state belongs to the
committer. The dispatcher gets a turn when events become due, a consumer that it waits for can accept
more, or an ack deadline passes. An event waits until some consumer can accept it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from chronosdb.node.partition.failures import Cause, FailureWriter
from chronosdb.node.partition.gate import Gate
from chronosdb.node.partition.members import Member, Reclaimer
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.group_reader import GroupReader
from chronosdb.node.partition.reading.keyed_reader import KeyedReader
from chronosdb.node.partition.reading.prefetcher import Prefetcher
from chronosdb.node.partition.stored.delivery import deliveries, positions_of
from chronosdb.node.partition.stored.records import RetryRow, Run, SettleReason
from chronosdb.node.partition.stored.targeted import GroupFilter
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.proposals import Outcome, SettleProposal
from chronosdb.node.runtime.agenda import Agenda
from chronosdb.node.runtime.environment import Environment
from chronosdb.sched import (
    Failure,
    FairQueue,
    GroupQueue,
    KeyedQueue,
    LookAheadQueue,
    RetryPolicy,
    RetryRows,
    RunSet,
)
from chronosdb.wal import CorruptRecord
from chronosdb.wire.errors import ChronosError, LeaseLost, NotLeader, Overloaded
from chronosdb.wire.messages import Deliver, DeliverSuspects, ErrorTrace, ReleaseCause

#: Events leased between two checks of a member's capacity.
_STEP: Final = 256
#: The same for a group's only member, which has no others to share with.
_SOLE_STEP: Final = 1024
#: Events handled for one group before the next group gets a turn: a few milliseconds of work.
_TURN: Final = 4096
#: How long a reader outside any group is expected back; at least its longest poll.
_READER_S: Final = 60.0
#: Copying a slice into a frame counts for this many events of a turn.
_SLICE_COST: Final = 4
_GAPS_PER_TURN: Final = 512
#: Failed deliveries in one RETRY record.
_RETRY_ROWS: Final = 4096
#: Smaller backward steps of the clock do not adjust leases and retries.
_STEP_MS: Final = 1000
#: The time that a lease has left, at least, when its transaction starts to be written.
_COMMIT_MS: Final = 5000
#: A group's deliveries pause while its unpublished dead letters take this much memory.
_LETTER_BYTES_MAX: Final = 16 * 1024 * 1024
#: The dead-letter reason of an event that kept crashing its consumers.
_CRASHED: Final = "the consumer crashed or lost its connection while handling only this event"
#: The modes that have a queue of their own.
_QUEUES: Final[dict[str, type[GroupQueue]]] = {"keyed": KeyedQueue, "fair": FairQueue}


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A delivery that used up its attempts."""

    group: str
    #: The group's incarnation. After a reset, the same position is a different letter.
    since_ms: int
    position: int
    attempts: int
    reason: str
    error: ErrorTrace | None = None


@dataclass(frozen=True, slots=True)
class Progress:
    """A consumer group's current progress in one partition."""

    #: All lower positions are settled.
    low: int
    #: The position after the last fired event.
    end: int
    #: Fired and not settled.
    lag: int
    leased: int
    #: Failed, and waiting for the next attempt.
    retrying: int
    since_ms: int
    #: Out of attempts, and not in the dead-letter topic yet.
    dead_letters: int = 0
    #: Whether deliveries are paused because too many retries, dead letters or keyed events wait.
    is_paused: bool = False
    #: Whether a keyed or fair group cannot read the keys of further events.
    look_ahead_full: bool = False


@dataclass(slots=True)
class _Group:
    name: str
    #: Invariant: `queue` was built from this state. A reset replaces both.
    saved: GroupState
    queue: GroupQueue
    reader: GroupReader
    #: The topic's retry policy, and the group's settings that override it in `queue.policy`.
    policy: RetryPolicy
    settings: Mapping[str, int] = field(default_factory=dict)
    mode: str = "shared"
    #: None unless the group is paused or limited.
    gate: Gate | None = None
    #: The members that receive this partition; at most one in an ordered group.
    members: list[Member] = field(default_factory=list)
    #: Cooperative members that lost this partition while they held leases. Deliveries wait for
    #: those leases to end, or the new member would overtake their events. The same goes for an
    #: ordered group's member that was asked to empty its buffer.
    former: list[Member] = field(default_factory=list)
    #: Whether the group has any member on this node, for this partition or another.
    joined: bool = False
    #: The latest SETTLE proposal per reason. More positions can be added while it is open.
    settling: dict[SettleReason, SettleProposal] = field(default_factory=dict)
    turn: int = 0
    #: The positions below this that compaction has removed are settled.
    gapless: int = 0
    #: Memory of its unpublished dead letters.
    letter_bytes: int = 0
    reclaimer: Reclaimer = field(default_factory=Reclaimer)

    @property
    def keyed(self) -> bool:
        """Whether each event waits for the earlier events of its key."""
        return isinstance(self.queue, KeyedQueue)

    def set_policy(self, policy: RetryPolicy) -> None:
        """Set the topic's retry policy."""
        self.policy, self.queue.policy = policy, policy.overridden(self.settings)

    def close(self) -> None:
        """Free what the group holds outside itself, because its leases are void."""
        self.reader.release()
        if self.gate is not None:
            self.gate.detach(self.queue)

    def next_member(self) -> Member | None:
        """Pick the next member with free capacity, round robin. Idle members go first."""
        if self.former:
            if any(self.queue.in_flight(one.id) for one in self.former):
                return None
            self.former.clear()
        if len(self.members) == 1:
            return self.members[0] if self.members[0].capacity() > 0 else None
        for only_idle in (True, False):
            for _ in range(len(self.members)):
                self.turn = (self.turn + 1) % len(self.members)
                member = self.members[self.turn]
                if (member.idle or not only_idle) and member.capacity() > 0:
                    return member
        return None

    def send(self, member: Member, frame: Deliver, count: int) -> None:
        """Send a frame of `count` events, marking those that may have crashed a consumer."""
        if member.cooperative and self.queue.suspects:
            levels = bytes(map(self.queue.suspects.level, frame.positions.cast("q")))
            if any(levels):
                frame = DeliverSuspects.of(frame, levels)
        member.deliver(frame, count)
        if self.gate is not None:
            self.gate.spend(self.queue, count)
        self.reclaimer.add(member)


class Dispatcher:
    """Delivers one partition's events to its consumer groups."""

    def __init__(
        self,
        env: Environment,
        partition: int,
        *,
        agenda: Agenda,
        state: PartitionState,
        events: Fetcher,
        committer: Committer,
        counters: Counters,
        on_dead_letters: Callable[[Sequence[DeadLetter]], None],
        on_corruption: Callable[[CorruptRecord], None],
    ) -> None:
        self._env = env
        self._partition = partition
        self._state = state
        self._events = events
        self._agenda = agenda
        self._on_corruption = on_corruption
        self._prefetcher = Prefetcher(
            env.clock,
            agenda,
            state.timers,
            events,
            is_wanted=self._has_caught_up_reader,
            spawn=self._start_read,
        )
        committer.listeners.append(self._prefetcher.committed)
        #: Returns the first of the given events, as many as are prefetched or cached.
        self.in_memory = self._prefetcher.slices
        self._reader_until_s = 0.0
        #: The nursery of background reads, while `run` is active.
        self._nursery: trio.Nursery | None = None
        self._committer = committer
        self._counters = counters
        self._on_dead_letters = on_dead_letters
        self.failures = FailureWriter(committer)
        #: The groups that get no deliveries for a moment, while events are withdrawn.
        self.held: set[str] = set()
        #: Called with a group's name when it gets a new queue, before any delivery from that.
        self.on_open: Callable[[str], None] = lambda _name: None
        self._groups: dict[str, _Group] = {}
        #: The groups at startup. Their members may hold deliveries from an earlier leader.
        self._recovered = dict(state.groups)
        #: The groups that have members or leases. A turn visits no others.
        self._active: dict[str, _Group] = {}
        self._seen_ms = 0  # the previous clock reading
        self._stopping = False
        #: False when another node may be leading. Checked on every turn, because a paused process
        #: receives no notification. Call `wake` when the result changes.
        self.may_send: Callable[[], bool] = lambda: True

    def stop(self) -> None:
        """Stop delivering. Leases exist only in memory and are dropped."""
        self._stopping = True
        for group in self._groups.values():
            group.close()

    def wake(self) -> None:
        """Make the dispatcher check for deliverable events."""
        if self._active:
            self._agenda.soon(self._turn)

    def open_group(self, name: str, policy: RetryPolicy, *, mode: str = "shared") -> None:
        """Start delivering to a consumer group that already exists in this partition.

        If delivery has already started, only update the group's retry policy.
        """
        group = self._groups.get(name)
        if group is None or group.mode != mode:
            if group is not None:
                group.close()
            saved = self._state.groups[name]
            queue = _QUEUES.get(mode, GroupQueue)(policy, saved.cursor, saved.retries)
            now_ms = self._env.clock.now_ms()
            # The retries may have been saved while a clock was ahead.
            if self._committer.last_ts_ms > now_ms:
                queue.set_back(self._committer.last_ts_ms - now_ms, now_ms)
            self._groups[name] = _Group(name, saved, queue, self._reader(queue), policy, mode=mode)
            self._active.pop(name, None)
            self._skip_deleted(name)
            self.on_open(name)
        else:
            group.set_policy(policy)

    def set_policy(self, policy: RetryPolicy) -> None:
        """Set every group's retry policy. Existing leases and retries keep their deadlines."""
        for group in self._groups.values():
            group.set_policy(policy)

    def steer(self, name: str, settings: Mapping[str, int], gate: Gate | None) -> None:
        """Give an open group its own retry settings, and the gate that pauses or limits it."""
        group = self._groups.get(name)
        if group is None or self._stopping:
            return
        group.settings, group.gate = settings, gate
        group.set_policy(group.policy)
        if gate is not None:
            gate.attach(group.queue)
        self.wake()

    def empty_buffers(self, name: str) -> None:
        """Ask a group's members to return the events that no handler has started."""
        if (group := self._groups.get(name)) is not None:
            for member in group.members:
                held = group.queue.in_flight(member.id) if member.cooperative else 0
                for _ in range(held.bit_length()):  # Each request returns half of the buffer.
                    member.reclaim(self._partition)
                if held and group.mode == "ordered" and member not in group.former:
                    group.former.append(member)  # Later events must not overtake the returned ones.

    def renew_group(self, name: str) -> None:
        """Restart delivery to a consumer group whose cursor was reset.

        The group keeps its members. Its in-flight deliveries and scheduled retries are dropped.
        """
        old = self._groups.pop(name, None)
        if old is not None:
            old.close()
            self.open_group(name, old.policy, mode=old.mode)
            self.steer(name, old.settings, old.gate)
            self.set_members(name, old.members, joined=old.joined)

    def is_stale(self, name: str) -> bool:
        """Tell whether delivery still follows a group that has since been deleted or recreated."""
        group = self._groups.get(name)
        return group is not None and group.saved is not self._state.groups.get(name)

    def close_group(self, name: str) -> int | None:
        """Stop delivering to a deleted consumer group, and return None.

        If a consumer joined during the deletion, keep delivering and return the group's cursor. The
        caller then recreates the group at that cursor.
        """
        group = self._groups.get(name)
        if group is not None and group.joined:
            return group.queue.cursor.low
        if group is not None:
            self._groups.pop(name).close()
        self._active.pop(name, None)
        return None

    def progress(self, name: str) -> Progress | None:
        """Return a group's progress, or None if it does not exist in this partition."""
        saved = self._state.groups.get(name)
        if saved is None:
            return None
        cursor, end = saved.cursor, self._committer.end_position
        group = self._groups.get(name)
        if group is None:
            if cursor.low < (first := self._state.first_position):  # Those events are deleted.
                cursor = cursor.copy()
                cursor.settle(cursor.low, first)
            return Progress(cursor.low, end, cursor.lag(end), 0, len(saved.retries), saved.since_ms)
        queue = group.queue
        return Progress(
            cursor.low,
            end,
            cursor.lag(end),
            queue.leased,
            queue.retrying,
            saved.since_ms,
            dead_letters=queue.dead_letters,
            is_paused=queue.is_paused or group.letter_bytes >= _LETTER_BYTES_MAX,
            look_ahead_full=isinstance(queue, LookAheadQueue) and queue.is_exhausted(end),
        )

    def queue(self, name: str) -> GroupQueue | None:
        """Return a group's queue, or None if no member has joined it on this leader."""
        group = self._groups.get(name)
        return None if group is None or self.is_stale(name) else group.queue

    def has_deliveries(self, name: str) -> bool:
        """Tell whether a group has leases or retries, even from before a reset."""
        group = self._groups.get(name)
        return group is not None and group.queue.leased + group.queue.retrying > 0

    def exhausted_groups(self) -> list[str]:
        """Return the keyed and fair groups with members that cannot read any further keys."""
        end = self._committer.end_position
        queues = ((name, group.queue) for name, group in self._active.items())
        return [n for n, one in queues if isinstance(one, LookAheadQueue) and one.is_exhausted(end)]

    def in_flight(self, name: str, member: Member) -> int:
        """Count the deliveries leased to a member in this partition."""
        group = self._groups.get(name)
        return 0 if group is None else group.queue.in_flight(member.id)

    def has_work(self, name: str) -> bool:
        """Tell whether a group has an event that a member with credit would be sent."""
        group = self._groups.get(name)
        if group is None or group.letter_bytes >= _LETTER_BYTES_MAX or not self.may_send():
            return False
        if group.gate is not None and group.gate.is_shut:
            return False
        return group.queue.has_work(self._committer.end_position, self._env.clock.now_ms())

    def set_members(self, name: str, members: Sequence[Member], *, joined: bool) -> None:
        """Set the consumers that receive a group's events from this partition.

        Removed consumers may still ack the events that they already have. `joined` is True if any
        member is connected to this node. Such a group stays open even if it is deleted meanwhile.
        """
        group = self._open(name)
        group.former = [
            one
            for one in (*group.former, *group.members)
            if one.cooperative and one not in members and group.queue.in_flight(one.id)
        ]
        for member in group.former:
            member.reclaim(self._partition)
        group.members, group.joined = list(members), joined
        group.queue.present = {member.id for member in members}
        if members:
            self._active[name] = group
        else:
            group.reader.release()
        self._prefetcher.wake()
        self.wake()

    def release(self, name: str, member: Member, *, orderly: bool = True) -> None:
        """Release a departed member's leases. If it did not unsubscribe, it may have crashed."""
        group = self._groups.get(name)
        if group is None:
            return
        group.reclaimer.remove(member)
        now_ms = self._env.clock.now_ms()
        if orderly or not member.cooperative or self._stopping:
            group.queue.release(member.id, now_ms)
        else:
            failures = group.queue.crash(member.id, now_ms, self._env.random.random())
            with suppress(Overloaded, NotLeader):  # This node is about to stop delivering.
                self._failed(name, failures, Cause(_CRASHED, member=member), _ignore)
        self.wake()

    def give_back(
        self,
        name: str,
        member: Member,
        runs: Sequence[Run],
        attempt: int,
        *,
        cause: ReleaseCause,
        since_ms: int,
    ) -> None:
        """Redeliver events that a member will not finish. Leases that it has lost are ignored.

        Raises:
            Overloaded: this node has not loaded the group yet.
        """
        group, now_ms = self._open(name), self._now_ms()
        if since_ms not in {0, group.saved.since_ms}:
            return
        for run in runs:
            if cause == "crashed":
                unit = self._env.random.random()
                failures = group.queue.abort(*run, member.id, attempt, now_ms=now_ms, unit=unit)
                self._failed(name, failures, Cause(_CRASHED, member=member), _ignore)
            else:
                started = cause == "interrupted"
                group.queue.give_back(*run, member.id, attempt, now_ms=now_ms, started=started)
        if member in group.former:
            member.reclaim(self._partition)  # Each request returns half of the buffer.
        member.idle = False
        group.reclaimer.add(member)
        self.wake()

    def claim(
        self, name: str, member: Member, runs: Sequence[Run], attempt: int, since_ms: int
    ) -> list[Run]:
        """Record that a member is about to start events, and return those that it may start.

        Raises:
            Overloaded: this node has not loaded the group yet.
        """
        group, now_ms = self._open(name), self._now_ms()
        if since_ms not in {0, group.saved.since_ms}:
            return []
        return [
            held for run in runs for held in group.queue.claim(*run, member.id, attempt, now_ms)
        ]

    def ack(
        self,
        name: str,
        runs: Iterable[Run],
        outcome: Outcome,
        since_ms: int = 0,
        member: int | None = None,
        *,
        awaited: bool = True,
    ) -> None:
        """Ack delivered events, and call `outcome` once the ack is durable. Idempotent.

        Events that a previous partition leader delivered can be acked too. An ack that is not
        `awaited` may wait for the partition's next commit.

        Each delivery carries the time of the group's creation or last reset. The consumer returns
        that time as `since_ms` (0 if unknown). An ack with an outdated time is ignored.

        Raises:
            Overloaded: this node has not loaded the group yet.
        """
        group = self._open(name)
        if since_ms not in {0, group.saved.since_ms}:
            runs = ()
        recovered = self._recovered.get(name) is group.saved
        end = self._committer.end_position if recovered else 0
        acked = self._acked(group, runs, end, member)
        # Other events wait for the commit of a keyed group's ack.
        self._settle(name, acked, SettleReason.ACKED, outcome, awaited=awaited or group.keyed)

    def holds(
        self, name: str, member: Member, leases: Iterable[tuple[int, int, int]], since_ms: int
    ) -> bool:
        """Tell whether a member holds all these (start, stop, attempt) leases.

        If so, the leases are extended, so that none expires while a transaction is written.
        """
        group = self._groups.get(name)
        if group is None or since_ms not in {0, group.saved.since_ms}:
            return False
        deadline_ms = self._env.clock.now_ms() + min(_COMMIT_MS, group.queue.policy.ack_timeout_ms)
        return all(
            group.queue.is_open(start, stop)
            and group.queue.extend(start, stop, member.id, attempt, deadline_ms) == stop - start
            for start, stop, attempt in leases
        )

    def transacted(self, name: str, runs: Sequence[Run]) -> None:
        """End the leases of events that a committed transaction has acknowledged."""
        group = self._groups[name]
        self._acked(group, runs, 0)
        for run in runs:
            group.queue.commit(*run)
        if group.keyed:
            self.wake()

    def purge(self, name: str, runs: Iterable[Run], reason: SettleReason, outcome: Outcome) -> None:
        """Make a consumer group skip the given events, even if they were never delivered.

        Raises Overloaded if this node has not loaded the group yet.
        """
        end = self._committer.end_position
        self._settle(name, self._acked(self._open(name), runs, end), reason, outcome)

    def wants(self, letter: DeadLetter) -> bool:
        """Tell whether a failed event should still be published to the dead-letter topic.

        It should not if it was acked meanwhile, or if its consumer group was reset or deleted.
        """
        group = self._groups.get(letter.group)
        return (
            group is not None
            and group.saved.since_ms == letter.since_ms
            and group.queue.is_parked(letter.position)
        )

    def charge_letters(self, name: str, since_ms: int, nbytes: int) -> None:
        """Add `nbytes` to the memory usage of a consumer group's queued dead letters.

        A negative value subtracts. The group gets no new events while its usage is over the limit.
        """
        group = self._groups.get(name)
        if group is not None and group.saved.since_ms == since_ms:
            group.letter_bytes += nbytes
            if nbytes < 0:
                self.wake()

    def dead_lettered(self, letters: Sequence[DeadLetter], outcome: Outcome) -> None:
        """Mark events as done for their consumer group, now that the dead-letter topic has them."""
        runs = [(one.position, one.position + 1) for one in letters if self.wants(one)]
        if runs:
            group = self._groups[letters[0].group]
            self._settle(
                group.name, self._acked(group, RunSet(runs), 0), SettleReason.DEAD_LETTERED, outcome
            )
        else:
            outcome(None)

    def nack(
        self,
        name: str,
        member: Member,
        position: int,
        attempt: int,
        *,
        delay_ms: int | None,
        reason: str,
        outcome: Outcome,
        final: bool = False,
        counts: bool = True,
        error: ErrorTrace | None = None,
    ) -> None:
        """Record a failed delivery, and schedule a retry or (always, if `final`) a dead letter.

        Raises:
            LeaseLost: the member no longer holds the lease.
            Overloaded: this node has not loaded the group yet.
        """
        failures = self._open(name).queue.fail(
            position,
            position + 1,
            member.id,
            attempt,
            now_ms=self._now_ms(),
            unit=self._env.random.random(),
            delay_ms=delay_ms,
            final=final,
            counts=counts,
        )
        if not failures:
            self.wake()  # The nack of an event that was acked meanwhile may have freed its key.
            raise _lease_lost(position, attempt)
        self._failed(
            name, failures, Cause(reason or "nack", error, counts or final, member), outcome
        )

    def extend(
        self,
        name: str,
        member: Member,
        runs: Sequence[Run],
        attempt: int,
        extend_ms: int,
        *,
        started: bool = False,
    ) -> None:
        """Give a consumer more time to ack the given events, by extending its leases on them.

        Raises:
            LeaseLost: the member holds none of the leases, or the partition now belongs to another
                member and no handler has `started` on the events.
            Overloaded: this node has not loaded the group yet.
        """
        deadline_ms = self._now_ms() + extend_ms
        group = self._open(name)
        if not started and member not in group.members:
            raise LeaseLost(f"partition {self._partition} has moved to another member of {name!r}")
        held = [
            group.queue.extend(*run, member.id, attempt, deadline_ms, started=started)
            for run in runs
        ]
        if not any(held):
            raise _lease_lost(runs[0][0] if runs else 0, attempt)
        self.wake()

    async def run(self) -> None:
        """Deliver until stopped, and host the background reads until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._prefetcher.wake()
                self.wake()
                try:
                    await trio.sleep_forever()
                finally:
                    self._nursery = None
        finally:
            self._agenda.cancel(self._turn)
            self._prefetcher.close()

    def _turn(self) -> None:
        if self._stopping or self._nursery is None or not self.may_send():
            return
        now_ms = self._now_ms()
        try:
            for group in list(self._active.values()):
                if self._serve(group, now_ms):
                    # The group used up its turn: move it to the back and let other tasks run.
                    self._active[group.name] = self._active.pop(group.name)
                    self._agenda.next_turn(self._turn)
                    break
        except CorruptRecord as error:
            self._on_corruption(error)

    def _serve(self, group: _Group, now_ms: int) -> bool:
        """Expire a group's leases and send its events. Return True if more could be sent."""
        queue = group.queue
        due_ms = queue.next_event_ms()
        if due_ms is not None and due_ms <= now_ms:
            failures = queue.expire(now_ms, self._env.random.random())
            self._failed(group.name, failures, Cause("ack timeout"), _ignore)
        if self._deliver(group, now_ms):
            return True
        if group.gate is not None:
            group.gate.review()
        if queue.leased and (len(group.members) > 1 or group.former):
            self._reclaim(group, now_ms)
        else:
            group.reclaimer.due_ms = None
        if not group.members and not queue.leased:
            del self._active[group.name]
        elif (due_ms := queue.next_event_ms()) is not None:
            self._agenda.at(due_ms, self._turn)
        return False

    def _reclaim(self, group: _Group, now_ms: int) -> None:
        """Ask busy members for their buffered events if other members have stayed idle."""
        for member in group.reclaimer.due(group.members, now_ms):
            if group.queue.in_flight(member.id):
                member.reclaim(self._partition)
        if group.reclaimer.due_ms is None:
            self._wait_for_members(group)
        else:
            self._agenda.at(group.reclaimer.due_ms, self._turn)

    def _wait_for_members(self, group: _Group, *, served: bool = False) -> None:
        if served and group.mode == "fair":
            self.wake()  # The next turn queues up for the members, behind the other partitions.
            return
        for member in group.members:
            member.when_ready(self.wake)

    def _reader(self, queue: GroupQueue) -> GroupReader:
        if isinstance(queue, LookAheadQueue):
            return KeyedReader(self._events, self._prefetcher, self._spawn, queue)
        return GroupReader(self._events, self._prefetcher, self._spawn, queue.cursor.low)

    def _spawn(self, read: Callable[[], Awaitable[None]]) -> None:
        async def read_and_wake() -> None:
            await read()
            self.wake()

        self._start_read(read_and_wake)

    def _start_read(self, read: Callable[[], Awaitable[None]]) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(read)

    def expect_reader(self) -> None:
        """Prefetch for a while, on behalf of a reader that waits for events outside any group."""
        self._reader_until_s = trio.current_time() + _READER_S
        self._prefetcher.wake()

    def _has_caught_up_reader(self) -> bool:
        """Tell whether a reader is expected, or a consumer group has members and no backlog."""
        if trio.current_time() < self._reader_until_s and self._nursery and not self._stopping:
            return True
        end = self._committer.end_position
        groups = () if self._stopping or self._nursery is None else self._active.values()
        return any(group.members and group.reader.keeps_up(end) for group in groups)

    def _now_ms(self) -> int:
        """Read the clock. If it stepped back, shift leases and retries to keep their durations."""
        now_ms = self._env.clock.now_ms()
        self._seen_ms, by_ms = now_ms, self._seen_ms - now_ms
        if by_ms > _STEP_MS:
            for group in self._groups.values():
                self._log_retries(group.name, group.queue.set_back(by_ms, now_ms), _ignore)
            self.wake()
        return now_ms

    def _skip_deleted(self, name: str) -> None:
        """Make a consumer group skip the events that retention has deleted from this replica.

        Each replica applies retention on its own, so the previous leader may still have had them.
        """
        first = self._state.first_position
        if self._state.groups[name].cursor.low < first:
            with suppress(Overloaded, NotLeader):  # This node is about to stop delivering.
                self.purge(name, [(0, first)], SettleReason.PURGED, _ignore)

    def _skip_compacted(self, group: _Group, end: int) -> int:
        """Settle the next positions that compaction has removed; return where deliveries must stop."""
        kept, start = self._state.kept, max(group.gapless, group.queue.cursor.low)
        gaps, group.gapless = kept.gaps(start, _GAPS_PER_TURN)
        if runs := self._acked(group, gaps, self._committer.end_position):
            self._settle(group.name, runs, SettleReason.PURGED, _ignore)
        self.wake()
        return min(end, group.gapless)

    def _open(self, name: str) -> _Group:
        group = self._groups.get(name)
        if group is None:  # A new leader opens a group only when a member joins.
            raise Overloaded(
                f"group {name!r} is not loaded on this partition leader yet; try again"
            )
        return group

    def _deliver(self, group: _Group, now_ms: int) -> bool:
        """Send a consumer group's members as many events as they can accept.

        Return True if sending stopped early to give other groups a turn.
        """
        is_open = group.letter_bytes < _LETTER_BYTES_MAX and group.name not in self.held
        end = self._committer.end_position if is_open else 0
        end = self._skip_compacted(group, end) if group.gapless < self._state.kept.end else end
        # A clock that was set back must not make expired events live.
        log_ms = max(now_ms, self._committer.last_ts_ms)
        taken, step = 0, _SOLE_STEP if len(group.members) == 1 else _STEP
        self._read_keys(group, end)
        while group.queue.has_work(end, now_ms):
            member = None if group.reader.waiting else group.next_member()
            if member is None:
                self._wait_for_members(group, served=taken > 0)
                return False
            limit = min(step, member.capacity())
            if taken >= _TURN or (group.gate and not (limit := self._admit(group, limit))):
                return taken >= _TURN
            expiry = GroupFilter(group.name, log_ms, now_ms)
            lease_ms = member.begin_lease(group.queue.policy.ack_timeout_ms)
            grants = group.queue.take(
                member.id, limit, end, now_ms, buffered=member.cooperative, lease_ms=lease_ms
            )
            upto = sum(grant.stop - grant.start for grant in grants)
            if (loaded := group.reader.find(grants, end)) is None:
                group.queue.undo_take(grants, 0, now_ms)
                group.turn -= 1  # The member keeps its turn.
                return False
            frames = deliveries(
                loaded,
                grants,
                subscription=member.subscription,
                partition=self._partition,
                sent_ms=now_ms,
                lease_ms=lease_ms,
                since_ms=group.saved.since_ms,
                expiry=expiry,
            )
            for frame, due_ms, handled in frames:
                group.send(member, frame, len(due_ms))
                self._counters.sent(frame, due_ms)
                if handled < upto and not member.capacity():
                    # Bound the bytes in flight to a client, however large the events are.
                    break
            else:
                handled = expiry.done
            if handled < upto:
                group.queue.undo_take(grants, handled, now_ms)
                upto = handled
            taken += upto + _SLICE_COST * len(loaded.slices)
            if expiry.expired or expiry.skipped:
                self._skip(group, positions_of(grants)[:upto].tolist(), expiry)
            if group.mode in _QUEUES:
                self.wake()  # There is room for more keys.
        group.reader.release()
        return False

    def _admit(self, group: _Group, limit: int) -> int:
        """Return how many events a paused or limited group may be sent now, up to `limit`."""
        gate = group.gate
        assert gate is not None
        unsent = group.queue.lag(self._committer.end_position) - group.queue.leased
        if not (admitted := gate.admit(group.queue, max(1, min(limit, unsent)), self._turn)):
            group.turn -= 1  # The member keeps its turn.
            if gate.paused:
                group.reader.release()
        # A part for each member, so that one does not buffer the events that others could start.
        return -(-admitted // len(group.members))

    def _read_keys(self, group: _Group, end: int) -> None:
        """Read the next keys of a keyed or fair group, and come back for more in a later turn."""
        reader, first = group.reader, self._state.first_position
        if isinstance(reader, KeyedReader) and group.members and reader.read_keys(first, end):
            self.wake()

    def _skip(self, group: _Group, positions: Sequence[int], filtered: GroupFilter) -> None:
        """Settle, without delivering them, the events that expired or target another group."""
        for reason, indices in (
            (SettleReason.EXPIRED, filtered.expired),
            (SettleReason.PURGED, filtered.skipped),
        ):
            if runs := RunSet(
                (positions[i], positions[i] + 1) for i in indices if i < len(positions)
            ):
                self._settle(group.name, self._acked(group, runs, 0), reason, _ignore)

    def _acked(
        self, group: _Group, runs: Iterable[Run], end: int, member: int | None = None
    ) -> list[Run]:
        """Mark ranges of delivery positions as acked in memory; return the newly acked ranges."""
        fired = self._committer.end_position
        known = [(start, min(stop, fired)) for start, stop in runs if start < fired]
        if group.queue.is_full or group.former or group.gate is not None:
            self.wake()  # The acks may unpause the group.
        return [new for start, stop in known for new in group.queue.ack(start, stop, end, member)]

    def _settle(
        self,
        name: str,
        runs: Sequence[Run],
        reason: SettleReason,
        outcome: Outcome,
        *,
        awaited: bool = True,
    ) -> None:
        group = self._groups[name]

        def settled(error: ChronosError | None) -> None:
            if error is None:
                for start, stop in runs:
                    group.queue.commit(start, stop)
                if group.keyed:
                    self.wake()
            outcome(error)

        proposal = group.settling.get(reason)
        if proposal is None or not proposal.open:
            proposal = SettleProposal(name, group.saved, reason)
            self._committer.submit(proposal, awaited=awaited)
            group.settling[reason] = proposal
        elif awaited:
            self._committer.hurry()
        proposal.add(runs, settled)

    def _failed(
        self, name: str, failures: Sequence[Failure], cause: Cause, outcome: Outcome
    ) -> None:
        """Write RETRY records for failed deliveries; dead-letter those with no attempts left."""
        group = self._groups[name]
        saved, error = group.saved, cause.error if self.failures.is_enabled() else None
        self.failures.write(name, saved, failures, cause, group.members)
        rows = [
            RetryRow(f.position, f.retry.attempt, f.retry.due_ms, f.retry.failures)
            for f in failures
            if f.retry is not None
        ]
        dead = [
            DeadLetter(name, saved.since_ms, f.position, f.attempt, cause.reason, error)
            for f in failures
            if f.retry is None
        ]
        self._log_retries(name, rows, outcome)
        if dead:
            self._on_dead_letters(dead)
            outcome(None)
        if failures:
            self.wake()

    def _log_retries(
        self, name: str, rows: Sequence[RetryRow] | RetryRows, outcome: Outcome
    ) -> None:
        for first in range(0, len(rows), _RETRY_ROWS):
            chunk = rows[first : first + _RETRY_ROWS]
            callback = outcome if first + _RETRY_ROWS >= len(rows) else _ignore
            self._committer.submit(proposals.retry(name, self._groups[name].saved, chunk, callback))


def _ignore(_: ChronosError | None) -> None:
    """Do nothing. This is the completion callback for log writes that nobody waits for."""


def _lease_lost(position: int, attempt: int) -> LeaseLost:
    return LeaseLost(
        f"the lease on position {position}, attempt {attempt}, was lost: its ack timeout passed"
        " or it was settled; an ack would still count"
    )
