"""Brings partitions to their targets, leaderships to the preferred, and votes to those who should have one.

The controller's slow half: it plans, takes the next step of everything, and looks again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final, Protocol

import trio

from chronosdb.node.controller import reassignment_plan
from chronosdb.node.controller import reassignment_plan as moving
from chronosdb.node.controller.changes import alter, plan
from chronosdb.node.controller.election_rules import Key, PartitionLeadership
from chronosdb.node.controller.elections import Elections, LeadershipTransfers
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.controller.voters import next_voter, removed_voter
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import ClusterView, NodeState
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

_ROUND_S: Final = 0.25
#: Leaderships that change hands together, where it must be soon.
_TOGETHER: Final = 64
#: Between two attempts to change who votes, or who leads the metadata.
_VOTES_S: Final = 2.0


class ActiveController(Protocol):
    """What the mover wants of the controller."""

    elections: Elections

    @property
    def is_active(self) -> bool: ...

    @property
    def eligibility(self) -> LeaderEligibility: ...

    def settled_s(self, node: str) -> float: ...

    def heartbeat_age_s(self, node: str) -> float: ...


class Reassigner:
    """One controller's."""

    def __init__(
        self,
        me: str,
        *,
        metadata: Metadata,
        chief: ActiveController,
        transfers: LeadershipTransfers,
        options: ControllerOptions,
    ) -> None:
        self._me = me
        self._metadata = metadata
        self._chief = chief
        self._transfers = transfers
        self._options = options
        #: What was last looked at and left nothing to do.
        self._seen: object = None
        #: When to think of votes again, and why they could not be changed last.
        self._votes_s = 0.0
        self._why = ""

    async def run(self) -> None:
        """Act while the controller does, until cancelled."""
        while True:
            if self._chief.is_active:
                await self._look(self._metadata.view, self._chief.eligibility)
                await self._vote(self._metadata.view, self._chief.eligibility)
            await trio.sleep(_ROUND_S)

    async def _look(self, view: ClusterView, eligibility: LeaderEligibility) -> None:
        settled, gone = self._settled(eligibility), self._gone(view)
        sight = (view.version, eligibility.able, eligibility.willing, settled, gone)
        if sight == self._seen:
            return
        moves = reassignment_plan.needed_moves(view, gone)
        await plan(self._metadata, moves)
        homes = reassignment_plan.initial_placements(view, eligibility.willing)
        steps = moving.next_steps(view, eligibility, self._options.moves_in_flight)
        await alter(self._metadata, [*homes, *steps.changes])
        seats = self._seats(view, eligibility, settled, steps.transfers)
        await self._transfer_leadership(seats, eligibility)
        if not (moves or homes or steps.changes or seats):
            self._seen = sight

    def _seats(
        self,
        view: ClusterView,
        eligibility: LeaderEligibility,
        settled: frozenset[str],
        transfers: Sequence[PartitionLeadership],
    ) -> list[PartitionLeadership]:
        """What must be soon, and as many of what is only nice as the pace allows."""
        urgent: dict[Key, PartitionLeadership] = {}
        # Those that cannot be handed over now, or not to one heir, must not be all that is ever tried.
        relieved = moving.leaders_to_relieve(view, eligibility)
        for seat in sorted([*transfers, *relieved], key=self._transfers.rests):
            urgent.setdefault(seat.key, seat)
        soon = list(urgent.values())
        gentle = sorted(
            moving.leaders_to_return(view, eligibility, settled), key=self._transfers.rests
        )
        pace = max(1, round(self._options.returns_per_s * _ROUND_S))
        return [*soon[:_TOGETHER], *gentle[:pace]]

    async def _transfer_leadership(
        self, seats: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        ready = await self._transfers.prepare(seats)
        if ready:
            await self._chief.elections.hold(ready, eligibility)

    def _settled(self, eligibility: LeaderEligibility) -> frozenset[str]:
        least_s = self._options.settled_ms / 1000
        return frozenset(n for n in eligibility.willing if self._chief.settled_s(n) >= least_s)

    def _gone(self, view: ClusterView) -> frozenset[str]:
        """Nodes that are away for so long that what was to go there should go elsewhere."""
        fenced = (n.node for n in view.nodes.values() if n.state is NodeState.FENCED)
        most_s = self._options.gone_ms / 1000
        return frozenset(node for node in fenced if self._chief.heartbeat_age_s(node) > most_s)

    async def _vote(self, view: ClusterView, eligibility: LeaderEligibility) -> None:
        if trio.current_time() < self._votes_s:
            return
        self._votes_s = trio.current_time() + _VOTES_S
        try:
            heirs = [node for node in view.voters if node in eligibility.willing]
            if self._me not in eligibility.willing and heirs:
                logger.info("node %s leaves the metadata to %s", self._me, heirs[0])
                await self._metadata.transfer(heirs[0])
                return
            gone, voter = removed_voter(view), next_voter(view, eligibility, self._options.voters)
            if gone is not None:
                await self._metadata.change_voters(remove=gone)
            elif voter is not None:
                await self._metadata.change_voters(add=voter)
                logger.info("node %s votes from now on", voter)
        except ChronosError as error:
            if str(error) != self._why:
                self._why = str(error)
                logger.info("the voters stay as they are for now: %s", error)
