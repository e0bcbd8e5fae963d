"""Keeps a group's leases through a change of leader or a lost connection (guarantee I27).

Leases are not logged. Instead the log has a *roster* of the members that may hold some, with one
*entry* for each. A member is *admitted*, and so may be sent events, only once its entry is logged
and it has reported its leases.

As in NFSv4 (RFC 7530, 9.6.2), a new leader begins with a *grace period*. It withholds the events
that may have been delivered, and *awaits* the members on the roster, asking each for its leases.
The period ends with the last answer, or at a deadline, towards which only the time counts in which
members can reach the node. After a planned change of leader, a *handover* in the log names the
leased events exactly, so that no others are withheld. It also has the deadline of each HTTP client's
lease; see `inherited.py`.

A member whose connection is lost is *absent*. It gets a short grace period of its own, in which it
keeps its leases. Those of events that it is known not to have started end sooner.

If two members report one event, the first keeps it, unless the second is still awaited and has a
later attempt.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from chronosdb.node.partition.delivering.borrowed import Borrowed
from chronosdb.node.partition.delivering.failures import CRASH_TEXT, Cause
from chronosdb.node.partition.delivering.host import Host
from chronosdb.node.partition.delivering.inherited import InheritedLeases
from chronosdb.node.partition.delivering.members import INHERITED, LeaseReport, Member
from chronosdb.node.partition.delivering.modes import Rules
from chronosdb.node.partition.delivering.pool import Pool
from chronosdb.node.partition.delivering.reasons import HeldLeases, Reason
from chronosdb.node.partition.delivering.roster_writer import RECORD_ROWS, RosterWriter
from chronosdb.node.partition.stored.records import (
    LAST_START_BYTES,
    PULLED_LEASE_BYTES,
    Handover,
    PulledLease,
    Run,
    pack_runs,
    unpack_runs,
)
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.partition.views.roster import PLAIN, PULLERS, Roster
from chronosdb.node.partition.writing.proposals import Outcome
from chronosdb.sched import GroupQueue, Instant, KeyLimiter, Lease, RunSet, Stage
from chronosdb.sched.lease import Piece
from chronosdb.wire.limits import MAX_EXTEND_MS

#: The default of `reconnect_grace`.
_RECONNECT_MS: Final = 10_000
#: How long an absent member keeps the events that no handler is expected to finish.
_BRIEF_MS: Final = 500
#: A retry that is due within this time may have been due already on the former leader's clock.
_SKEW_MS: Final = 1000
#: Members that were lost at about the same time share a check of their deadlines.
_TICK_MS: Final = 50
_RELEASES_PER_CALL: Final = 16
_STALL_CHECK_MS: Final = 500
#: The most keys whose last starts a handover names.
_LAST_STARTS_MAX: Final = 16_384
#: A handover that no change of leader has followed within this time has failed.
_HANDOVER_MS: Final = 10_000


@dataclass(slots=True)
class GraceRules:
    """The settings for grace periods, which all groups of a node share."""

    grace_ms: int = 0
    #: How long a member keeps its leases without a connection. A killed worker's jobs wait as long.
    reconnect_ms: int = _RECONNECT_MS
    #: Tells since when members can reach this node, in seconds on the monotonic clock. A time in the
    #: future may yet become earlier.
    reachable_s: Callable[[], float] = lambda: 0.0
    #: Tells whether a balancer may yet notice this node's start, which would make that time later.
    may_be_unnoticed: Callable[[], bool] = lambda: False
    #: Tells whether the feature level lets a handover list the leases of HTTP clients.
    lists_leases: Callable[[], bool] = lambda: False


class _Endings(Protocol):
    def abort(self, cause: Cause, held: HeldLeases) -> None: ...


class _Group(Protocol):
    """What `Grace` uses of the `Group` that owns it."""

    host: Host
    name: str
    saved: GroupState
    queue: GroupQueue
    generation: int
    settings: Mapping[str, int]
    limiter: KeyLimiter | None
    borrowed: Borrowed | None
    pool: Pool
    rules: Rules

    @property
    def endings(self) -> _Endings: ...
    @property
    def leases(self) -> GroupQueue | Borrowed: ...
    def ack(self, runs: Sequence[Run], outcome: Outcome, *, member: int) -> None: ...
    def release(self, member: Member, reason: Reason) -> None: ...
    def resumed(self, member: Member) -> None: ...
    def settle_stopped(self) -> None: ...


class _Absence(NamedTuple):
    """A member's lost connections that still have leases, and when those end (monotonic time)."""

    connections: list[Member]
    until_ms: int
    #: When they lose their unstarted events. None if they have, or keep them to the end.
    buffered_until_ms: int | None = None

    @property
    def next_ms(self) -> int:
        """The earlier deadline."""
        return min(self.until_ms, self.buffered_until_ms or self.until_ms)


