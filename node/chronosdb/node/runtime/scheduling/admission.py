"""Lets new work in at the pace at which the event loop finishes it (guarantee I42).

A loop that began everything as it arrived would come round to its heartbeats, probes and acks only
every few seconds. New work therefore draws on an *allowance* of about 20 ms, which is renewed when
the loop has caught up. Other work needs no allowance, and so goes first.

Work beyond the allowance waits at the *gate* of its entrance. Each caller has a *lane* there, and
gates and lanes take turns. A gate refuses nothing for as long as its callers wait, so a burst is
served whole. Once they give up, or the gate is full, it *sheds*: it keeps only a short queue, and
refuses the rest on arrival, when that costs least.

Costs are in units of one small native publish.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable
from math import inf
from typing import Final, final

import trio
from typing_extensions import override

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.network.streams import Stream

OVERLOADED: Final = "the node has more requests than it can serve; try again later"

#: The gate of the HTTP requests whose topics wait for other nodes.
FORWARDED: Final = "http_forwarded"

ALLOWANCE: Final = 384
#: A request costs one more unit for so many bytes.
UNIT_BYTES: Final = 8192
HANDSHAKE_COST: Final = 96
_DROP_COST: Final = 2
#: The most work that waits at one gate. A handshake is costly, but takes little memory meanwhile.
QUEUED_MAX: Final = 65_536
_QUEUED_HANDSHAKES_MAX: Final = 4096 * HANDSHAKE_COST
#: The allowance is renewed after so many passes of trio, even if other work is still ready.
_PASSES_MAX: Final = 8
#: A caller that leaves sooner than this has not left because of the wait.
_IMPATIENT_S: Final = 1.0
#: A gate begins to shed if so many callers give up within a second, and one in `_GONE_SHARE` of
#: those that wait. A few impatient ones must not get the others refused.
_GONE_MIN: Final = 5
_GONE_SHARE: Final = 200
#: A gate that sheds keeps about `_SHORT_S` of work, and refuses what has waited for `_STALE_S`.
_SHORT_S: Final = 0.25
_SHORT_MIN: Final = 16
_STALE_S: Final = 2.0
#: It stops after this long without a refusal.
_CALM_S: Final = 2.0
#: A wait of `_LONG_S`, or any shedding, is reported for `REPORTED_S`.
_LONG_S: Final = 5.0
REPORTED_S: Final = 30.0
_SOURCES_MAX: Final = 1024


class Ticket(ABC):
    """A request or a connection that waits at a gate."""

    __slots__ = ("cost", "is_admitted", "may_refuse", "since_s", "stale_s")

    def __init__(self, cost: int, *, may_refuse: bool = True) -> None:
        self.cost = cost
        self.may_refuse = may_refuse
        self.since_s = 0.0
        #: A gate that sheds refuses the ticket after this wait.
        self.stale_s = _STALE_S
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

    def __init__(self, cost: int, has_left: Callable[[], bool], *, may_refuse: bool = True) -> None:
        super().__init__(cost, may_refuse=may_refuse)
        self.wake = Signal()
        self._has_left = has_left

    @override
    def has_given_up(self, waited_s: float) -> bool:
        return self._has_left()

    @override
    def decided(self) -> None:
        self.wake.set()

    async def wait(self) -> bool:
        """Wait for the gate's decision, and return whether the work may begin."""
        await self.wake.wait()
        return bool(self.is_admitted)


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
        #: The gates with tickets, the next in turn first.
        self.turns = deque[Gate]()
        #: The cost of the work that had to wait or was refused lately, by caller and topic.
        self.sources: dict[tuple[str, str], int] = {}
        self._faded_s = self._renewed_s = 0.0

    def gate(self, name: str, queued_max: int = QUEUED_MAX) -> Gate:
        """Return the gate that has this name in metrics."""
        if name not in self.gates:
            self.gates[name] = Gate(self, queued_max)
        return self.gates[name]

    def handshake_gate(self, entrance: str) -> Gate:
        """Return the gate of an entrance's new connections."""
        return self.gate(f"{entrance}_handshake", _QUEUED_HANDSHAKES_MAX)

    def take(self, cost: int) -> bool:
        """Draw on the allowance. If this returns False, the work must go to its gate."""
        if self._left <= 0:
            return False
        self._left -= cost
        if self._left < ALLOWANCE // 2 and not self._is_renewing:
            self._is_renewing = True
            trio.lowlevel.spawn_system_task(self._renew)
        return True

    def resume(self, gate: Gate) -> None:
        """Let the tickets of a gate that was held take turns again."""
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
            await self._let_other_work_finish()
            now_s = trio.current_time()
            self._left = ALLOWANCE
            while self.turns and self._left > 0:
                self._left -= self.turns.popleft().decide_next(now_s)
        self._is_renewing = False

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
class Gate:
    """The work that waits at one entrance."""

    def __init__(self, admission: Admission, queued_max: int) -> None:
        self._queued_max = queued_max
        self._admission = admission
        #: Draws on the allowance, unless the gate is held.
        self.take: Callable[[int], bool] = admission.take
        #: Ends when the gate's hold does.
        self._hold: trio.CancelScope | None = None
        #: For a gate that can be held: the topics whose requests must pass it.
        self.topics: set[str] = set()
        self.note_source = admission.note_source
        #: Invariant: no lane is empty, and a gate with a lane is in `Admission.turns` or held.
        self._lanes = OrderedDict[Hashable, deque[Ticket]]()
        self.waiting = 0
        self._queued_cost = 0
        #: The number of tickets to keep while the gate sheds, and 0 while it does not.
        self._room = 0
        #: Totals, for metrics.
        self.refused = 0
        self.abandoned = 0
        #: When the gate last shed, or a ticket had waited for long.
        self.overloaded_s = -inf
        self._shed_s = -inf
        #: The counts of the present second, and the tickets admitted in the one before.
        self._second_s = -inf
        self._admitted = self._gone = self._admitted_before = 0
        self._refused_before = 0

    @property
    def is_shedding(self) -> bool:
        """Whether the gate keeps only a short queue."""
        return bool(self._room and self.waiting)

    def refuses(self, lane: Hashable) -> bool:
        """Decide whether to refuse a new request. A lane that has less than its share is spared."""
        if not self._room or self.waiting < self._room:
            return False
        is_spared = len(self._lanes.get(lane, ())) < self._room // len(self._lanes)
        if is_spared and self._queued_cost < 2 * self._queued_max:
            return False
        self.refused += 1
        return True

    def add(self, lane: Hashable, ticket: Ticket) -> None:
        """Queue work for which `take` has just returned False."""
        ticket.since_s = now_s = trio.current_time()
        if not self._lanes:
            if self._hold is None:
                self._admission.turns.append(self)
            self._review(now_s)
        if lane not in self._lanes:
            self._lanes[lane] = deque()
        self._lanes[lane].append(ticket)
        self.waiting += 1
        self._queued_cost += ticket.cost
        if self._queued_cost > self._queued_max:
            self._shed(now_s)

    def abandon(self, lane: Hashable) -> None:
        """Forget the tickets of a caller that has gone."""
        if tickets := self._lanes.pop(lane, None):
            self.abandoned += len(tickets)
            self.waiting -= len(tickets)
            self._queued_cost -= sum(ticket.cost for ticket in tickets)
            if not self._lanes and self._hold is None:
                self._admission.turns.remove(self)

    def hold(self, seconds: float) -> None:
        """Admit nothing for this long from now, because earlier work waits for other nodes."""
        if self._hold is not None:
            self._hold.deadline = trio.current_time() + seconds
        elif seconds:
            self.take = lambda _cost: False
            if self._lanes:
                self._admission.turns.remove(self)
            self._hold = trio.move_on_at(trio.current_time() + seconds)
            trio.lowlevel.spawn_system_task(self._end_hold, self._hold)

    async def _end_hold(self, hold: trio.CancelScope) -> None:
        with hold:
            await trio.sleep_forever()
        self._hold = None
        self.take = self._admission.take
        if self._lanes:
            self._admission.resume(self)

    def refuses_connection(self, stream: Stream) -> bool:
        """Decide whether to close a new connection before its handshake."""
        if not (self._room and self.refuses(host := stream.remote_host())):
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
        """Admit or refuse the ticket whose turn it is, and return what that costs."""
        ticket = self._pop()
        self._review(now_s)
        waited_s = now_s - ticket.since_s
        if waited_s >= _LONG_S:
            self.overloaded_s = now_s
        ticket.is_admitted = not (ticket.may_refuse and self._drops(ticket, waited_s, now_s))
        ticket.decided()
        self._admitted += ticket.is_admitted
        return ticket.cost if ticket.is_admitted else min(ticket.cost, _DROP_COST)

    def _pop(self) -> Ticket:
        name, lane = self._lanes.popitem(last=False)
        ticket = lane.popleft()
        if lane:
            self._lanes[name] = lane
        if self._lanes:
            self._admission.turns.append(self)
        self.waiting -= 1
        self._queued_cost -= ticket.cost
        return ticket

    def _drops(self, ticket: Ticket, waited_s: float, now_s: float) -> bool:
        has_waited = waited_s >= _IMPATIENT_S
        # While the gate sheds, a caller may also have waited in the kernel's queue of connections.
        if (has_waited or self._room) and ticket.has_given_up(waited_s):
            self.abandoned += 1
            self._gone += has_waited
            if self._gone >= max(_GONE_MIN, self.waiting // _GONE_SHARE):
                self._shed(now_s)
            return True
        is_stale = bool(self._room) and waited_s >= ticket.stale_s
        self.refused += is_stale
        return is_stale

    def _shed(self, now_s: float) -> None:
        self._shed_s = self.overloaded_s = now_s
        self._room = max(_SHORT_MIN, int(self._admitted_before * _SHORT_S))

    def _review(self, now_s: float) -> None:
        """Once a second, fit the short queue to the gate's pace, or stop shedding."""
        if (passed_s := now_s - self._second_s) < 1:
            return
        self._admitted_before = int(self._admitted / passed_s)
        if self.refused > self._refused_before:
            self._shed(self._second_s + 1)
        if now_s >= self._shed_s + _CALM_S:
            self._room = 0
        self._second_s = now_s
        self._refused_before = self.refused
        self._admitted = self._gone = 0
