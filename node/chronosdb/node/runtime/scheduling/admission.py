"""Lets new work in at the pace at which the event loop finishes it (guarantee I42).

A loop that began everything as it arrived would come round to its heartbeats, probes and acks only
every few seconds. New work therefore draws on an *allowance* of about 20 ms, which is renewed when
the loop has caught up. Other work needs no allowance, and so goes first.

Work beyond the allowance waits at the *gate* of its entrance. Each caller has a *lane* there, and
gates and lanes take turns. What happens to a caller follows from its own lane alone:

- While it waits for its requests, none is refused, so a burst is served whole.
- Once its oldest request is given up, its newest go first, unless they have an order to keep.
- If it keeps giving up, its lane *sheds*: it holds only a short queue, and refuses the rest on
  arrival, when that costs least.
- A full gate refuses the callers that hold more than their share of it.

Costs are in units of one small native publish.
"""

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable
from math import inf
from typing import Final, NamedTuple, TypeAlias, final, override

import trio

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.resources import gc_tuning

ALLOWANCE: Final = 384
#: A request costs one more unit for so many bytes.
UNIT_BYTES: Final = 8192
HANDSHAKE_COST: Final = 96
_DROP_COST: Final = 2
#: The most work that waits at a gate of requests.
QUEUED_MAX: Final = 65_536
#: The allowance is renewed after so many passes of trio, even if other work is still ready.
_PASSES_MAX: Final = 8
#: A lane that sheds keeps about `_SHORT_S` of work, until it has refused nothing for `_CALM_S`.
_SHORT_S: Final = 0.25
_CALM_S: Final = 2.0
_SHORT_MIN: Final = 16
#: A wait of `_LONG_S`, or any refusal, is reported for `REPORTED_S`.
_LONG_S: Final = 5.0
REPORTED_S: Final = 30.0
_SOURCES_MAX: Final = 1024


class Kind(NamedTuple):
    """What a gate knows about the work in its lanes."""

    keeps_order: bool
    #: A lane sheds once so many of its oldest tickets in a row have been given up.
    sheds_after: float
    queued_max: int = QUEUED_MAX


#: The requests of one connection, which all have the same timeout.
PIPELINED: Final = Kind(keeps_order=True, sheds_after=1)
#: Requests on many connections, of which some may be more patient than others.
SEPARATE: Final = Kind(keeps_order=False, sheds_after=8)
#: Refusing a connection saves nothing: it is closed either way. It takes little memory meanwhile.
HANDSHAKES: Final = Kind(keeps_order=False, sheds_after=inf, queued_max=4096 * HANDSHAKE_COST)


class Ticket(ABC):
    """A request or a connection that waits at a gate."""

    __slots__ = ("cost", "effort", "is_admitted", "may_refuse", "since_s")

    def __init__(self, cost: int, *, may_refuse: bool = True) -> None:
        #: Its room at the gate, and what it draws on the allowance.
        self.cost = self.effort = cost
        #: Whether an ordered lane that begins to shed may refuse it, although its caller still waits.
        self.may_refuse = may_refuse
        self.since_s = 0.0
        #: None until the gate decides.
        self.is_admitted: bool | None = None

    @abstractmethod
    def has_given_up(self, waited_s: float) -> bool:
        """Tell whether the caller no longer waits for a response."""

    @abstractmethod
    def decided(self) -> None:
        """Act on `is_admitted`, without blocking."""


@final
class Waiter(Ticket):
    """The ticket of a task, whose caller gives up by closing its connection."""

    __slots__ = ("_has_left", "wake")

    def __init__(
        self,
        cost: int,
        has_left: Callable[[], bool],
        *,
        may_refuse: bool = True,
        wake: Signal | None = None,
    ) -> None:
        """`wake` is a signal that the task already waits for, and that others may set too."""
        super().__init__(cost, may_refuse=may_refuse)
        self.wake = wake or Signal()
        self._has_left = has_left

    @override
    def has_given_up(self, waited_s: float) -> bool:
        return self._has_left()

    @override
    def decided(self) -> None:
        self.wake.set()

    async def wait(self) -> bool:
        """Wait for the gate's decision, and return whether the work may begin."""
        while self.is_admitted is None:
            await self.wake.wait()
        return self.is_admitted


