"""Sends a group's deliverable events to its members, and skips the others.

An event is undeliverable if it has expired, or is meant for another group. That is known only once
it has been read, so such events are leased like any other, and are then ended without being sent.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from chronosdb.node.partition.delivering import isolation
from chronosdb.node.partition.delivering.buffers import Buffers
from chronosdb.node.partition.delivering.expiring import Expirer
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.holds import Hold, Holds
from chronosdb.node.partition.delivering.members import Member, Need
from chronosdb.node.partition.delivering.reruns import renewed
from chronosdb.node.partition.reading.fetcher import READ_BYTES, Fetcher
from chronosdb.node.partition.reading.group_reader import Spawn
from chronosdb.node.partition.reading.keyed_reader import KeyedReader
from chronosdb.node.partition.stored.delivery import deliveries, positions_of
from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.stored.targeted import GroupFilter
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.committer import Committer
from chronosdb.node.partition.writing.counters import Counters
from chronosdb.sched import PERMIT_MS, FairQueue, Grant, Instant, RunSet
from chronosdb.wal import WalError
from chronosdb.wire.messages import Deliver, DeliverSuspects
from chronosdb.wire.messages.consuming import NEEDS_CLAIM, PERMITTED, RUNS_ALONE

#: Events leased between two checks of a member's capacity.
_STEP: Final = 256
#: The step for a group's only member. It is larger, because no other member needs a share.
_SOLE_STEP: Final = 1024
#: Events handled for one group before the next group gets a turn: a few milliseconds of work.
_TURN: Final = 4096
#: The same for a fair group, which picks its events one by one.
_FAIR_TURN: Final = 192
#: Copying a slice into a frame counts for this many events of a turn.
_SLICE_COST: Final = 4
_GAPS_PER_TURN: Final = 512
#: One turn begins to admit at most this many new members; see `Grace.admit`.
_ADMISSIONS: Final = 64
#: How long a key waits for a member to hand back a buffered event, before it goes on without it.
_RETURN_MS: Final = 200
#: After this many small batches with events to skip, a sweep checks the next `_SWEEP_EVENTS` at
#: once.
_SWEEP_AFTER: Final = 16
_SWEEP_EVENTS: Final = 1024
#: Under these holds, a turn goes on until a later step stops it. A group must reach its regulator,
#: for example, to get a place in the line there.
_PREPARED: Final = frozenset({None, Hold.PAUSE, Hold.LIMIT, Hold.SWEEP})


class Sender:
    """Sends one partition's events to the members of its groups.

    `spawn` runs a background read. `turn` serves a group at once, and is the callback by which a
    regulator admits a group that had to wait.
    """

    def __init__(
        self,
        state: PartitionState,
        committer: Committer,
        events: Fetcher,
        counters: Counters,
        *,
        spawn: Spawn,
        turn: Callable[[Group], None],
        expirer: Expirer,
        holds: Holds,
    ) -> None:
        self._state = state
        self._committer = committer
        self._events = events
        self._counters = counters
        self._spawn = spawn
        self._turn = turn
        self.expirer = expirer
        self._holds = holds

    def send(self, group: Group, now: Instant) -> bool:
        """Send a consumer group's members as many events as they can accept.

        Each step picks a member, leases events to it, finds those in memory and sends them. If they
        must first be read from disk, the leases are undone, and the end of the read wakes the
        group. Return True if sending stopped early to give other groups a turn.
        """
        end = self._ready_end(group)
        visible = group.queue.visible
        reruns = group.saved.reruns
        taken = 0
        step = _STEP if group.pool.sole is None else _SOLE_STEP
        turn = _FAIR_TURN if type(group.queue) is FairQueue else _TURN
        # Call `has_work` even during a sweep. It marks due retries as seen; otherwise their timer
        # fires again at once and the loop spins.
        while group.queue.has_work(end, now) and not group.is_sweeping:
            member = None if group.reader.waiting else _next_member(group)
            if member is None:
                group.wait_for_members(has_events=True)
                return False
            limit = min(step, turn, _capacity(group, member))
            if taken >= turn or (group.regulator and not (limit := self._admit(group, limit))):
                group.pool.note_backlog(group.host.wake, has_events=True)
                return taken >= turn
            expiry = GroupFilter(
                group.name, self._committer.stamper.reached_ms(now.wall_ms), now.wall_ms
            )
            lease_ms = member.begin_lease(group.queue.policy.ack_timeout_ms)
            if not (grants := _lease(group, member, limit, end, now=now, lease_ms=lease_ms)):
                taken += _SLICE_COST
                continue
            upto = sum([visible.count(start, stop) for start, stop, _ in grants])
            if (loaded := group.reader.find(grants, end)) is None:
                group.queue.undo_take(grants, 0, now.wall_ms)
                return False
            frames = deliveries(
                renewed(loaded, grants, group.saved, self._state.times) if reruns else loaded,
                grants,
                visible,
                subscription=member.subscription,
                partition=group.host.partition,
                sent_ms=now.wall_ms,
                lease_ms=lease_ms,
                since_ms=group.generation,
                expiry=expiry,
                frame_bytes=member.frame_bytes,
            )
            for delivery in frames:
                _deliver(group, member, self._by_clock(delivery.frame), len(delivery.due_ms))
                self._counters.sent(delivery.frame, delivery.due_ms)
                if (handled := delivery.upto) < upto and not member.capacity():
                    # Bound the bytes in flight to a client, however large the events are.
                    break
            else:
                handled = expiry.done
            if handled < upto:
                group.queue.undo_take(grants, handled, now.wall_ms)
                upto = handled
            taken += upto + _SLICE_COST * len(loaded.slices)
            if expiry.expired or expiry.skipped:
                self._pass_over(group, positions_of(grants, visible)[:upto], expiry, limit, end)
            group.count_slots(member)
            self._read_more_keys(group)
        group.pool.note_backlog(group.host.wake, has_events=group.is_sweeping)
        group.reader.release()
        return False

    def _read_more_keys(self, group: Group) -> None:
        """Have a keyed or fair group read more keys, now that events have left its look-ahead."""
        if isinstance(group.reader, KeyedReader):
            group.host.wake()

    def _by_clock(self, frame: Deliver) -> Deliver:
        """Convert a frame's publish times from log time to the clock's time."""
        if not (times := self._state.times).offset_ms:
            return frame
        return replace(frame, published=times.column_to_clock(frame.published))

    def _admit(self, group: Group, limit: int) -> int:
        """Return how many events a paused or limited group may be sent now, up to `limit`."""
        regulator = group.regulator
        assert regulator is not None
        unsent = group.queue.lag(self._committer.end_position) - group.queue.leased
        admitted = regulator.admit(
            group.queue, max(1, min(limit, unsent)), partial(self._turn, group)
        )
        if regulator.paused:
            group.reader.release()
        # Divide by the members, rounding up, so that one does not buffer events that others could
        # start.
        return -(-admitted // len(group.pool.members))

    def _ready_end(self, group: Group) -> int:
        """Return the position below which a group may be sent events now; 0 if it gets none.

        This also prepares those events: it settles the gaps that compaction has left, and reads the
        keys that a keyed or fair group needs.
        """
        end = self._committer.end_position if self._holds.as_leader(group) in _PREPARED else 0
        end = self._skip_compacted(group, end) if group.gapless < self._state.kept.end else end
        if (
            isinstance(reader := group.reader, KeyedReader)
            and group.pool.members
            and reader.read_keys(self._state.first_position, end)
        ):
            group.host.wake()  # A later turn reads more keys.
        return end

    def _skip_compacted(self, group: Group, end: int) -> int:
        """Settle the next positions that compaction has removed; return where deliveries must stop."""
        kept = self._state.kept
        start = max(group.gapless, group.queue.cursor.low)
        gaps, group.gapless = kept.gaps(start, _GAPS_PER_TURN)
        group.skip(gaps, SettleReason.PURGED)
        group.host.wake()
        return min(end, group.gapless)

    def _pass_over(
        self, group: Group, leased: Int64s, filtered: GroupFilter, limit: int, end: int
    ) -> None:
        """Skip the undeliverable events among the positions that were just `leased`.

        `filtered` has their indices, and `limit` is the most events that could be leased. A rate or
        a member's credit can keep each batch small, but must not slow the skipping of a large
        expired backlog. So after `_SWEEP_AFTER` small batches, this starts a sweep.
        """
        positions = leased.tolist()
        if (limit if group.limiter is None else len(positions)) < _STEP:
            group.passed += 1
        # A skipped event normally costs its key no turn. It does when a sweep is about to start, so
        # that a key with many ended events holds up no other key.
        if isinstance(group.queue, FairQueue) and 0 < group.passed < _SWEEP_AFTER:
            indices = (*filtered.expired, *filtered.skipped)
            group.queue.return_turns(positions[i] for i in indices if i < len(positions))
        self._skip(group, positions, filtered)
        if group.passed >= _SWEEP_AFTER and positions:
            group.passed = 0
            group.is_sweeping = True
            start = positions[-1] + 1
            stop = min(end, group.queue.visible.after(start, _SWEEP_EVENTS))
            self._spawn(partial(self._sweep, group, start, stop))

    async def _sweep(self, group: Group, start: int, stop: int) -> None:
        """Read the waiting events in `[start, stop)` together, and skip the undeliverable ones.

        The group gets no deliveries meanwhile.
        """
        waiting = group.queue.waiting(start, stop)
        reruns = group.saved.reruns.following(start, stop - start) if group.saved.reruns else ()
        for position, *_ in reruns:  # They do not expire.
            waiting.remove(int(position), int(position) + 1)
        with suppress(WalError):  # The read for the delivery will report the error.
            if waiting:
                _, pages = await self._events.at_positions(
                    list(waiting), READ_BYTES, skip_lost=True
                )
                now_ms = group.host.clock.now_ms()
                filtered = GroupFilter(
                    group.name, self._committer.stamper.reached_ms(now_ms), now_ms
                )
                deque(filtered.pieces(Slice(page, 0, page.batch.count) for page in pages), 0)
                self._skip(group, [at for run in waiting for at in range(*run)], filtered)
        group.is_sweeping = False

    def _skip(self, group: Group, positions: Sequence[int], filtered: GroupFilter) -> None:
        """End, without delivering them, the events that have expired or target another group."""

        def runs(indices: list[int]) -> RunSet:
            return RunSet((positions[i], positions[i] + 1) for i in indices if i < len(positions))

        self.expirer.end(group, runs(filtered.expired), filtered.latest_ms)
        group.skip(runs(filtered.skipped), SettleReason.PURGED)


def _next_member(group: Group) -> Member | None:
    """Pick the next member with free capacity, round robin. Idle members go first.

    Only a member that `Grace` has admitted is picked, and the admission of new ones begins
    here. Return None if no member has room.
    """
    grace = group.grace
    if (member := group.pool.sole) is not None:
        if member.capacity() > 0 and (member.id in grace.admitted or grace.admit(member)):
            return member
        return None
    newcomers = 0
    for member in group.pool.candidates():
        if member.id in grace.admitted:
            return member
        if not grace.is_admitting(member):
            newcomers += 1
        if grace.admit(member):
            return member
        if newcomers == _ADMISSIONS:
            break  # The group is woken when their roster record is logged.
    return None


def _capacity(group: Group, member: Member) -> int:
    """Return how many events to send to the member that `_next_member` has just picked."""
    if member.slots is not None:
        has_rate = group.regulator is not None and group.regulator.limits.rate is not None
        member.slots.enforce(is_enforced=has_rate or group.rules.enforces_slots)
        group.buffers = group.buffers or Buffers(group.host, group.queue, group.pool)
    return max(1, member.capacity())  # It had a free slot a moment ago, or had no limit.


def _lease(
    group: Group, member: Member, limit: int, end: int, *, now: Instant, lease_ms: int
) -> list[Grant]:
    """Lease a member's next events. There may be none, if they must run alone elsewhere."""
    grants = group.queue.take(
        member.id, limit, end, now, buffered=member.cooperative, lease_ms=lease_ms
    )
    if group.queue.suspects and member.slots is not None:
        return isolation.place(group.queue, group.pool, member, grants, now.wall_ms)
    return grants


