"""The leader's bookkeeping of a partition's in-sync replicas (ISR).

The leader proposes to remove replicas that lag for too long and to add those that have caught up.
If writes wait for a replica whose node has announced its stop, that replica is removed at once.
Until the metadata shows the outcome of a proposal, a commit needs a quorum of both the old and the
new ISR.
"""

import logging
from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.assignment import Assignment, Propose
from chronosdb.node.replication.quorum import fewest_machines, grown, has_quorum, shrunk
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.scheduling.agenda import Agenda

logger = logging.getLogger(__name__)

#: Interval between checks of the ISR.
_REVIEW_S: Final = 0.5
_REVIEW_TICK_MS: Final = 100
#: Timeout of a proposal, and the delay before a rejected one is retried.
_TIMEOUT_S: Final = 5.0


class IsrTracker:
    """Tracks the ISR during one leader epoch."""

    def __init__(
        self,
        identity: PartitionId,
        assignment: Assignment,
        *,
        me: str,
        lag_max_s: float,
        propose: Propose,
        name: str,
        agenda: Agenda,
        has_stopped: Callable[[str], bool],
    ) -> None:
        self.has_stopped = has_stopped
        #: Whether a write of this epoch has waited for the whole ISR.
        self.needs_all = False
        self.assignment = assignment
        self._identity = identity
        self._me = me
        self._lag_max_s = lag_max_s
        self._propose = propose
        self._name = name
        self._agenda = agenda
        #: The LSN up to which each replica has synced the leader's log.
        self.synced: dict[str, int] = {}
        #: Nothing above this was ever committed, as far as this leader knows.
        self.high_watermark = 0
        #: The time at which each lagging replica was last caught up.
        self._behind_s: dict[str, float] = {}
        #: Invariant: holds a proposed ISR for as long as the proposal can still be committed.
        self._proposed: tuple[str, ...] | None = None
        #: Whether an earlier attempt at the same proposal timed out, and so may still be committed.
        self._outcome_unknown = False
        self._changed = Signal()
        #: Whether the periodic `_review` is off because all replicas keep up, as they usually do.
        self._is_idle = False
        #: Returns whether a replica has an active session.
        self.streams: Callable[[str], bool] = lambda _node: False
        #: Called when the outcome of a proposal changes `isrs`.
        self.on_changed: Callable[[], None] = lambda: None

    @property
    def isrs(self) -> list[tuple[str, ...]]:
        """The current ISR, and the proposed one if its outcome is unknown."""
        return [self.assignment.isr, self._proposed] if self._proposed else [self.assignment.isr]

    @property
    def is_changing(self) -> bool:
        """Whether the outcome of a proposal is unknown."""
        return self._proposed is not None

    def begin(self, lsn: int) -> None:
        """Initialize the high watermark for a new leader epoch to `lsn`, the end of the log.

        The new leader must assume that any record in its log may have been committed.
        """
        self.high_watermark = lsn

    def assign(self, assignment: Assignment) -> None:
        """Adopt the partition's replicas and ISR from equally new or newer metadata."""
        assert assignment.version >= self.assignment.version
        before, self.assignment = self.assignment, assignment
        self._changed.set()
        if assignment.version == before.version:
            return  # only settings or the reassignment target changed
        if assignment.isr != before.isr:
            logger.info(
                "partition %s: the ISR is now %s (was %s)",
                self._name,
                ", ".join(assignment.isr),
                ", ".join(before.isr),
            )
        # The proposal named an earlier version: it was either applied or can no longer be.
        self._proposed = None
        self._outcome_unknown = False

    def reached(self, node: str, lsn: int) -> None:
        """Record that a replica has synced everything below `lsn`."""
        self.synced[node] = max(lsn, self.synced.get(node, 0))
        if node not in self.assignment.isr:
            self._changed.set()

    def lower_to(self, node: str, lsn: int, now_s: float) -> None:
        """Lower a replica's recorded synced LSN to `lsn`, if its log has become shorter."""
        if self.synced.get(node, 0) > lsn:
            self.synced[node] = lsn
            self.grew(node, now_s)

    def has(self, node: str, lsn: int) -> bool:
        """Return whether a replica is known to have synced everything below `lsn`."""
        return self.synced.get(node, 0) >= lsn

    def grew(self, node: str, now_s: float) -> None:
        """Start timing how long a replica lags behind the leader, unless it already lags."""
        self._behind_s.setdefault(node, now_s)
        if self._is_idle:
            self._is_idle = False
            self._agenda.after(_REVIEW_S * 1000, self._review, _REVIEW_TICK_MS)

    def _review(self) -> None:
        """Check the ISR periodically, and wake the task only if it must change.

        This is a callback because followers usually keep up. It stops once they all have.
        """
        self._is_idle = self._is_steady()
        if self._is_idle:
            return
        if self._proposed or self._wanted() != self.assignment.isr:
            self._changed.set()
        self._agenda.after(_REVIEW_S * 1000, self._review, _REVIEW_TICK_MS)

    def was_caught_up(self, node: str, at_s: float | None) -> None:
        """Record that a replica had all the leader's records at time `at_s` (None means now)."""
        if at_s is None:
            self._behind_s.pop(node, None)
        elif node in self._behind_s:
            self._behind_s[node] = max(self._behind_s[node], at_s)

    def gone(self, node: str) -> None:
        """Stop tracking a replica."""
        self.synced.pop(node, None)
        self._behind_s.pop(node, None)

    async def run(self) -> None:
        """Propose ISR changes, until cancelled."""
        try:
            while True:
                self._agenda.after(_REVIEW_S * 1000, self._review, _REVIEW_TICK_MS)
                await self._changed.wait()
                wanted = self._proposed or self._wanted()
                if wanted != self.assignment.isr:
                    await self._try(wanted)
        finally:
            self._is_idle = False
            self._agenda.cancel(self._review)

    def _is_steady(self) -> bool:
        """Return whether every replica is in sync and caught up, with no change pending."""
        assignment = self.assignment
        is_full = set(assignment.isr) == set(assignment.replicas) and not assignment.leaving
        return is_full and not self._behind_s and self._proposed is None

    def _wanted(self) -> tuple[str, ...]:
        """Return the ISR that the partition should have next.

        Replicas that are leaving or lagging are removed, as far as that is safe. If none can be,
        one replica that has caught up is added.
        """
        now_s = trio.current_time()
        assignment = self.assignment
        leaving = [
            n
            for n in assignment.isr
            if n != self._me and (n in assignment.leaving or n not in assignment.replicas)
        ]
        lagging = [
            node
            for since_s, node in sorted((s, n) for n, s in self._behind_s.items())
            if (now_s - since_s > self._lag_max_s or self._waits_in_vain(node))
            and node in assignment.isr
            and node not in leaving
        ]
        out = [*leaving, *lagging]
        machine_of = assignment.machine_of
        staying = [n for n in assignment.replicas if n not in assignment.leaving]
        smaller = shrunk(
            assignment.isr,
            out,
            self.synced,
            self.high_watermark,
            assignment.min_insync,
            machine_of=machine_of,
            min_machines=fewest_machines(assignment.min_insync, staying, machine_of),
        )
        if smaller != assignment.isr:
            return smaller
        return grown(
            assignment.isr,
            assignment.replicas,
            [n for n in staying if self.streams(n)],
            self.synced,
            self.high_watermark,
            machine_of=machine_of,
        )

    def _waits_in_vain(self, node: str) -> bool:
        if not self.has_stopped(node):
            return False
        isr = self.assignment.isr
        return self.needs_all or not has_quorum(isr, {*isr} - {node}, self.assignment.machine_of)

    async def _try(self, wanted: tuple[str, ...]) -> None:
        """Propose `wanted` as the new ISR, and handle the outcome.

        `_proposed` stays set while the proposal may still be committed, so that commits need a
        quorum of both sets. It is cleared when the metadata changes, or after a certain rejection.
        """
        base = self.assignment
        # Set before the proposal can be committed.
        self._proposed = wanted
        result: Assignment | None = None
        with trio.move_on_after(_TIMEOUT_S):
            result = await self._propose(self._identity, base, wanted)
        if self.assignment.version != base.version:
            return
        if result is None:
            self._outcome_unknown = True
        elif (result.leader, result.epoch) != (base.leader, base.epoch):
            # The leader has changed, and this epoch is about to be ended.
            await trio.sleep(_TIMEOUT_S)
        elif result.version != base.version:
            self.assign(result)
            self.on_changed()
        elif not self._outcome_unknown:
            self._proposed = None
            self.on_changed()
            await trio.sleep(_TIMEOUT_S)