@final
class Admission:
    """The allowance and the gates of one process."""

    def __init__(self) -> None:
        #: Tells whether the commit loop has callbacks that are ready to run.
        self.has_ready_work: Callable[[], bool] = lambda: False
        self.gates: dict[str, Gate] = {}
        #: Invariant: no gate is in `turns` while this is positive.
        self._left = ALLOWANCE
        self._is_renewing = False
        #: Reads trio's clock. Once there is work, it does so directly, which costs less.
        self.now_s: Callable[[], float] = trio.current_time
        #: The gates with tickets, the next in turn first.
        self.turns = deque[Gate]()
        #: The cost of the work that had to wait or was refused lately, by caller and topic.
        self.sources: dict[tuple[str, str], int] = {}
        self._faded_s = self._renewed_s = 0.0

    def gate(self, name: str, kind: Kind = SEPARATE) -> Gate:
        """Return the gate that has this name in metrics."""
        if name not in self.gates:
            self.gates[name] = Gate(self, kind)
        return self.gates[name]

    def handshake_gate(self, entrance: str) -> Gate:
        """Return the gate of an entrance's new connections."""
        return self.gate(f"{entrance}_handshake", HANDSHAKES)

    def take(self, cost: int) -> bool:
        """Draw on the allowance. If this returns False, the work must go to its gate."""
        if self._left <= 0:
            return False
        self._left -= cost
        if self._left < ALLOWANCE // 2 and not self._is_renewing:
            self._is_renewing = True
            self.now_s = trio.lowlevel.current_clock().current_time
            trio.lowlevel.spawn_system_task(self._renew)
        return True

    def give_turns(self, gate: Gate) -> None:
        """Let a gate that has tickets take turns. New work then waits behind them."""
        self.turns.append(gate)
        self.take(self._left)

    def note_source(self, caller: str, topic: str, cost: int) -> None:
        """Count work that cannot begin at once."""
        if self._renewed_s >= self._faded_s + _LONG_S:
            self._fade_sources(self._renewed_s)
        sources = self.sources
        if (known := sources.get(source := (caller, topic), 0)) or len(sources) < _SOURCES_MAX:
            sources[source] = known + cost

    async def _renew(self) -> None:
        while self._left < ALLOWANCE // 2:
            self._renewed_s = trio.current_time()
            gc_tuning.set_backlogged(is_backlogged=bool(self.turns))
            await self._let_other_work_finish()
            now_s = trio.current_time()
            self._left = ALLOWANCE
            while self.turns and self._left > 0:
                self._left -= self.turns.popleft().decide_next(now_s)
        self._is_renewing = False
        gc_tuning.set_backlogged(is_backlogged=False)

    async def _let_other_work_finish(self) -> None:
        # The tasks of the present pass are not counted as runnable, so one look is not enough.
        was_idle = False
        for _ in range(_PASSES_MAX):
            await trio.lowlevel.checkpoint()
            # Until work has to wait, the runnable tasks may be new work themselves.
            is_busy = self.has_ready_work() or (
                self.turns and trio.lowlevel.current_statistics().tasks_runnable
            )
            if was_idle and not is_busy:
                return
            was_idle = not is_busy

    def _fade_sources(self, now_s: float) -> None:
        """Make room for new sources, and halve the weight of the old ones for each `_LONG_S`."""
        weight = 0.5 ** ((now_s - self._faded_s) / _LONG_S)
        self._faded_s = now_s
        kept = Counter(self.sources).most_common(_SOURCES_MAX // 2)
        self.sources = {source: left for source, cost in kept if (left := int(cost * weight))}


@final
class _Lane:
    """The tickets of one caller, the oldest first."""

    __slots__ = ("caller", "cost", "gone", "shed_s", "tickets")

    def __init__(self, caller: Hashable) -> None:
        self.caller = caller
        self.tickets = deque[Ticket]()
        self.cost = 0
        #: How many of its oldest tickets have been given up since it was last short.
        self.gone = 0
        self.shed_s = -inf

    def is_shedding(self, now_s: float) -> bool:
        return now_s < self.shed_s + _CALM_S


#: An ordered set.
_Lanes: TypeAlias = OrderedDict[_Lane, None]


@final
class Gate:
    """The work that waits at one entrance.

    Lanes that have had no turn yet alternate with the others, so a light caller hardly waits.
    """

    def __init__(self, admission: Admission, kind: Kind) -> None:
        self._admission = admission
        self._kind = kind
        self.take = admission.take
        self.note_source = admission.note_source
        self._lanes: dict[Hashable, _Lane] = {}
        #: Invariant: each lane with tickets is in one of these, and no other is.
        self._new = _Lanes()
        self._old = _Lanes()
        self._is_turn_of_new = False
        #: Whether there are so many callers that one has given up before its first turn.
        self._is_crowded = False
        #: The lanes that are empty, and are remembered because they shed.
        self._resting = _Lanes()
        #: Invariant: a gate with tickets is in `Admission.turns`, unless it is paused.
        self._is_paused = False
        self._turn_cost = 0
        self.waiting = 0
        self._cost = 0
        #: The gate's pace, and the tickets that it has admitted since that was measured.
        self._per_s = self._counted_s = 0.0
        self._admitted = 0
        #: Totals, for metrics.
        self.refused = 0
        self.abandoned = 0
        #: When the gate last refused a request or began to shed, or a ticket had waited for long.
        self.overloaded_s = -inf

    def has_tickets(self, caller: Hashable) -> bool:
        """Tell whether work of a caller waits here."""
        return caller in self._lanes and bool(self._lanes[caller].tickets)

    def sheds(self, caller: Hashable) -> bool:
        """Tell whether a caller may keep only a short queue."""
        return caller in self._lanes and self._lanes[caller].is_shedding(self._admission.now_s())

    def refuses(self, caller: Hashable, cost: int) -> bool:
        """Decide whether to refuse new work for which `take` has just returned False."""
        lane = self._lanes.get(caller)
        most = self._kind.queued_max
        now_s = self._admission.now_s()
        if lane and lane.is_shedding(now_s) and len(lane.tickets) >= self._room():
            if now_s - lane.tickets[0].since_s < _CALM_S:  # An older one shows that it can wait.
                lane.shed_s = now_s
        else:
            share = most / (len(self._new) + len(self._old) + 1)
            is_spared = (lane.cost if lane else 0) + cost <= share and self._cost < 2 * most
            if self._cost < most or is_spared:
                return False
        self.refused += 1
        self.overloaded_s = now_s
        return True

    def add(self, caller: Hashable, ticket: Ticket) -> None:
        """Queue work for which `take` has just returned False."""
        ticket.since_s = now_s = self._admission.now_s()
        lane = self._lanes.get(caller) or self._open_lane(caller, now_s)
        if not lane.tickets:
            self._resting.pop(lane, None)
            self._new[lane] = None
        lane.tickets.append(ticket)
        lane.cost += ticket.cost
        self._cost += ticket.cost
        self.waiting += 1
        if self.waiting == 1 and not self._is_paused:
            self._admission.give_turns(self)

    def still_admits(self, caller: Hashable, ticket: Ticket) -> bool:
        """Decide again on an admitted ticket, which may have waited on behind its connection's work.

        While its lane sheds load, a ticket is refused once it has waited half of its timeout.
        """
        now_s = self._admission.now_s()
        waited_s = now_s - ticket.since_s
        if not ticket.has_given_up(2 * waited_s):
            return True
        if ticket.has_given_up(waited_s):
            self.abandoned += 1
        elif self.sheds(caller):
            self.refused += 1
        else:
            return True
        lane = self._lanes.get(caller) or self._open_lane(caller, now_s)
        lane.shed_s = self.overloaded_s = now_s
        if not lane.tickets:
            self._resting.pop(lane, None)
            self._resting[lane] = None
        return False

    def abandon(self, caller: Hashable) -> None:
        """Forget the tickets of a caller that has gone."""
        if (lane := self._lanes.get(caller)) is not None and lane.tickets:
            del self._lanes[caller]
            del (self._new if lane in self._new else self._old)[lane]
            self.abandoned += len(lane.tickets)
            self.waiting -= len(lane.tickets)
            self._cost -= lane.cost
            if not (self.waiting or self._is_paused):
                self._admission.turns.remove(self)

    def pause(self) -> None:
        """Admit nothing until `resume`."""
        self._is_paused = True
        if self.waiting:
            self._admission.turns.remove(self)

    def resume(self) -> None:
        """End a `pause`."""
        self._is_paused = False
        if self.waiting:
            self._admission.give_turns(self)

    def refuses_connection(self, stream: Stream) -> bool:
        """Decide whether to close a new connection before its handshake."""
        if not (self.waiting and self.refuses(host := stream.remote_host(), HANDSHAKE_COST)):
            return False
        self.note_source(host, "", HANDSHAKE_COST)
        return True

    async def admit_connection(self, stream: Stream) -> bool:
        """Wait until a new connection may begin its handshake, or return False."""
        if self.take(HANDSHAKE_COST):
            return True
        if self.refuses_connection(stream):
            return False
        host = stream.remote_host()
        self.note_source(host, "", HANDSHAKE_COST)
        self.add(host, waiter := Waiter(HANDSHAKE_COST, stream.has_remote_closed))
        return await waiter.wait()

    def decide_next(self, now_s: float) -> int:
        """Admit or drop one ticket, and return what that costs."""
        is_new = bool(self._new) and (self._is_turn_of_new or not self._old)
        lanes = self._new if is_new else self._old
        lane = next(iter(lanes))
        is_dropped = self._drops_oldest(lane, now_s)
        self._is_crowded |= is_dropped and is_new
        if is_new and self._is_crowded and not is_dropped:
            lane = next(reversed(lanes))
            is_dropped = self._drops_oldest(lane, now_s)
        if is_dropped or self._kind.keeps_order or not lane.gone:
            ticket = lane.tickets.popleft()
        else:
            ticket = lane.tickets.pop()
            is_dropped = ticket.has_given_up(now_s - ticket.since_s)
            self.abandoned += is_dropped
        lane.cost -= ticket.cost
        self._cost -= ticket.cost
        self.waiting -= 1
        if not is_dropped:
            self._count_admission(now_s)
        cost = min(ticket.cost, _DROP_COST) if is_dropped else ticket.effort
        goes_on = self._count_turn(cost)
        # A lane may go on dropping to reach a caller that still waits, but only in this turn.
        if not (is_dropped and lane.tickets and goes_on):
            del lanes[lane]
            self._file(lane, now_s)
        self._is_turn_of_new = not is_new
        self._is_crowded &= bool(self._new)
        if now_s - ticket.since_s >= _LONG_S:
            self.overloaded_s = now_s
        ticket.is_admitted = not is_dropped
        ticket.decided()
        return cost

    def _count_turn(self, cost: int) -> bool:
        """Queue the gate for its next ticket, and return whether that is still in this turn.

        A turn is as long as a handshake, so that gates share the time and not the tickets.
        """
        self._turn_cost += cost
        if self.waiting and self._turn_cost < HANDSHAKE_COST:
            self._admission.turns.appendleft(self)
            return True
        self._turn_cost = 0
        if self.waiting:
            self._admission.turns.append(self)
        return False

    def _drops_oldest(self, lane: _Lane, now_s: float) -> bool:
        """Tell whether a lane's oldest ticket is given up, or is far beyond the lane's short queue."""
        oldest = lane.tickets[0]
        if oldest.has_given_up(now_s - oldest.since_s):
            self.abandoned += 1
            lane.gone += 1
            if lane.gone >= self._kind.sheds_after:
                lane.shed_s = self.overloaded_s = now_s
            return True
        # A lane that keeps its order cannot reach its newest tickets in any other way.
        is_surplus = self._kind.keeps_order and oldest.may_refuse and lane.is_shedding(now_s)
        if is_surplus and len(lane.tickets) > 2 * self._room():
            self.refused += 1
            return True
        return False

    def _room(self) -> float:
        """Return how many tickets a lane keeps while it sheds: its share of `_SHORT_S`."""
        return 1 + max(_SHORT_MIN, self._per_s * _SHORT_S) / (len(self._new) + len(self._old) or 1)

    def _count_admission(self, now_s: float) -> None:
        self._admitted += 1
        if (passed_s := now_s - self._counted_s) >= 1:
            self._per_s = self._admitted / passed_s
            self._admitted = 0
            self._counted_s = now_s

    def _file(self, lane: _Lane, now_s: float) -> None:
        """Put a lane at the end of the line, or forget it."""
        if lane.gone and len(lane.tickets) <= self._room():
            lane.gone = 0
        if lane.tickets:
            self._old[lane] = None
        elif lane.is_shedding(now_s):
            self._resting[lane] = None
        else:
            del self._lanes[lane.caller]

    def _open_lane(self, caller: Hashable, now_s: float) -> _Lane:
        """Make a lane, and forget the empty ones that no longer shed."""
        while self._resting and not (lane := next(iter(self._resting))).is_shedding(now_s):
            del self._resting[lane]
            del self._lanes[lane.caller]
        lane = self._lanes[caller] = _Lane(caller)
        return lane