def _deliver(group: Group, member: Member, frame: Deliver, count: int) -> None:
    """Send a member a frame of `count` events, and charge them to the group's regulator.

    Events that the member must claim before it starts them are marked in the frame.
    """
    needs = _needed_claims(group, member, frame) if group.limiter or group.queue.suspects else b""
    if needs or (member.cooperative and group.reset_ms):
        positions = frame.positions.cast("q") if RUNS_ALONE in needs else ()
        alone_ms = isolation.alone_ms(group.queue, positions)
        permit_ms = PERMIT_MS if PERMITTED in needs else 0
        frame = DeliverSuspects.of(frame, needs, group.reset_ms, alone_ms, permit_ms)
    if member.knows_history != group.keeps_history:
        member.tell_history(is_kept=group.keeps_history)
    member.deliver(frame, count)
    group.pass_turn()
    if group.pool.sole is None:
        group.pool.end_turn(member)
    if group.regulator is not None:
        group.regulator.spend(group.queue, count)
    group.return_requests.add(member)
    if group.buffers is not None and not group.rules.is_ordered:
        group.buffers.add(member, count)


def _needed_claims(group: Group, member: Member, frame: Deliver) -> bytes:
    """Return what each event of a frame needs before it starts, or empty bytes if nothing.

    An event needs a claim if it may have crashed a consumer, or if its key has a rate, which
    counts starts. So does any limited event for a member that `reserves`, because that cannot
    hand it back. A first attempt may get a permit instead; see `KeyLimiter`. If a member cannot
    claim, or starts its events at once, they are charged to their keys now.
    """
    positions = frame.positions.cast("q")
    needs = bytes(len(positions))
    if member.cooperative and group.queue.suspects:
        needs = bytes(map(group.queue.suspects.level, positions))
    if (limiter := group.limiter) is None:
        return needs if any(needs) else b""
    monotonic_ms = group.host.clock.monotonic_ms()
    events = zip(positions, frame.attempts.cast("H"), strict=True)
    needs_claim = limiter.limits.rate is not None or member.reserves
    if needs_claim and member.cooperative and not member.is_polled:
        marks = bytearray(needs)
        for i, (position, attempt) in enumerate(events):
            if not marks[i] and position in limiter.unstarted:
                # The late ack of an earlier attempt would end a lease before its permit lapses.
                may_permit = member.takes_permits and attempt == 1
                is_permitted = may_permit and limiter.permit(position, monotonic_ms)
                marks[i] = PERMITTED if is_permitted else NEEDS_CLAIM
        needs = bytes(marks)
    else:
        for position, attempt in events:
            group.queue.started(position, position + 1, member.id, attempt, monotonic_ms)
    return needs if any(needs) else b""


def share_buffer(group: Group, member: Member) -> None:
    """Ask a busy member to hand back buffered events for an idle one.

    With key limits, any that it has neither returned nor started after `_RETURN_MS` are waived,
    so that their keys can go on.
    """
    if isolation.is_making_room(group.pool, member):
        return
    group.take_back(member, Need.HALF)
    if group.limiter is not None and (positions := _unstarted(group, member)):
        group.host.agenda.after(_RETURN_MS, partial(_waive, group, member, positions))


def _unstarted(group: Group, member: Member) -> set[int]:
    """Return a member's events that count against key limits, and have not started."""
    unstarted = group.limiter.unstarted if group.limiter is not None else ()
    leases = (piece for at in unstarted for piece in group.queue.leases(at, at + 1))
    return {position for position, _, lease in leases if lease.member == member.id}


def _waive(group: Group, member: Member, positions: set[int]) -> None:
    """Waive those `positions` that the member has still not started; see `KeyLimiter`."""
    if group.limiter is not None:
        stuck = sorted(positions & _unstarted(group, member))
        group.limiter.waive(stuck, group.host.clock.monotonic_ms())
