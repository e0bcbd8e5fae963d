"""The dispatcher: delivers a partition's due events to its consumer groups.

It opens and closes the groups, and gives them turns. Their leases exist only in memory, and durable
state belongs to the committer. The dispatcher gets a turn when events become due, a consumer that
it waits for can accept more, or an ack deadline passes.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MethodType
from typing import Final

import trio

from chronosdb.node.partition.delivering import lent
from chronosdb.node.partition.delivering.attempt_log import PassReport
from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter
from chronosdb.node.partition.delivering.endings import post_given_up
from chronosdb.node.partition.delivering.expiring import Expirer
from chronosdb.node.partition.delivering.failures import FailureWriter
from chronosdb.node.partition.delivering.fork import Fork
from chronosdb.node.partition.delivering.grace import GraceRules
from chronosdb.node.partition.delivering.group import Group, PassOn
from chronosdb.node.partition.delivering.holds import Hold, Holds
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.members import Member
from chronosdb.node.partition.delivering.modes import RULES
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.regulator import Regulator
from chronosdb.node.partition.delivering.repeats import Repeats
from chronosdb.node.partition.delivering.sender import Sender, share_buffer
from chronosdb.node.partition.reading.fetcher import Fetcher
from chronosdb.node.partition.reading.group_reader import GroupReader
from chronosdb.node.partition.reading.keyed_reader import KeyedReader
from chronosdb.node.partition.reading.prefetcher import Prefetcher
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.node.partition.writing.proposals import Outcome, ignore
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.environment import Environment
from chronosdb.sched import (
    FairQueue,
    GroupQueue,
    Instant,
    KeyLimits,
    LookAheadQueue,
    RetryPolicy,
    RunSet,
)
from chronosdb.wal import CorruptRecord
from chronosdb.wire.errors import ChronosError, Overloaded
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.tasks import JOB_GROUP

#: How long prefetching goes on for a reader outside any group. This is at least its longest poll.
_READER_S: Final = 60.0
#: Smaller backward steps of the clock do not move retries.
_STEP_MS: Final = 1000
#: One callback serves at most this many groups, so that the agenda can end its turn in between.
_GROUPS_PER_CALL: Final = 16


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
    #: The first unsettled position. It is above `low` if a split has hidden that one.
    oldest: int
    #: Out of attempts, and not in the dead-letter topic yet.
    dead_letters: int = 0
    #: Whether deliveries are paused because too many retries, dead letters or keyed events wait.
    is_paused: bool = False
    #: Whether a keyed or fair group cannot read the keys of further events.
    look_ahead_full: bool = False
    #: The keys whose events wait for their limits.
    limited_keys: int = 0


#: After a long turn that leaves work, a partition takes its turns in the background for a while.
_LONG_TURN_MS: Final = 2
_GIVE_WAY_MS: Final = 200


class Dispatcher:
    """Delivers one partition's events to its consumer groups."""

    def __init__(
        self,
        env: Environment,
        partition: int,
        *,
        loop: CommitLoop,
        state: PartitionState,
        events: Fetcher,
        committer: Committer,
        counters: Counters,
        on_dead_letters: Callable[[Sequence[DeadLetter]], None],
        on_corruption: Callable[[CorruptRecord], None],
        record_bytes: int,
        fork: Fork,
        grace_rules: GraceRules,
        repeats: Repeats,
        may_send: Callable[[], bool],
    ) -> None:
        self._env = env
        self._fork = fork
        self._partition = partition
        self._state = state
        self._events = events
        self._agenda = agenda = loop.senders
        self._background = loop.background
        self._on_corruption = on_corruption
        self._prefetcher = Prefetcher(
            env.clock,
            loop.background,
            state.timers,
            events,
            is_wanted=self._has_caught_up_reader,
            spawn=self._start_read,
        )
        committer.listeners.append(self._prefetcher.committed)
        committer.on_fired = self.wake
        #: Returns the first of the given events, as many as are prefetched or cached.
        self.in_memory = self._prefetcher.slices
        self._reader_until_s = 0.0
        #: The nursery of background reads, while `run` is active.
        self._nursery: trio.Nursery | None = None
        self._committer = committer
        self.failures = FailureWriter(partition, committer)
        #: Checked on every turn, because a paused process is not told that it has lost the lead.
        self.holds = Holds(may_send)
        self.sender = Sender(
            state,
            committer,
            events,
            counters,
            spawn=partial(self._spawn, self.wake),
            turn=self.serve_now,
            expirer=Expirer(env.clock, agenda, self.opened_group),
            holds=self.holds,
        )
        #: Called with each group that is opened, before its first delivery.
        self.on_open: Callable[[Group], None] = lambda _group: None
        #: See `Group.pass_on`. Set it before any group is opened.
        self.pass_on: PassOn | None = None
        self.pass_report: PassReport | None = None
        self.withdrawing: list[RunSet] = []  # What is being withdrawn from all groups, by record.
        self._host = self._new_host(on_dead_letters, record_bytes, repeats)
        self._groups: dict[str, Group] = {}
        #: The groups at startup. Their members may hold deliveries from an earlier leader.
        self._recovered = dict(state.groups)
        self._recovered_end = committer.end_position
        self.grace_rules = grace_rules
        #: When `run` began, on the monotonic clock. Members can resume their leases from then on.
        self._led_ms: int | None = None
        #: Whether the node has been without its lease, and so has refused acks and renewals.
        self._was_suspended = False
        self._gives_way_until_ms = 0
        #: The groups that have members or leases. A turn visits no others.
        self._active: dict[str, Group] = {}
        #: The names of the active groups that the next turn serves, as an ordered set.
        self._woken: OrderedDict[str, None] = OrderedDict()
        self._seen_ms = 0  # the previous clock reading
        self._stopping = False

    def hand_over(self) -> list[Future[ChronosError | None]]:
        """Log each group's leases for the next leader, and return a future for each record.

        If a group delivers again afterwards, the next leader no longer relies on its record.
        """
        outcomes = []
        for group in self._groups.values():
            outcomes.append(written := Future[ChronosError | None]())
            group.grace.hand_over(written.set)
        return outcomes

    def give_up(self) -> list[Future[ChronosError | None]]:
        """Call `hand_over`, and never deliver again."""
        self.holds.handovers += 1
        return self.hand_over()

    async def hand_over_and_wait(self) -> None:
        """Call `hand_over`, and deliver nothing until its records are committed."""
        self.holds.handovers += 1
        try:
            for written in self.hand_over():
                await written.get()
        finally:
            self.holds.handovers -= 1
            self.wake()

    def stop(self) -> None:
        """Stop delivering. Members report their leases to the next leader."""
        self._stopping = True
        self.sender.expirer.close()
        self._host.repeats.close()
        for group in self._groups.values():
            group.close(moves=True)

    def dispose(self) -> None:
        """Break the reference cycles of a stopped dispatcher that no request can reach any more."""
        self._groups.clear()
        self._active.clear()
        self._committer.listeners.clear()
        self._committer.on_fired = lambda: None
        del self._host, self.sender, self._prefetcher, self.in_memory, self.on_open, self.pass_on
        del self.pass_report

    def wake(self) -> None:
        """Schedule a turn for every active group, because there may be events to deliver."""
        if self._active:
            for name, group in self._active.items():
                self._woken[name] = None
                if group.pool.polled:
                    group.pool.note_backlog(group.host.wake, has_events=True)
            self._agenda.soon(self._turn)

    def _wake_group(self, name: str) -> None:
        if (group := self._active.get(name)) is not None:
            self._woken[name] = None
            if group.pool.polled:  # A pull may come before the turn, and tries only the backlog.
                group.pool.note_backlog(group.host.wake, has_events=True)
            self._agenda.soon(self._turn)

    def serve_now(self, group: Group) -> None:
        """Serve a group ahead of the others: when its regulator admits it, or for a pull."""
        self._woken[group.name] = None
        self._woken.move_to_end(group.name, last=False)
        self._serve_woken()

    def open_group(self, name: str, policy: RetryPolicy, *, mode: str = "shared") -> None:
        """Start delivering to a consumer group that already exists in this partition.

        This builds the group's queue from its saved cursor and retries. If its members may hold
        leases from the former leader, a grace period begins. If the group is already open in this
        mode, only its retry policy is updated.
        """
        if (former := self._groups.get(name)) is not None:
            if former.mode == mode:
                former.set_policy(policy)
                return
            former.close()
        group = self._build_group(name, policy, mode)
        saved = group.saved
        self._recover_leases(group)
        self._groups[name] = group
        self._active.pop(name, None)
        # Skip the events that retention has deleted here. Each replica deletes on its own, so the
        # previous leader may still have had them.
        if saved.cursor.low < (first := self._state.first_position):
            group.skip([(0, first)], SettleReason.PURGED)
        group.pass_hidden()
        if name == JOB_GROUP and (redrive := self._state.groups.get(REDRIVE_GROUP)):
            self.spare_hook([(0, redrive.cursor.low), *redrive.cursor.above()])
        if saved.stopping:
            group.stop_jobs(saved.stopping)
            group.settle_stopped()
        if group.queue.dead_letters:
            post_given_up(group.host, name, saved.since_ms, saved.retries.rows())
        self.on_open(group)

    def spare_hook(self, letters: Iterable[Run]) -> None:
        """Keep dead letters that were retried, redriven or purged from a typed task's hook."""
        if (hook := self._groups.get(JOB_GROUP)) is not None:
            hook.skip([run for run in letters if run[0] < run[1]], SettleReason.PURGED)

    def _build_group(self, name: str, policy: RetryPolicy, mode: str) -> Group:
        """Return a group with the queue that its saved cursor and retries describe."""
        saved = self._state.groups[name]
        queue = RULES[mode].queue(policy, saved.cursor, saved.retries)
        if saved.reruns:
            queue.restore_reruns(saved.reruns)
        now_ms = self._env.clock.now_ms()
        # The retries may have been saved while a clock was ahead.
        if (peak_ms := self._state.times.peak_ms(self._state.applied_ms)) > now_ms:
            queue.set_retries_back(peak_ms - now_ms, now_ms)
        # A bound method takes a third of the memory of a `partial`.
        host = self._host._replace(wake=MethodType(self._wake_group, name))
        if isinstance(queue, FairQueue):
            queue.wake = host.wake
        return Group(
            host=host,
            name=name,
            saved=saved,
            queue=queue,
            reader=self._reader(queue, host),
            policy=policy,
            mode=mode,
            rules=RULES[mode],
            generation=self.generation(name),
            reset_ms=self._fork.reset_ms(saved.since_ms),
            is_recovered=self._recovered.get(name) is saved,
            pass_on=self.pass_on,
            pass_report=self.pass_report,
            grace_rules=self.grace_rules,
            led_ms=self._note_leading(),
        )

    def _recover_leases(self, group: Group) -> None:
        """Prepare a new group for the leases of a former leader, and for those of a split."""
        saved = group.saved
        loans = saved.loans
        if loans is not None and loans.parent == self._partition and loans.borrowed:
            group.borrowed = Borrowed(group.host, group.name, saved, group.queue)
        if group.is_recovered and saved.roster is not None:
            group.grace.begin(saved.roster, self._recovered_end)
        if loans is not None:
            if loans.parent != self._partition:
                lent.lease_to_parent(group, loans.lent)
            group.grace.review()

    def generation(self, name: str) -> int:
        """Return the number that a group's deliveries carry, and that acks must repeat (I29).

        Positions are used again after a group's reset, or after the log has lost records. The
        number changes then, so that an old ack cannot settle a new delivery. It is the time of the
        group's creation or last reset, plus the id of any fork.
        """
        return self._fork.generation(self._state.groups[name].since_ms)

    def set_policy(self, policy: RetryPolicy) -> None:
        """Set every group's retry policy. Existing leases and retries keep their deadlines."""
        for group in self._groups.values():
            group.set_policy(policy)

    def apply_controls(
        self,
        name: str,
        settings: Mapping[str, int],
        regulator: Regulator | None,
        key_limits: KeyLimits,
    ) -> None:
        """Apply a group's controls, if it is open: retry settings, a regulator, and limits per key.

        `regulator` is None unless the group is paused or limited.
        """
        group = self._groups.get(name)
        if group is None or self._stopping:
            return
        group.settings = settings
        group.keeps_history = bool(settings.get("history"))
        group.regulator = regulator
        group.set_policy(group.policy)
        group.limit_keys(key_limits)
        if regulator is not None:
            regulator.attach(group.queue)
        self._wake_group(name)

    def renew_group(self, name: str) -> None:
        """Restart delivery to a consumer group whose cursor was reset.

        The group keeps its members. Its in-flight deliveries and scheduled retries are dropped, so
        the members must not start what they have buffered.
        """
        old = self._groups.pop(name, None)
        if old is not None:
            old.endings.reset(self._state.groups[name].cursor.low)
            old.empty_buffers()
            old.close()
            self.open_group(name, old.policy, mode=old.mode)
            self.apply_controls(name, old.settings, old.regulator, old.key_limits)
            self.set_members(name, old.pool, joined=old.joined)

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
        cursor = saved.cursor
        end = self._committer.end_position
        since_ms = self._state.times.to_clock(saved.since_ms)
        group = self._groups.get(name)
        if group is None and cursor.low < (first := self._state.first_position):
            cursor = cursor.copy()
            cursor.settle(cursor.low, first)  # Those events are deleted.
        oldest = cursor.next_unsettled(0)
        known = Progress(cursor.low, end, cursor.lag(end), 0, len(saved.retries), since_ms, oldest)
        if group is None:
            return known
        queue = group.queue
        return replace(
            known,
            lag=queue.lag(end),
            leased=queue.leased,
            retrying=queue.retrying,
            dead_letters=queue.dead_letters,
            is_paused=queue.is_paused or group.has_letter_backlog,
            look_ahead_full=isinstance(queue, LookAheadQueue) and queue.is_exhausted(end),
            limited_keys=0 if group.limiter is None else len(group.limiter.limited),
        )

    def queue(self, name: str) -> GroupQueue | None:
        """Return a group's queue, or None if no member has joined it on this leader."""
        group = self._groups.get(name)
        return None if group is None or self.is_stale(name) else group.queue

    def has_deliveries(self, name: str) -> bool:
        """Tell whether a group has leases or retries, even from before a reset."""
        group = self._groups.get(name)
        return group is not None and group.queue.leased + group.queue.retrying > 0

    def unattended_ms(self, name: str) -> int:
        """Return for how long a group has had no member on this leader, and no lease."""
        group = self._groups.get(name)
        if self._led_ms is None or (group is not None and (group.joined or group.queue.leased)):
            return 0
        since_ms = self._led_ms if group is None or group.left_ms is None else group.left_ms
        return self._env.clock.monotonic_ms() - since_ms

    def exhausted_groups(self) -> list[str]:
        """Return the keyed and fair groups with members that cannot read any further keys."""
        end = self._committer.end_position
        queues = ((name, group.queue) for name, group in self._active.items())
        return [n for n, q in queues if isinstance(q, LookAheadQueue) and q.is_exhausted(end)]

    def in_flight(self, name: str, member: Member) -> int:
        """Count the deliveries leased to a member in this partition."""
        group = self._groups.get(name)
        return 0 if group is None else group.queue.in_flight(member.id)

    def has_work(self, name: str) -> bool:
        """Tell whether a group has an event that a member with credit would be sent."""
        group = self._groups.get(name)
        # A sweep is work on the group's next events, which a pull should wait for.
        if group is None or self.holds.of(group) not in {None, Hold.SWEEP}:
            return False
        return group.queue.has_work(self._committer.end_position, self._env.clock.instant())

    def held_by(self, name: str, position: int) -> Hold | None:
        """Return what keeps a group from being sent an event, if it is open."""
        if (group := self._groups.get(name)) is None:
            return None
        return self.holds.of(group) or (Hold.GRACE if position in group.queue.withheld else None)

    def set_members(self, name: str, pool: Pool, *, joined: bool) -> None:
        """Set the consumers that receive a group's events from this partition.

        Removed consumers may still ack the events that they already have. `joined` is True if any
        member is connected to this node. Such a group stays open even if it is deleted meanwhile.
        """
        group = self.group(name)
        group.set_members(pool, joined=joined)
        if pool.members:
            self._active[name] = group
        self._prefetcher.wake()
        self._wake_group(name)

    def release_member(self, name: str, member: Member, *, orderly: bool = True) -> None:
        """Release a departed member's leases. If it did not unsubscribe, it may have crashed."""
        if (group := self._groups.get(name)) is not None:
            group.grace.leave(member, orderly=orderly or self._stopping)

    def group(self, name: str) -> Group:
        """Return an open group, for the operations on its leases.

        Raises:
            Overloaded: this node has not loaded the group yet.
        """
        group = self._groups.get(name)
        if group is None:  # A new leader opens a group only when a member joins.
            raise Overloaded(
                f"group {name!r} is not loaded on this partition leader yet; try again"
            )
        return group

    def opened_group(self, name: str) -> Group | None:
        """Return a group, or None if it is not open."""
        return self._groups.get(name)

    def withdrawn(self, start: int, stop: int) -> list[Run]:
        """Return the positions in `[start, stop)` that are, or are being, withdrawn everywhere."""
        runs = self._state.outcomes.withdrawn.overlaps(start, stop)
        for positions in self.withdrawing:
            runs += positions.overlaps(start, stop)
        return runs

    def end_expired(self, group: Group, runs: list[Run], expires_ms: int) -> None:
        """End a group's deliveries of events that expire at `expires_ms`, if that has passed."""
        if expires_ms <= self._env.clock.now_ms():
            self.sender.expirer.end(group, runs, expires_ms)

    def wants_letter(self, letter: DeadLetter) -> bool:
        """Tell whether a failed event should still be published to the dead-letter topic.

        It should not if it was acked meanwhile, or if its consumer group was reset or deleted.
        """
        group = self._groups.get(letter.group)
        return (
            group is not None
            and group.saved.since_ms == letter.since_ms
            and not self.is_stale(letter.group)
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
        runs = [
            (letter.position, letter.position + 1)
            for letter in letters
            if self.wants_letter(letter)
        ]
        if runs:
            self._groups[letters[0].group].purge(RunSet(runs), SettleReason.DEAD_LETTERED, outcome)
        else:
            outcome(None)

    def restart_grace(self) -> None:
        """Count the grace periods from now, because no member could reach this leader before."""
        self._led_ms = self._env.clock.monotonic_ms()

    def _note_leading(self) -> int:
        """Return when this node began to lead, which is now if nothing has noted it before.

        Grace periods count from that time. A waiting member can open its group before `run` begins.
        """
        if self._led_ms is None:
            self._led_ms = self._env.clock.monotonic_ms()
        return self._led_ms

    async def run(self) -> None:
        """Deliver until stopped, and host the background reads until cancelled."""
        self._note_leading()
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
            self._background.cancel(self._serve_woken)
            self._prefetcher.close()

    def _turn(self) -> None:
        """Serve the woken groups. During a backlog, let all other partitions go first."""
        if self._gives_way_until_ms and self._env.clock.monotonic_ms() < self._gives_way_until_ms:
            self._background.soon(self._serve_woken)
        else:
            self._serve_woken()

    def _serve_woken(self) -> None:
        """Serve the woken groups in order, and schedule another turn if some remain.

        Nothing is sent while the node lacks its lease. Members cannot renew their leases then
        either, so they get extra time when the node has it again.
        """
        if self._stopping or self.holds.handovers or self._nursery is None:
            return
        if not self.holds.may_send():
            self._was_suspended = True
            return
        now = self._env.clock.instant()
        self._correct_retries(now.wall_ms)
        if self._was_suspended:
            self._was_suspended = False
            for resumed in self._active.values():
                resumed.queue.allow_renewals(now.monotonic_ms, self.grace_rules.grace_ms)
        try:
            for _ in range(min(len(self._woken), _GROUPS_PER_CALL)):
                group = self._active.get(self._woken.popitem(last=False)[0])
                if group is not None and self._serve(group, now):
                    # The group used up its turn: move it to the back and let other tasks run.
                    self._woken[group.name] = None
                    self._gives_way_until_ms = now.monotonic_ms + _GIVE_WAY_MS
                    break
            if self._woken:
                self._agenda.soon(self._turn)
                if self._env.clock.monotonic_ms() - now.monotonic_ms > _LONG_TURN_MS:
                    self._gives_way_until_ms = now.monotonic_ms + _GIVE_WAY_MS
        except CorruptRecord as error:
            self._on_corruption(error)

    def _serve(self, group: Group, now: Instant) -> bool:
        """Expire a group's leases and send its events. Return True if more could be sent.

        Otherwise, schedule the group's next turn for its next ack deadline or retry. A group with
        neither members nor leases becomes inactive.
        """
        queue = group.queue
        due_ms = queue.next_event_ms(now)
        if (due_ms is not None and due_ms <= now.wall_ms) or group.borrowed:
            group.endings.expire()
        if group.stops is not None:
            group.settle_stopped()
        if self.sender.send(group, now):
            return True
        if group.regulator is not None:
            group.regulator.review()
        if (len(group.pool.members) > 1 or group.former) and queue.leased:
            self._request_returns(group, now)
        else:
            group.return_requests.due_ms = None
        if not group.pool.members and not queue.leased and not group.borrowed:
            del self._active[group.name]
        elif (due_ms := queue.next_event_ms(now)) is not None:
            self._agenda.at(due_ms, group.host.wake)
        return False

    def _request_returns(self, group: Group, now: Instant) -> None:
        """Ask busy members for their buffered events if other members have stayed idle."""
        for member in group.return_requests.due(group.pool.idle(2), now.monotonic_ms):
            if group.queue.in_flight(member.id):
                share_buffer(group, member)
        if group.return_requests.due_ms is not None:
            self._agenda.at(now.to_wall(group.return_requests.due_ms), group.host.wake)
        else:
            group.wait_for_members()

    def _new_host(
        self,
        on_dead_letters: Callable[[Sequence[DeadLetter]], None],
        record_bytes: int,
        repeats: Repeats,
    ) -> Host:
        return Host(
            self._partition,
            self._committer,
            self.failures,
            self._env.clock,
            self._env.random.random,
            self.wake,
            on_dead_letters,
            self.withdrawn,
            correct_retries=self._correct_retries,
            agenda=self._agenda,
            epoch=lambda: self._state.epoch,
            record_bytes=record_bytes,
            repeats=repeats,
        )

    def _reader(self, queue: GroupQueue, host: Host) -> GroupReader:
        """Create the reader that loads a group's events, and their keys if the queue needs them."""
        spawn = MethodType(self._spawn, host.wake)
        if isinstance(queue, LookAheadQueue):
            return KeyedReader(self._events, self._prefetcher, spawn, queue)
        return GroupReader(self._events, self._prefetcher, spawn, queue.cursor.low)

    def _spawn(self, wake: Callable[[], None], read: Callable[[], Awaitable[None]]) -> None:
        """Run `read` in a background task, and then call `wake`."""

        async def read_and_wake() -> None:
            await read()
            wake()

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
        if self._env.clock.now_s() < self._reader_until_s and self._nursery and not self._stopping:
            return True
        end = self._committer.end_position
        groups = () if self._stopping or self._nursery is None else self._active.values()
        return any(group.pool.members and group.reader.keeps_up(end) for group in groups)

    def _correct_retries(self, now_ms: int) -> None:
        """If the wall clock has stepped back, move the retries so that they wait no longer."""
        by_ms = self._seen_ms - now_ms
        self._seen_ms = now_ms
        if by_ms > _STEP_MS:
            for group in self._groups.values():
                group.log_retries(group.queue.set_retries_back(by_ms, now_ms), ignore)
            self.wake()