class Grace:
    """Decides which members of a group may be sent events, and which may resume leases."""

    def __init__(self, group: _Group, rules: GraceRules, led_ms: int) -> None:
        #: When this node became the leader, on the monotonic clock.
        self._led_ms = led_ms
        #: After `close`, the group may be freed, so callbacks must not use it.
        self._group: _Group = weakref.proxy(group)
        self._is_closed = False
        self._host = host = group.host
        self._queue = group.queue
        self._rules = rules
        self._roster = RosterWriter(
            group.name,
            group.saved,
            generation=group.generation,
            committer=host.committer,
            agenda=host.agenda,
            on_logged=host.wake,
        )
        #: The ids of the members that are on the roster and have reported their leases.
        self.admitted: set[int] = set()
        #: Whether every member that may have had leases of a former leader has reported them.
        self.is_complete = False
        #: The members that hold or may get leases, by id, and how many of them share each entry.
        self._members: dict[int, Member] = {}
        self._sharers: defaultdict[int, int] = defaultdict(int)
        #: The ids of the members that were asked for their leases, and whether each has answered.
        self._answered: dict[int, bool] = {}
        #: The entries of the former leader's roster that have not reported.
        self._awaited: set[int] = set()
        #: Whether they get any time for that.
        self._is_waiting = False
        #: When the last lease of an HTTP client ends, and the longest that it is waited for.
        self._pulled_until_ms = self._pulled_wait_ms = 0
        self._had_plain = False
        self._is_withholding = False
        #: Whether the former leader's log named the leased events.
        self._is_exact = True
        #: The events that HTTP clients may hold, if that log named them separately.
        self._pulled: list[Run] | None = None
        self._absent: dict[int, _Absence] = {}
        self._inherited: InheritedLeases | None = None
        #: When this leader last logged a handover, on the monotonic clock.
        self._handed_over_ms: int | None = None

    def begin(self, roster: Roster, end: int) -> None:
        """Begin the grace period: withhold the events that the members on `roster` may hold.

        `end` is the number of events that had fired when this leader took over.
        """
        now = self._host.clock.instant()
        self._awaited = roster.entries - {PLAIN}
        self._had_plain = PLAIN in roster.entries
        self._is_exact = roster.handover is not None and roster.handover.is_exact
        if roster.handover is not None and roster.handover.pulled is not None:
            self._pulled = unpack_runs(roster.handover.pulled)
        # If the log has forked since, no lease can be resumed.
        self._is_waiting = (
            bool(self._rules.grace_ms) and roster.generation == self._group.generation
        )
        if self._had_plain and self._queue.lag(end):
            self._host.repeats.missing(self._group.name, [PLAIN], ())
        if self._awaited:
            self._is_withholding = True
            self._queue.withhold(maybe_leased(roster, end), now.wall_ms + _SKEW_MS)
            if roster.handover is not None and PULLERS in self._awaited and self._is_waiting:
                self._await_pullers(roster.handover, now)
            self._check_deadlines()

    def _await_pullers(self, handover: Handover, now: Instant) -> None:
        """Keep the leases of HTTP clients, which need not call again before those end.

        Those that the handover does not list prolong the grace period, by an ack timeout at most
        unless the topic was split. The parent partition keeps the leases of lent events.
        """
        loans = self._group.saved.loans
        lent = loans.lent if loans and loans.parent != self._host.partition else RunSet()
        own = [
            one._replace(start=start, stop=stop)
            for one in handover.leases
            for start, stop in lent.gaps(one.start, one.stop)
        ]
        if own:
            self._inherited = InheritedLeases(self._group, own, now)
        self._pulled_until_ms = now.to_monotonic(handover.pulled_until_ms)
        timeout_ms = self._queue.policy.ack_timeout_ms
        self._pulled_wait_ms = MAX_EXTEND_MS if self._is_split() else timeout_ms

    def _is_split(self) -> bool:
        return bool(self._group.borrowed or self._group.saved.lent)

    def _until_ms(self, now_ms: int) -> int:
        """Return when the grace period ends, if it begins now at the latest."""
        if not self._is_waiting:
            return self._led_ms
        begun_ms = max(self._led_ms, round(min(self._rules.reachable_s() * 1000, now_ms)))
        pulled_ms = min(self._pulled_until_ms, begun_ms + self._pulled_wait_ms)
        return max(begun_ms + self._rules.grace_ms, pulled_ms)

    def _awaits_balancer(self) -> bool:
        """Tell whether the grace period goes on, as all members may be behind a slow balancer.

        That delays no event, because the group has no member to send it to.
        """
        return self._is_waiting and not self._group.pool.members and self._rules.may_be_unnoticed()

    def close(self) -> None:
        """Leave the roster as it is, for the next leader."""
        self._is_closed = True
        self._roster.close()
        self._answered.clear()
        self._host.agenda.cancel(self._check_deadlines)

    def admit(self, member: Member) -> bool:
        """Tell whether a member may be sent events, and begin its admission if necessary.

        Admission logs the member's roster entry and asks for its leases. The group is woken when
        either is done.
        """
        self._track(member)
        self._roster.add(member.entry)
        self._ask(member)
        if member.entry in self._roster.logged and self._answered.get(member.id, True):
            self.admitted.add(member.id)
        return member.id in self.admitted

    def is_admitting(self, member: Member) -> bool:
        """Tell whether a member's admission has begun, and only awaits its record or its report."""
        return member.id in self._members and member.entry in self._roster.entries

    def member(self, member_id: int) -> Member | None:
        """Return a member that may hold leases."""
        return self._members.get(member_id)

    def is_lost(self, member_id: int) -> bool:
        """Tell whether a cooperative member keeps its leases only in case it reconnects."""
        member = self._members.get(member_id)
        if member is None or (absence := self._absent.get(member.entry)) is None:
            return False
        return member.cooperative and member in absence.connections

    def greet(self, members: Iterable[Member]) -> None:
        """Ask each of `members` to report its leases, if it is awaited or has just reconnected.

        A member that has reconnected gets a whole grace period for its answer.
        """
        if self._awaited and self._rules.may_be_unnoticed():  # See `_awaits_balancer`.
            self._host.agenda.soon(self._check_deadlines)
        for member in members if self._awaited or self._absent else ():
            if (entry := member.entry) not in self._awaited and entry not in self._absent:
                continue
            if (absence := self._absent.get(entry)) and member.id not in self._answered:
                until_ms = self._host.clock.monotonic_ms() + self._rules.grace_ms
                self._absent[entry] = _Absence(absence.connections, until_ms)
            self._track(member)
            self._ask(member)

    def resume(
        self,
        member: Member,
        runs: Iterable[Run],
        attempt: int,
        lease_ms: int = 0,
        stage: Stage = Stage.STARTED,
    ) -> None:
        """Give a member back the leases that it had from a former leader or connection.

        This does nothing once the member has finished reporting and is not awaited. `lease_ms` is
        the time that the leases have left, by default that of a delivery to this member.
        """
        is_awaited = member.entry in self._awaited
        if not is_awaited and self._answered.get(member.id, True):
            return
        absence = self._absent.get(member.entry)
        own = {connection.id for connection in absence.connections} if absence else set()

        def replaces(held: Lease) -> bool:
            if held.member in own:
                return held.attempt == attempt
            return is_awaited and held.attempt < attempt

        lease_ms = lease_ms or member.begin_lease(self._queue.policy.ack_timeout_ms)
        now_ms = self._host.clock.monotonic_ms()
        lease = Lease(member.id, attempt, now_ms + lease_ms, stage=stage, leased_ms=now_ms)
        fired = self._host.committer.end_position
        for start, stop in runs:
            if start < fired:
                self._group.leases.resume(start, min(stop, fired), lease, replaces)
        self._group.resumed(member)
        self.review()

    def claim_inherited(self, member: Member, position: int, attempt: int) -> bool:
        """Pass an inherited lease to the pulling member, and return whether there was one.

        It keeps its deadline. If that has passed while no leader served, it gets a new one.
        """
        pieces = self._inherited.within(position, position + 1) if self._inherited else ()
        for start, stop, held in pieces:
            if held.attempt == attempt:
                now_ms = self._host.clock.monotonic_ms()
                lease = held._replace(member=member.id)
                if lease.deadline_ms <= now_ms:
                    lease = lease._replace(deadline_ms=now_ms + self._queue.policy.ack_timeout_ms)
                self._track(member)
                self._group.leases.resume(start, stop, lease, lambda _held: True)
                self._group.resumed(member)
                return True
        return False

    def restate(self, outcome: Outcome) -> None:
        """Keep a logged handover true after HTTP clients have extended or released leases.

        While the leader may be changing, `outcome` waits for a new record, so that no client is
        told a deadline which the next leader would not know. An older handover is revoked instead.
        """
        handover = self._roster.handover
        since_ms = self._handed_over_ms
        now = self._host.clock.instant()
        if handover is None or not handover.leases:
            outcome(None)
        elif since_ms is None or now.monotonic_ms > since_ms + _HANDOVER_MS:
            self._roster.add(PULLERS)
            outcome(None)
        else:
            leases = _on_wall_clock(self._pulled_leases(self._leases()), now)
            holders = {*self._roster.entries, PULLERS}
            self._roster.hand_over(holders, replace(handover, leases=leases), outcome)

    def resume_handed_over(self, member: Member, run: Run, attempt: int) -> None:
        """Restore the leases on events that a silent member has not started, and cannot report.

        This node knows them only if it has handed the partition over to itself, as in a split.
        """
        held = member.handed_over.get(self._host.partition)
        if held and member.entry in self._awaited:
            self.resume(member, held.remove(*run), attempt, stage=Stage.BUFFERED)

    def review(self) -> None:
        """Stop withholding once no member is awaited, or every event is accounted for."""
        if not self._awaited and not self._is_closed and self._group.borrowed:
            self._group.borrowed.end_unreported()
        is_prolonged = self._pulled_wait_ms and not self._is_closed
        if is_prolonged and not (self._is_split() or self._may_be_pulled()):
            # The members that may still hold events can report, so they get only the usual time.
            self._pulled_wait_ms = 0
            self._host.agenda.soon(self._check_deadlines)
        if self._is_withholding and not self._may_be_held():
            self._is_withholding = False
            self._queue.end_withholding()
            self._host.wake()

    def _may_be_held(self) -> bool:
        """Tell whether an awaited member may hold any withheld event."""
        # HTTP clients never report, so what other members had buffered must not wait for that.
        if self._pulled is not None and self._awaited == {PULLERS}:
            return self._may_be_pulled()
        return bool(self._awaited and self._queue.withheld)

    def _may_be_pulled(self) -> bool:
        """Tell whether an HTTP client may hold any withheld event."""
        withheld = self._queue.withheld
        if self._pulled is None:
            return bool(withheld)
        return any(withheld.overlaps(*run) for run in self._pulled)

    def leave(self, member: Member, *, orderly: bool) -> None:
        """End a departed member's leases, unless it may be about to reconnect.

        A member that lost its connection, and is able to report leases, keeps them for a while.
        """
        self.admitted.discard(member.id)
        can_resume = self._answered.pop(member.id, None) is not None
        absence = self._absent.get(member.entry)
        has_leases = absence is not None or self._queue.in_flight(member.id)
        if can_resume and has_leases and not orderly:
            earlier = absence.connections if absence else []
            member.lost_ms = now_ms = self._host.clock.monotonic_ms()
            absence = _Absence([*earlier, member], now_ms + self._absence_ms(member))
            if member.is_heard_out:
                absence = absence._replace(buffered_until_ms=now_ms + _BRIEF_MS)
            self._absent[member.entry] = absence
            self._host.agenda.after(absence.next_ms - now_ms, self._check_deadlines)
        else:
            self._release(member, Reason.INTERRUPTED if orderly else member.loss)

    def _absence_ms(self, member: Member) -> int:
        """Return how long a member's leases outlast its connection.

        If a node has failed on the way to it, it gets as long as after a failover.
        """
        rules = self._rules
        reconnect_ms = self._group.settings.get("reconnect_grace_ms", rules.reconnect_ms)
        if rules.grace_ms < _BRIEF_MS:  # A `lease_grace` of zero, or nearly, limits this wait too.
            reconnect_ms = min(reconnect_ms, rules.grace_ms)
        brief_ms = min(reconnect_ms, _BRIEF_MS)
        if member.is_evicted:
            return brief_ms
        if member.has_lost_relay:
            return max(reconnect_ms, rules.grace_ms)
        return max(reconnect_ms - member.timed_out_after_ms, brief_ms)

    def _end_buffers(self, entry: int) -> None:
        """End an absent member's leases on the events that it has not announced to start.

        They end as in a crash, because a proxy may have lost the last announcement.
        """
        absence = self._absent.pop(entry)
        running = []
        for member in absence.connections:
            pieces = self._unstarted(member)
            held = self._queue.in_flight(member.id)
            if sum(stop - start for start, stop, _ in pieces) == held:
                self._release(member, member.loss)
                continue
            running.append(member)
            cause = Cause(member.loss, CRASH_TEXT, member=member)
            # In an ordered group, they could only overtake the running event.
            for start, stop, lease in () if self._group.rules.is_ordered else pieces:
                self._group.endings.abort(cause, HeldLeases([(start, stop)], lease.attempt))
        if running:
            self._absent[entry] = _Absence(running, absence.until_ms)
        self._host.wake()

    def _unstarted(self, member: Member) -> list[Piece]:
        """Return the leases of a lost connection whose events are known not to have started."""
        runs = member.unannounced(self._host.partition) if member.is_heard_out else ()
        return [
            (start, stop, lease)
            for run in runs
            for start, stop, lease in self._group.leases.leases(*run)
            if lease.member == member.id and lease.stage is Stage.BUFFERED
        ]

    def resumable(self) -> RunSet | None:
        """Return the unfinished events that are leased, if the next leader can resume them all."""
        pieces = self._queue.next_leases(0, RECORD_ROWS + 1)
        holders = (self._members.get(one.member) for *_, one in pieces if one.member != INHERITED)
        can_report = all(member is not None and member.entry != PLAIN for member in holders)
        if pieces and not (can_report and self._rules.grace_ms and len(pieces) <= RECORD_ROWS):
            return None
        return RunSet(piece[:2] for piece in pieces if self._queue.is_open(*piece[:2]))

    def hand_over(self, outcome: Outcome) -> None:
        """Log exactly which events are leased, so that the next leader withholds no others.

        Nothing is logged if the leases do not fit in one record; the next leader then waits as
        after a crash. `outcome` is called in either case.
        """
        # The next leader has another monotonic clock, so the record holds wall-clock times.
        now = self._host.clock.instant()
        pieces = self._leases()
        own = self._queue.next_leases(0, RECORD_ROWS + 1)
        runs = list(iter(RunSet([*(piece[:2] for piece in own), *self._queue.withheld])))
        borrowed = self._group.borrowed
        is_awaiting = bool(self._queue.withheld) or bool(borrowed and borrowed.is_unreported)
        holders = self._awaited.copy() if is_awaiting else set()
        pulled = RunSet()
        pulled_until_ms = 0
        if PULLERS in holders:
            pulled = self._maybe_pulled()
            pulled_until_ms = now.to_wall(self._until_ms(now.monotonic_ms))
        holders |= self._note_holders(pieces)
        leases = _on_wall_clock(self._pulled_leases(pieces), now)
        for lease in leases:
            holders.add(PULLERS)
            pulled.add(lease.start, lease.stop)
        has_room = len(leases) * PULLED_LEASE_BYTES <= self._host.record_bytes // 4
        if not (has_room and self._rules.lists_leases()):
            pulled_until_ms = max([pulled_until_ms, *(one.deadline_ms for one in leases)])
            leases = []
        logged = self._group.saved.roster
        last_starts = self._hand_over_rates(now)
        is_needed = holders or last_starts or self._roster.entries or (logged and logged.entries)
        fits = max(len(pieces), len(runs), len(holders)) <= RECORD_ROWS
        if is_needed and fits:
            self.admitted.clear()
            # If we still withhold events after a crash, the handover is inexact and may cover a
            # whole backlog. That must not wait for one HTTP client's lease, so the grace period
            # only starts over.
            is_exact = self._is_exact or not self._queue.withheld
            until_ms = pulled_until_ms if is_exact else 0
            is_mixed = PULLERS in holders and (len(holders) > 1 or self._pulled is not None)
            named = pack_runs(pulled) if is_mixed else None
            handover = Handover(pack_runs(runs), until_ms, is_exact, last_starts, named, leases)
            self._handed_over_ms = now.monotonic_ms
            self._roster.hand_over(holders, handover, outcome)
        else:
            outcome(None)

    def _leases(self) -> list[Piece]:
        """Return the leases, also on borrowed events; more than `RECORD_ROWS` if there are."""
        pieces = self._queue.next_leases(0, RECORD_ROWS + 1)
        if borrowed := self._group.borrowed:
            pieces += borrowed.table.following(0, RECORD_ROWS + 1)
        return pieces

    def _note_holders(self, pieces: Iterable[Piece]) -> set[int]:
        """Note in each member which of the leases it has, and return those members' entries."""
        held: defaultdict[int, RunSet] = defaultdict(RunSet)
        entries = set()
        for start, stop, lease in pieces:
            if (member := self._members.get(lease.member)) is not None:
                entries.add(member.entry)
                held[member.id].add(start, stop)
                member.handed_over[self._host.partition] = held[member.id]
        return entries

    def _pulled_leases(self, pieces: Iterable[Piece]) -> Iterator[Piece]:
        """Yield the leases that HTTP clients hold."""
        for start, stop, lease in pieces:
            member = self._members.get(lease.member)
            if member is not None and member.entry == PULLERS:
                yield start, stop, lease
            elif lease.member == INHERITED and self._inherited:
                yield from self._inherited.within(start, stop)

    def _maybe_pulled(self) -> RunSet:
        """Return the withheld events that HTTP clients may hold."""
        withheld = self._queue.withheld
        if self._pulled is None:
            return withheld.copy()
        return RunSet(part for run in self._pulled for part in withheld.overlaps(*run))

    def _hand_over_rates(self, now: Instant) -> list[tuple[bytes, int]]:
        """Return the keys' last starts, so that the next leader can continue their rates.

        They fill at most half a record. From now on, the limiter refuses further starts.
        """
        if (limiter := self._group.limiter) is None:
            return []
        most = min(_LAST_STARTS_MAX, self._host.record_bytes // (2 * LAST_START_BYTES))
        starts = limiter.hand_over(now.monotonic_ms, most)
        return [(key, now.to_wall(start_ms)) for key, start_ms in starts]

    def _track(self, member: Member) -> None:
        """Remember a member, and count it as a user of its roster entry."""
        if member.id not in self._members:
            self._members[member.id] = member
            self._sharers[member.entry] += 1

    def _ask(self, member: Member) -> None:
        """Send a member `AskLeases`, unless it was asked already or cannot report leases."""
        if member.entry not in {PLAIN, PULLERS} and member.id not in self._answered:
            is_expected = member.entry in self._awaited or member.entry in self._absent
            # A member that joined this leader without any events has nothing to report, so do not
            # wait for its answer. Ask it anyway, because the request tells it the epoch.
            self._answered[member.id] = not is_expected and member.empty_at_ms >= self._led_ms
            on_report = partial(self._reported, member)
            member.ask_leases(
                self._host.partition, self._host.epoch(), self._group.generation, on_report
            )

    def _reported(self, member: Member, report: LeaseReport) -> None:
        """Apply one part of a member's report: ack finished events, and resume running ones.

        After the last part the member is no longer awaited, and its earlier connections lose the
        leases that it did not report.
        """
        if self._is_closed or self._answered.get(member.id, True):
            return
        if report.finished:
            self._group.ack(report.finished, lambda _error: None, member=member.id)
        for start, stop, attempt, lease_ms in report.running:
            self.resume(member, [(start, stop)], attempt, lease_ms)
        if report.more:
            return
        self._answered[member.id] = True
        member.handed_over.pop(self._host.partition, None)
        if (absence := self._absent.pop(member.entry, None)) is not None:
            for connection in absence.connections:
                self._release(connection, Reason.UNREPORTED)
        if member.entry in self._awaited:
            self._awaited.remove(member.entry)
            self.is_complete = not self._awaited and not self._had_plain
            self.review()
        self._host.wake()

    def _release(self, member: Member, reason: Reason) -> None:
        """End a member's leases, and remove its roster entry if no other member shares that."""
        self._group.release(member, reason)
        if self._members.pop(member.id, None) is not None:
            self._sharers[member.entry] -= 1
            self._remove_if_unused(member.entry)

    def _remove_if_unused(self, entry: int) -> None:
        """Remove an entry from the roster, unless it is awaited or anyone may hold leases under it."""
        if not self._sharers[entry]:
            del self._sharers[entry]
            if entry not in self._awaited and not (entry == PULLERS and self._inherited):
                self._roster.remove(entry)

    def _stalled(self) -> list[Member]:
        """Return the members for which a split waits beyond the grace period.

        They are connected and have not answered, as under a call that holds the GIL. The
        connection's own limit on silence ends the wait.
        """
        if not self._is_split():
            return []
        return [self._members[one] for one, has in self._answered.items() if not has]

    def _end_grace_period(self) -> None:
        """Stop awaiting the members that have not reported, except those that are stalled."""
        stalled = self._stalled()
        for member in stalled:
            member.requeue_unannounced()  # It may have fallen silent while the log was sealed.
        overdue_entries = self._awaited - {member.entry for member in stalled}
        if overdue_entries:
            self._report_missing(overdue_entries)
        self._awaited -= overdue_entries
        for entry in sorted(overdue_entries):
            self._remove_if_unused(entry)

    def _report_missing(self, entries: set[int]) -> None:
        """Name the members that have not reported, if they may have been running any job (I41)."""
        group = self._group
        if not (self._may_be_held() or (group.borrowed and group.borrowed.is_unreported)):
            return
        repeats = self._host.repeats
        repeats.missing(group.name, entries, self._members.values())
        if self._is_exact and entries == self._awaited:  # After a crash, no log names their events.
            runs = self._queue.visible.exact(list(iter(self._queue.withheld)))
            repeats.of_worker(group.name, Reason.UNREPORTED, None, runs)

    def _end_inherited(self) -> list[int]:
        """End the overdue inherited leases after the grace period; return the next deadline, if any."""
        if (inherited := self._inherited) is None or PULLERS in self._awaited:
            return []
        if ended := inherited.end_overdue(self._host.clock.instant()):
            for run in self._group.saved.stopping:
                ended.remove(*run)
            self._host.repeats.of_worker(self._group.name, Reason.UNREPORTED, None, ended)
            self._group.settle_stopped()
        self._host.wake()
        if inherited:
            return [inherited.next_end_ms]
        self._inherited = None
        self._remove_if_unused(PULLERS)
        return []

    def _check_deadlines(self) -> None:
        """End whatever wait is over, and schedule the next check."""
        if self._is_closed:
            return
        now_ms = self._host.clock.monotonic_ms()
        overdue = (entry for entry, absent in self._absent.items() if absent.next_ms <= now_ms)
        entries = list(islice(overdue, _RELEASES_PER_CALL))
        for entry in entries:
            if now_ms < self._absent[entry].until_ms:
                self._end_buffers(entry)
                continue
            for connection in self._absent.pop(entry).connections:
                self._release(connection, connection.loss)
        if len(entries) == _RELEASES_PER_CALL:
            self._host.agenda.soon(self._check_deadlines)
            return
        if (until_ms := self._until_ms(now_ms)) <= now_ms:
            if not self._awaits_balancer():
                self._end_grace_period()
            until_ms = now_ms + _STALL_CHECK_MS
        deadlines_ms = self._end_inherited()
        self.review()
        deadlines_ms += (absence.next_ms for absence in self._absent.values())
        if self._awaited:
            deadlines_ms.append(until_ms)
        if deadlines_ms:
            self._host.agenda.after(min(deadlines_ms) - now_ms, self._check_deadlines, _TICK_MS)


def _on_wall_clock(pieces: Iterable[Piece], now: Instant) -> list[PulledLease]:
    return [
        PulledLease(
            start, stop, one.attempt, now.to_wall(one.deadline_ms), now.to_wall(one.leased_ms)
        )
        for start, stop, one in pieces
    ]


def maybe_leased(roster: Roster | None, end: int) -> RunSet:
    """Return the positions below `end` that a former leader may have leased, given its roster.

    An empty roster means none, and a handover lists them. Otherwise any event may have been leased.
    """
    if not end or (roster is not None and not roster.entries):
        return RunSet()
    if roster is None or roster.handover is None:
        return RunSet([(0, end)])
    return RunSet(unpack_runs(roster.handover.runs))
