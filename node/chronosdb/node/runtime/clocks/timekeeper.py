"""Decides what time it is, and how far that can be trusted (guarantee I28). No I/O.

*Steady time* counts from boot, includes suspends, and cannot be set. Every other clock is described
by its *offset* from steady time. A *step* is a change of the system clock's offset by more than
`max_skew_ms`. A *vote* is a reading of the clock of one of the cluster's Raft voters.

The *node's time* fires events. It normally follows the system clock. After a step, it instead runs
on from its previous value until the new time is accepted. In a cluster, the votes must confirm the
new time. A step forward must also last for the *hold*, `hold_ms`, unless a majority of the voters
already uses the new time, as when only this machine was paused. A jump of the node's time is a
*move*.

*Trusted time* decides what is deleted. It is the node's time without the moves forward that have
not yet lasted for `trust_after_ms` of uptime. Downtime counts as a move forward, because a clock
that is wrong at boot looks the same.

Steady time also counts while the node is stopped. So a node that restarts without a reboot knows its
earlier offsets, and holds a step forward as if it had kept running. A standalone node only continues
a hold: a step while it was stopped counts as downtime.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple, TypeAlias, final

from msgspec import Meta

#: A step up to this size may be time that really passed, as in a virtual machine that was paused.
CREDIBLE_STEP_MS: Final = 90 * 24 * 3_600_000
#: How long a starting node waits for a further voter to decide between clocks that disagree.
_TIE_MS: Final = 3000
#: For this long after a step, a request with a relative time waits for the voters' clocks.
_VOTES_MS: Final = 1000
#: The most untrusted moves that are kept. Further ones are merged into the last.
_MOVES_MAX: Final = 32

#: A stored number. The bounds keep the sums of a damaged file within a log's 64-bit times.
_StoredMs: TypeAlias = Annotated[int, Meta(ge=-(2**53), le=2**53)]


@dataclass(frozen=True, slots=True)
class TimeOptions:
    """The settings `max_clock_skew`, `clock_step_hold` and `clock_trust_after`."""

    max_skew_ms: int
    hold_ms: int
    trust_after_ms: int
    in_cluster: bool


class Move(NamedTuple):
    """A jump of the node's time that is not trusted yet."""

    from_ms: _StoredMs
    by_ms: _StoredMs
    #: The uptime at which the move becomes trusted.
    until_ms: _StoredMs


class SavedTime(NamedTuple):
    """The timekeeper's state that a node saves for its next start."""

    now_ms: _StoredMs
    #: Summed over restarts.
    uptime_ms: _StoredMs
    moves: Annotated[list[Move], Meta(max_length=_MOVES_MAX)]


class Offsets(NamedTuple):
    """The part of the timekeeper's state that is valid only until the machine reboots."""

    offset_ms: _StoredMs
    system_offset_ms: _StoredMs
    #: The steady time of the last step.
    stepped_ms: _StoredMs


class Vote(NamedTuple):
    """Bounds on the offset of a voter's system clock or node time from our steady time."""

    low_ms: int
    high_ms: int


