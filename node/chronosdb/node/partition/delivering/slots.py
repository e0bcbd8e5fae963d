"""Sends a worker no more events than it can start soon (guarantees I30 and I34).

A member's *slots* are the number of handlers that it runs at the same time. It may hold an event
for each, and also those that it will start in the next moments, so that it never waits for the
network. How many these are is judged by what it has just finished.

An event that waits in a member's buffer holds up its key in a keyed group. In a fair or
rate-limited group, it would later start regardless of turns and rate. Such groups *enforce* the
slots even for an only member, and look ahead only briefly. In any other group they matter only
where members share a partition. A member then keeps the best speed that it has shown, so that a
burst finds it ready, until it has to hand events back; see `buffers.py`.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

#: A member may hold as many events as it has finished in this period and the one before: if its
#: slots are enforced, and otherwise.
_ENFORCED_PERIOD_MS: Final = 50
_PERIOD_MS: Final = 200
#: A member that has emptied its buffer was waiting for the network. Assume that it is this many
#: times faster.
_DRY_FACTOR: Final = 4
#: The first rest, which doubles up to `_DOUBLINGS` times while the member stays stuck.
_REST_MS: Final = 1000
_DOUBLINGS: Final = 4
#: A member that runs events of the group rests this many times as long, since it will report back.
_RUNNING_FACTOR: Final = 4


class State(Enum):
    """What decides how many events a member is sent."""

    #: Its slots and its speed.
    OPEN = auto()
    #: Its handlers are busy, though perhaps with other topics or nodes. It is sent nothing.
    RESTING = auto()
    #: After a rest, it is sent one event, which waits for its next free handler.
    PROBING = auto()
    #: The member itself says how many more it can start; see `wire.messages.Window`.
    DECLARED = auto()


OPEN, RESTING, PROBING, DECLARED = State
_TRANSITIONS: Final[Mapping[State, tuple[State, ...]]] = {
    OPEN: (OPEN, RESTING, DECLARED),
    RESTING: (OPEN, RESTING, PROBING, DECLARED),
    PROBING: (OPEN, RESTING, DECLARED),
    DECLARED: (OPEN, DECLARED),
}


class Slots:
    """How many events one member may hold in all partitions of this node.

    `least` is the number of slots that the member has declared. It may be too low, or the network
    slow, so a member that reports a free handler is always sent more. `ahead` is how many more
    it may hold before it has shown any speed. Only this class writes its fields.
    """

    def __init__(self, least: int, ahead: int = 0) -> None:
        self.least = least
        self.state = OPEN
        #: Whether other members could take its events.
        self.is_shared = False
        self.held = 0
        self._is_enforced = False
        #: The most that it may hold while it is probing, or the rest of its declared window.
        self._cap = 0
        #: How often in a row it has been stuck for a whole rest.
        self._rests = 0
        self._count = least
        self._ahead = ahead
        #: The number of the current period, and the leases that ended in it and in the one before.
        self._period = self._ended = self._ended_before = 0

    @property
    def is_limiting(self) -> bool:
        """Whether `room` applies, and not only the member's credits."""
        return self._is_enforced or self.is_shared

    @property
    def may_have_surplus(self) -> bool:
        """Whether the member holds more than its enforced slots, by our own estimate."""
        is_estimated = self._is_enforced and self.state is not DECLARED
        return is_estimated and self.held > self.least

    @property
    def rest_ms(self) -> int:
        """The length of the present rest."""
        return (_REST_MS << min(self._rests, _DOUBLINGS)) * (_RUNNING_FACTOR if self.held else 1)

    def room(self, now_ms: float, *, is_idle: bool) -> int:
        """Return how many more events the member may be sent.

        A member that is idle although it is at its limit may be sent as many again as it holds.
        """
        if self.state is DECLARED:
            return self._cap
        if self.state is not OPEN:
            return max(0, min(self._limit(now_ms), self._cap) - self.held)
        room = self._limit(now_ms) - self.held
        # A buffer is refilled in large frames, and not with an event for each ack.
        if room > (0 if self._is_enforced or is_idle else self._ahead // 3):
            return room
        return self.held if is_idle else 0

    def share(self, *, is_shared: bool) -> None:
        """Note whether the group has other members. Nobody can overtake an only member."""
        self.is_shared = is_shared
        if not is_shared:
            self.go_on()

    def enforce(self, *, is_enforced: bool) -> None:
        """Note whether the group enforces the slots."""
        self._is_enforced = is_enforced

    def rest(self) -> None:
        """Send the member nothing for now, because it is stuck."""
        if self.state is not DECLARED:
            self._enter(RESTING, 0)

    def probe(self, *, has_rested: bool) -> None:
        """End a rest, early unless it `has_rested` for the whole time."""
        self._rests += has_rested
        self._enter(PROBING, self.held + 1)

    def go_on(self) -> bool:
        """Stop taking the member to be stuck, and return whether it was."""
        if self.state is OPEN or self.state is DECLARED:
            return False
        self.declare(None)
        return True

    def declare(self, room: int | None) -> None:
        """Let the member be sent `room` more events, or with None, go by its speed again."""
        self._rests = 0
        self._enter(OPEN if room is None else DECLARED, max(0, room or 0))

    def add(self, count: int) -> None:
        """Count new leases. A negative count is for leases that no longer belong to this node."""
        self.held += count

    def has_surplus(self, now_ms: float) -> bool:
        """Tell whether the member may hold events that it will not start soon."""
        is_quick = self._recently_ended(now_ms) and self.held <= 2 * self._limit(now_ms)
        return self.may_have_surplus and not is_quick

    def distrust(self) -> None:
        """Assume only the declared slots, because the member is being asked for its surplus.

        Otherwise an ack that crosses the request would make room for an event, which would start
        before the returned events of its key.
        """
        self._count = self.least

    def begin_delivery(self, count: int, now_ms: float, *, is_idle: bool) -> None:
        """Note a delivery. A member that is idle at its limit has more slots than we assumed."""
        if self.state is DECLARED:
            self._cap = max(0, self._cap - count)
        elif is_idle and self.is_limiting and self.held >= self._limit(now_ms):
            self._count = 2 * self.held

    def end(self, count: int, now_ms: float) -> None:
        """Note that some of the member's leases have ended."""
        self.held -= count
        period = self._period_at(now_ms)
        if period != self._period:
            self._ended_before = self._ended if period == self._period + 1 else 0
            self._ended = 0
            self._period = period
        self._ended += count
        # One ended lease says nothing of the member's speed.
        shown = self._ended + self._ended_before - 1
        has_run_dry = count > 1 and not self.held
        self._ahead = max(self._ahead, _DRY_FACTOR * shown if has_run_dry else shown)

    def slow_down(self, returned: int) -> None:
        """Assume no more slots than the member still holds, because it has handed events back."""
        self._count = max(self.least, min(self._count, self.held))
        self._ended = max(0, self._ended - returned)
        if self._is_enforced:
            self._ended = 0
            self._ended_before = 0
        self._ahead = max(0, self._ended + self._ended_before - 1)

    def measure_again(self, now_ms: float) -> int:
        """Go by the member's present speed, and return how often to halve its buffer for that.

        Return 0 if it has no speed to speak of, or holds no more than that allows.
        """
        self._ahead = max(0, self._recently_ended(now_ms) - 1)
        return (max(0, self.held - 1) // self._limit(now_ms)).bit_length() if self._ahead else 0

    def _enter(self, state: State, cap: int) -> None:
        assert state in _TRANSITIONS[self.state]
        self.state = state
        self._cap = cap

    def _limit(self, now_ms: float) -> int:
        """Return the most events that the member may hold: its slots, or more if it is quick."""
        if self._is_enforced:
            return max(self._count, self._recently_ended(now_ms))
        return self._count + self._ahead

    def _recently_ended(self, now_ms: float) -> int:
        """Count the leases that ended in the present period and the one before."""
        age = self._period_at(now_ms) - self._period
        if age == 0:
            return self._ended + self._ended_before
        return self._ended if age == 1 else 0

    def _period_at(self, now_ms: float) -> int:
        return int(now_ms // (_ENFORCED_PERIOD_MS if self._is_enforced else _PERIOD_MS))
