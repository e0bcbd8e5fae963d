"""Enforces a group's pause, rate and concurrency for all partitions of one node.

The limits apply to the whole cluster. A task in the `groups` package gets this node a `Share` of
them, and renews it with `surrender` and `accept`. `chronosdb.sched.quota` explains shares, tokens
and slots.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.scheduling.agenda import Agenda, Work
from chronosdb.sched import Demand, GroupQueue, Limits, Share
from chronosdb.sched.quota import UNLIMITED

#: After a partition has moved, its leases count here until the next leader has reported them, but
#: for no longer than this.
_MOVE_S: Final = 1.5


class Regulator:
    """Spends this node's share of a group's limits. Partitions that wait for it take turns.

    Each partition is represented by its `GroupQueue`. `on_demand` is called when the share should
    be renewed early.
    """

    def __init__(self, agenda: Agenda, on_demand: Callable[[Regulator], None]) -> None:
        self._agenda = agenda
        self._on_demand = on_demand
        self.paused = False
        self.limits = Limits()
        #: For the task that renews the share: whether it runs, and what ends its wait.
        self.is_renewing = False
        self.changed = Signal()
        self._slots = self._spare = self._tokens = self._refunded = 0
        self._until_s = -math.inf
        #: Whether the share is less than was asked for, so that asking early is of no use.
        self._is_short = False
        #: The queues that may have leases, as an ordered set, and the count of leases at the last
        #: `review`.
        self._holders: dict[GroupQueue, None] = {}
        self._reviewed = 0
        #: The leases of partitions that have just moved, and until when they count here.
        self._moved = 0
        self._moved_until_s = -math.inf
        #: In order of arrival: how many events each queue could deliver, and its dispatcher's turn.
        self._waiting: dict[GroupQueue, tuple[int, Work]] = {}
        self._admitted: GroupQueue | None = None

    @property
    def is_shut(self) -> bool:
        """Whether a delivery would certainly have to wait."""
        return self.paused or (self._is_short and bool(self._waiting) and not self._room())

    @property
    def has_demand(self) -> bool:
        """Whether this node waits for a share, or has leases that count against the limit."""
        return bool(self._waiting or self._leased())

    @property
    def counts_moved(self) -> bool:
        """Whether the demand includes leases of partitions that this node no longer leads."""
        return bool(self._moved)

    def configure(self, limits: Limits, *, paused: bool) -> None:
        """Apply changed controls. The caller then gives the dispatchers a turn."""
        self.limits = limits
        self.paused = paused
        self._until_s = -math.inf
        self._is_short = False
        self._waiting.clear()
        self.changed.set()

    def attach(self, queue: GroupQueue) -> None:
        """Count the leases that a queue already has."""
        self._holders[queue] = None
        if self._leased() and not self.is_renewing:
            self._on_demand(self)

    def detach(self, queue: GroupQueue, *, moves: bool = False) -> None:
        """Forget a queue. If it `moves` to another leader, its leases count a little longer."""
        if moves and queue in self._holders:
            self._moved += queue.maybe_leased
            self._moved_until_s = trio.current_time() + _MOVE_S
        self._holders.pop(queue, None)
        self._waiting.pop(queue, None)
        self.review()

    def forget_moved(self) -> None:
        """Stop counting the leases of partitions that have moved, because their leaders do."""
        self._moved = 0
        self._on_demand(self)

    def admit(self, queue: GroupQueue, wanted: int, turn: Work) -> int:
        """Return how many of `wanted` events a queue may deliver now.

        If the result is 0 and the group is not paused, the queue joins the waiting line. `turn` is
        called when it is first in line and there is room.
        """
        if self.paused:
            return 0
        room = self._room()
        if room and (self._admitted is queue or not self._waiting):
            self._admitted = None
            return min(wanted, math.ceil(room / (len(self._waiting) + 1)))
        self._waiting[queue] = wanted, turn
        if not room and not self._is_short:
            self._on_demand(self)
        return 0

    def spend(self, queue: GroupQueue, count: int) -> None:
        """Record that a queue has delivered `count` events."""
        self._holders[queue] = None
        self._tokens -= count

    def refund(self, count: int) -> None:
        """Return the tokens of events that have come back unstarted to the group's quota."""
        if count and self.limits.rate is not None:
            self._refunded += count
            self._on_demand(self)

    def review(self) -> None:
        """Pass free slots on to a waiting queue, or else to other nodes. Call after each turn.

        Slots go to other nodes by an early renewal of the share, which reports the ended leases.
        """
        before, self._reviewed = self._reviewed, self._leased()
        if self._waiting and self._room():
            self._agenda.soon(self._admit_next)
        elif self._reviewed < before and not 0 < self._slots <= self._spare:
            self._on_demand(self)

    def surrender(self) -> Demand:
        """Give up the share, and return the demand for the next one."""
        wanted = sum(count for count, _ in self._waiting.values())
        unused = self._refunded + (self._tokens if self._tokens < UNLIMITED // 2 else 0)
        self._tokens = self._refunded = 0
        self._until_s = -math.inf
        self.changed.raised = False
        return Demand(self._leased(), wanted, unused)

    def accept(self, demand: Demand, share: Share, until_s: float) -> None:
        """Use the share that was granted for `demand`, until a time of trio's clock."""
        self._slots = share.slots
        self._tokens = share.tokens
        self._until_s = until_s
        self._spare = share.spare
        self._is_short = demand.wanted > 0 and (
            min(share.tokens, share.slots - demand.leased) < demand.wanted
        )
        self.review()

    def _room(self) -> int:
        """Return how many more deliveries the share allows now: 0 if it has expired."""
        if self.paused or trio.current_time() >= self._until_s:
            return 0
        return max(0, min(self._tokens, self._slots - self._leased()))

    def _leased(self) -> int:
        """Count this node's leases for the concurrency limit. Without that limit, return 0.

        Withheld events count too, because a consumer may be running them.
        """
        if self.limits.concurrency is None:
            return 0
        counts = [(queue, queue.maybe_leased) for queue in self._holders]
        self._holders = {queue: None for queue, count in counts if count}
        if self._moved and trio.current_time() >= self._moved_until_s:
            self._moved = 0
        return self._moved + sum(count for _, count in counts)

    def _admit_next(self) -> None:
        """Give the queue that has waited longest its turn, in which `admit` lets it pass."""
        if self._waiting and self._room():
            self._admitted = next(iter(self._waiting))
            _, turn = self._waiting.pop(self._admitted)
            turn()
            self._admitted = None
            self.review()