@final
class Timekeeper:
    """Turns readings of the system clock, and of the voters' clocks, into the node's time."""

    def __init__(
        self,
        options: TimeOptions,
        saved: SavedTime | None,
        steady_ms: int,
        offset_ms: int,
        earlier: Offsets | None = None,
    ) -> None:
        self.options = options
        self._saved = saved
        #: The offsets of the last run, if that was in the same boot.
        self._earlier = earlier
        self._started_ms = self._steady_ms = steady_ms
        #: The offsets of the node's time and of the system clock.
        self.offset_ms = self.system_offset_ms = offset_ms
        self.follows_system = False
        #: `is_known`: the node's time may be acted on. `_is_confirmed`: it is also accepted as
        #: right, rather than being a lower bound taken from voters that disagree.
        self.is_known = self._is_confirmed = False
        self._first_offset_ms = offset_ms
        #: The number of steps since the start, and the size and steady time of the last.
        self.steps = self.last_step_ms = 0
        self._stepped_ms = steady_ms
        #: The voters' system clocks. Invariant: all were requested after our last step.
        self._votes: dict[str, Vote] = {}
        #: Likewise the voters' node times.
        self._time_votes: dict[str, Vote] = {}
        self._majority = 1
        self._tied_ms: int | None = None
        #: The moves that are not trusted yet, oldest first. Invariant: all have the same direction.
        self._moves: list[Move] = []
        #: The untrusted moves forward that the last move back has cancelled, merged into one. Its
        #: `from_ms` tells when the clock went wrong.
        self.undone: Move | None = None
        #: Grows with each step and each move, and when a move becomes trusted.
        self.changes = 0
        self.observe(steady_ms, offset_ms)

    @property
    def now_ms(self) -> int:
        """The node's time at the last reading."""
        return self._steady_ms + self.offset_ms

    @property
    def untrusted_ms(self) -> int:
        """How far trusted time is behind the node's time."""
        return max(0, sum(move.by_ms for move in self._moves))

    @property
    def incredible_ms(self) -> int:
        """How far the node's time has jumped forward since the start, if over 90 days, or 0."""
        ahead_ms = self.offset_ms - self._first_offset_ms
        return ahead_ms if ahead_ms > CREDIBLE_STEP_MS else 0

    @property
    def floor_ms(self) -> int:
        """The node's time just before it moved back, while that move is untrusted; otherwise 0."""
        return max((move.from_ms for move in self._moves if move.by_ms < 0), default=0)

    @property
    def since_step_ms(self) -> int:
        """The age of the last step."""
        return self._steady_ms - self._stepped_ms

    @property
    def awaits_votes(self) -> bool:
        """Whether the system clock has just stepped, and not every voter has been heard since."""
        is_recent = self.steps > 0 and self.since_step_ms < _VOTES_MS
        is_undecided = self.options.in_cluster and not self.follows_system
        return is_recent and is_undecided and len(self._votes) < 2 * self._majority - 1

    @property
    def error_ms(self) -> int:
        """How far a majority's node time is ahead of this node's; 0 if they agree, or if unknown."""
        reached_ms = self._reached_ms(self._time_votes)
        if reached_ms is None or self._is_agreed(self.offset_ms, self._time_votes):
            return 0
        return reached_ms - self.offset_ms if self._is_agreed(reached_ms, self._time_votes) else 0

    @property
    def _behind_ms(self) -> int:
        """The total size of the moves back that are not trusted yet."""
        return max(0, -sum(move.by_ms for move in self._moves))

    @property
    def _uptime_ms(self) -> int:
        return self._steady_ms - self._started_ms + (self._saved.uptime_ms if self._saved else 0)

    def observe(self, steady_ms: int, offset_ms: int) -> None:
        """Process a reading of the system clock, given as its offset from `steady_ms`.

        Moves that have lasted long enough become trusted. If the reading shows a step, the node's
        time stops following the system clock, and the earlier votes are discarded.
        """
        self._steady_ms = steady_ms
        while self._moves and self._moves[0].until_ms <= self._uptime_ms:
            del self._moves[0]
            self.changes += 1
        step_ms = offset_ms - self.system_offset_ms
        self.system_offset_ms = offset_ms
        if abs(step_ms) > self.options.max_skew_ms:
            self.steps += 1
            self.changes += 1
            self.last_step_ms = step_ms
            self._stepped_ms = steady_ms
            self.follows_system = False
            self._votes.clear()
            self._time_votes.clear()
        if self.follows_system:
            self.offset_ms = offset_ms
        else:
            self._decide()

    def vote(
        self,
        voter: str,
        vote: Vote,
        asked_ms: int,
        voters: Collection[str],
        node_time: Vote | None = None,
    ) -> None:
        """Record a voter's system clock and node time, requested at steady time `asked_ms`.

        A vote that was requested before our last step is ignored. `voters` names all current
        voters, and the votes of any others are dropped.
        """
        if asked_ms >= self._stepped_ms:
            self._votes[voter] = vote
            self._time_votes.pop(voter, None)
            if node_time is not None:
                self._time_votes[voter] = node_time
        self._time_votes = {name: one for name, one in self._time_votes.items() if name in voters}
        self._votes = {name: one for name, one in self._votes.items() if name in voters}
        self._majority = len(voters) // 2 + 1

    def refutes(self, stamp_ms: int, created_ms: int) -> bool:
        """Tell whether a stored time in the future is wrong, rather than the node's time.

        `created_ms` is when the topic or schedule that stores it was created. If our clock is
        earlier than that, and months behind the stored time, our clock is probably the wrong one,
        as after a dead clock battery. Nothing is refuted while our time is unconfirmed, or has
        recently moved back.
        """
        if not self._is_confirmed or self.now_ms < self.floor_ms:
            return False
        undone_ms = self.undone.by_ms if self.undone else 0
        return self.now_ms >= created_ms or stamp_ms - self.now_ms <= CREDIBLE_STEP_MS + undone_ms

    def saved(self) -> SavedTime:
        """Return the state to save for the node's next start."""
        return SavedTime(self.now_ms, self._uptime_ms, list(self._moves))

    def offsets(self) -> Offsets | None:
        """Return the offsets to save for a start in the same boot, unless they are in doubt."""
        if not self._is_confirmed:
            return None
        return Offsets(self.offset_ms, self.system_offset_ms, self._stepped_ms)

    def _decide(self) -> None:
        """Decide the node's time while it does not follow the system clock.

        It follows the system clock again as soon as that is allowed. Until then, a running node
        keeps its offset. A starting node adopts the voters' time, once they agree or `_TIE_MS` has
        passed.
        """
        if not self.is_known and self._earlier is not None:
            self._hold_at_start(self._earlier)
        if self._may_follow():
            self._move_to(self.system_offset_ms)
            self.follows_system = self._is_confirmed = True
        elif not self._is_confirmed and (reached_ms := self._reached_ms(self._votes)) is not None:
            # A starting node has no time to continue from, so it takes the voters'. Using their
            # lower bound means that nothing fires early.
            self._is_confirmed = self._is_agreed(reached_ms, self._votes)
            if self._tied_ms is None:
                self._tied_ms = self._steady_ms
            is_overdue = self._steady_ms - self._tied_ms >= _TIE_MS
            if self._is_confirmed or (is_overdue and not self.is_known):
                self._move_to(reached_ms)

    def _hold_at_start(self, earlier: Offsets) -> None:
        """Continue from the last run's time, if the time that the start would take is ahead of it."""
        skew_ms = self.options.max_skew_ms
        is_alone = not self.options.in_cluster
        offset_ms = self.system_offset_ms if is_alone else self._reached_ms(self._votes)
        if offset_ms is None or offset_ms - earlier.offset_ms <= skew_ms:
            return
        if not self.options.hold_ms or self._is_agreed(offset_ms, self._time_votes):
            return
        if is_alone and earlier.system_offset_ms - earlier.offset_ms <= skew_ms:
            return
        self._move_to(earlier.offset_ms)
        self._is_confirmed = True
        if not self.steps and (ahead_ms := self.system_offset_ms - earlier.offset_ms) > skew_ms:
            self.steps = 1
            self.last_step_ms = ahead_ms
            if abs(self.system_offset_ms - earlier.system_offset_ms) <= skew_ms:
                self._stepped_ms = min(self._stepped_ms, earlier.stepped_ms)

    def _may_follow(self) -> bool:
        """Tell whether the node's time may follow the system clock again.

        It may if the two agree. Otherwise a step forward waits for the hold, and in a cluster the
        voters' system clocks must confirm ours.
        """
        ahead_ms = self.system_offset_ms - self.offset_ms
        if self._is_confirmed and abs(ahead_ms) <= self.options.max_skew_ms:
            return True
        # A step forward that mostly undoes an untrusted move back is a correction, and is not held.
        # That is so if it ends nearer to the time before the move than to the node's time.
        is_ahead = ahead_ms > 2 * self._behind_ms
        if self._is_confirmed and is_ahead and self.since_step_ms < self.options.hold_ms:
            return self._is_agreed(self.system_offset_ms, self._time_votes)
        return not self.options.in_cluster or self._is_agreed(self.system_offset_ms, self._votes)

    def _reached_ms(self, votes: dict[str, Vote]) -> int | None:
        """Return the highest offset that a majority has reached: the median, if all have voted."""
        lows = sorted(vote.low_ms for vote in votes.values())
        return lows[-self._majority] if len(lows) >= self._majority else None

    def _is_agreed(self, offset_ms: int, votes: dict[str, Vote]) -> bool:
        """Tell whether an offset is neither ahead of a majority's clocks, nor behind a majority's."""
        skew_ms = self.options.max_skew_ms
        not_ahead = sum(offset_ms <= vote.high_ms + skew_ms for vote in votes.values())
        not_behind = sum(offset_ms >= vote.low_ms - skew_ms for vote in votes.values())
        return min(not_ahead, not_behind) >= self._majority

    def _move_to(self, offset_ms: int) -> None:
        """Set the offset of the node's time, and record the jump as an untrusted move.

        The first call makes the time known. It restores the moves saved by the last run, and counts
        the downtime since then as another move.
        """
        by_ms = offset_ms - self.offset_ms
        self.offset_ms = offset_ms
        if self.is_known:
            self.changes += 1
            self._note_move(by_ms)
            return
        self.is_known = True
        if self._saved is not None:
            # `trust_after_ms` may have been lowered since the moves were saved.
            latest_ms = self._uptime_ms + self.options.trust_after_ms
            self._moves = [
                move._replace(until_ms=min(move.until_ms, latest_ms)) for move in self._saved.moves
            ]
            self._note_move(self._started_ms + offset_ms - self._saved.now_ms)
        self._first_offset_ms = offset_ms + self._behind_ms

    def _note_move(self, by_ms: int) -> None:
        """Add a move, after cancelling it against the latest ones in the other direction."""
        moves = self._moves
        skew_ms = self.options.max_skew_ms
        left_ms = by_ms
        if by_ms < -skew_ms:
            self.undone = None
        while moves and abs(left_ms) > skew_ms and (moves[-1].by_ms > 0) != (left_ms > 0):
            last = moves.pop()
            left_ms += last.by_ms
            if by_ms < 0:
                self.undone = last._replace(by_ms=left_ms - by_ms)
            if (left_ms > 0) == (last.by_ms > 0):
                break
        if abs(left_ms) <= skew_ms or not self.options.trust_after_ms:
            return
        move = Move(self.now_ms - left_ms, left_ms, self._uptime_ms + self.options.trust_after_ms)
        if len(moves) == _MOVES_MAX:
            last = moves.pop()
            move = Move(last.from_ms, last.by_ms + left_ms, move.until_ms)
        moves.append(move)
