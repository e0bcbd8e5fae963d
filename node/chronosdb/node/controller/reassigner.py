"""The controller's background loop: reassignments, leadership transfers and voter changes."""

import logging
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final, Protocol

import trio

from chronosdb.node.controller import reassignment_plan
from chronosdb.node.controller.changes import alter, plan, submit_all
from chronosdb.node.controller.election_rules import Key, PartitionLeadership, must_step_down
from chronosdb.node.controller.elections import Elections, LeadershipTransfers
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.controller.topic_updates import raised_replication
from chronosdb.node.controller.voters import next_change
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.replication.quorum import meets_every_quorum
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.raft import ClusterView, Move, NodeState
from chronosdb.raft.machine.sites import count_machines, live_sites
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

_ROUND_S: Final = 0.25
#: Urgent leadership transfers per round.
_URGENT_MAX: Final = 64
#: The partitions of a round pause together. If they still serve, it takes only this share of the
#: cluster's partitions, so that a node of three needs eight rounds.
_SERVING_SHARE: Final = 1 / 24
_SERVING_MIN: Final = 2
#: Small rounds shorten no pause, and only prolong a stop, if an fsync or a round trip takes this long,
#: or if a round has taken that long.
_SLOW_STEP_S: Final = 0.01
_SLOW_ROUND_S: Final = 0.25
#: The topics whose replication one round raises.
_RAISES_MAX: Final = 16
#: Interval between attempts to change the voters or the Raft leader.
_VOTES_S: Final = 2.0


class ActiveController(Protocol):
    """The part of the controller that the reassigner uses."""

    elections: Elections

    @property
    def is_active(self) -> bool: ...

    @property
    def eligibility(self) -> LeaderEligibility: ...

    def settled_s(self, node: str) -> float: ...

    def heartbeat_age_s(self, node: str) -> float: ...

    def step_s(self, node: str) -> float: ...


class Reassigner:
    """Gradually moves replicas, partition leaders and Raft voter roles to their target nodes."""

    def __init__(
        self,
        me: str,
        *,
        metadata: Metadata,
        controller: ActiveController,
        transfers: LeadershipTransfers,
        options: ControllerOptions,
    ) -> None:
        self._me = me
        self._metadata = metadata
        self._controller = controller
        self._transfers = transfers
        self._options = options
        #: The inputs of the last round that found nothing to do.
        self._seen: object = None
        #: The nodes for which `auto_rebalance` last found nothing more to plan.
        self._balanced = frozenset[str]()
        #: The time of the next voter check, and the last error that was logged.
        self._votes_s = 0.0
        self._why = ""
        #: Whether the last round had urgent transfers, and was slow.
        self._was_slow = False

    async def run(self) -> None:
        """Periodically advance reassignments while this node is the controller, until cancelled."""
        while True:
            while not self._metadata.is_leader:
                await self._metadata.changed.wait()
            # The vote is first, because a round's commands would wait for a slow leader's disk.
            controller = self._controller
            if controller.is_active:
                await self._vote(self._metadata.view, controller.eligibility)
            is_hurried = controller.is_active and await self._run_round(
                self._metadata.view, controller.eligibility
            )
            if not is_hurried:
                await wait_until(next_tick_s(_ROUND_S))

    async def _run_round(self, view: ClusterView, eligibility: LeaderEligibility) -> bool:
        """Take the next steps, and return whether more urgent transfers can follow at once."""
        settled = self._settled(eligibility)
        gone = self._gone(view)
        nodes = eligibility.electable, eligibility.assignable, eligibility.preferred
        inputs = (view.version, nodes, eligibility.slow, eligibility.unreached, settled, gone)
        if inputs == self._seen:
            return False
        moves = reassignment_plan.needed_moves(view, gone) or self._automatic_moves(view, settled)
        await plan(self._metadata, moves)
        placements = reassignment_plan.initial_placements(view, eligibility.assignable)
        steps = reassignment_plan.next_steps(view, eligibility, self._options.moves_in_flight)
        await alter(self._metadata, [*placements, *steps.changes])
        urgent = self._urgent_transfers(view, eligibility, steps.transfers)
        count = self._round_size(view, eligibility, urgent)
        # Returns are paced by the rounds' interval, which does not hold during a long handover.
        has_more = len(urgent) > count
        returns = [] if has_more else self._returns(view, eligibility, settled)
        leaderships = [*urgent[:count], *returns]
        began_s = trio.current_time()
        ready = await self._transfers.prepare(leaderships, eligibility)
        if ready:
            await self._controller.elections.elect(ready, eligibility)
            self._note_reelected(ready, eligibility)
        self._was_slow = bool(urgent) and trio.current_time() > began_s + _SLOW_ROUND_S
        has_raised = not urgent and await self._follow_growth(view, settled)
        if not (moves or placements or steps.changes or leaderships or has_raised):
            self._seen = inputs
        return has_more and bool(ready) and self._metadata.view is not view

    async def _follow_growth(self, view: ClusterView, settled: frozenset[str]) -> bool:
        """Give some topics the replicas that new machines allow, and return whether any lacked them."""
        sites = {node: site for node, site in live_sites(view.nodes).items() if node in settled}
        replication = min(self._options.replication, count_machines(sites))
        updates = list(islice(raised_replication(view, replication), _RAISES_MAX))
        for update in updates:
            wanted = update.settings["replication"]
            logger.info("topic %s follows the cluster, and gets %d replicas", update.name, wanted)
        await submit_all(self._metadata, updates)
        return bool(updates)

    def _note_reelected(
        self, transfers: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        """Delay the transfers whose election kept a healthy leader. Each attempt interrupts it."""
        topics = self._metadata.view.topics
        for one in transfers:
            topic = topics.get(one.topic)
            if topic is None or topic.id != one.topic_id:
                continue
            if topic.leaders[one.partition] == one.leader and one.leader in eligibility.preferred:
                self._transfers.note_failure(one, eligibility)

    def _round_size(
        self,
        view: ClusterView,
        eligibility: LeaderEligibility,
        urgent: Sequence[PartitionLeadership],
    ) -> int:
        """Return how many of the urgent transfers this round may take."""
        leaders = {one.leader for one in urgent}
        is_slow = any(self._controller.step_s(node) >= _SLOW_STEP_S for node in leaders)
        if is_slow or self._was_slow or any(must_step_down(one, eligibility) for one in urgent):
            return _URGENT_MAX
        partitions = sum(topic.partitions for topic in view.topics.values())
        return min(_URGENT_MAX, max(_SERVING_MIN, round(partitions * _SERVING_SHARE)))

    def _automatic_moves(self, view: ClusterView, settled: frozenset[str]) -> list[Move]:
        """Plan a rebalance for new nodes, or for partitions that are crowded into few domains.

        It waits for any node that is down, which would lose replicas.
        """
        if not self._options.auto_rebalance:
            return []
        states = NodeState.ALIVE, NodeState.FENCED
        if settled != {name for name, node in view.nodes.items() if node.state in states}:
            return []
        if settled != self._balanced:
            if moves := reassignment_plan.rebalanced_for_newcomers(view):
                logger.info("auto_rebalance is moving %d partitions for new nodes", len(moves))
                return moves
            self._balanced = settled
        if moves := reassignment_plan.respread(view):
            logger.info("auto_rebalance is spreading %d partitions over more domains", len(moves))
        return moves

    def _urgent_transfers(
        self,
        view: ClusterView,
        eligibility: LeaderEligibility,
        transfers: Sequence[PartitionLeadership],
    ) -> list[PartitionLeadership]:
        """List the transfers that reassignments need, and those away from stopping or sick nodes."""
        urgent: dict[Key, PartitionLeadership] = {}
        # Transfers that failed recently sort last, so that they do not starve the others.
        leader_moves = reassignment_plan.leaders_to_move(view, eligibility)
        is_backing_off = partial(self._transfers.is_backing_off, eligibility=eligibility)
        for leadership in sorted([*transfers, *leader_moves], key=is_backing_off):
            urgent.setdefault(leadership.key, leadership)
        # A slow leader steps down before the election, which must therefore succeed without it.
        well = eligibility.electable - eligibility.slow
        return [
            one
            for one in urgent.values()
            if one.leader in well or meets_every_quorum(one.isr, well, eligibility.machine_of)
        ]

    def _returns(
        self, view: ClusterView, eligibility: LeaderEligibility, settled: frozenset[str]
    ) -> list[PartitionLeadership]:
        """Select a few transfers back to preferred leaders."""
        returns = reassignment_plan.leaders_to_return(view, eligibility, settled)
        returns.sort(key=partial(self._transfers.is_backing_off, eligibility=eligibility))
        pace = max(1, round(self._options.returns_per_s * _ROUND_S))
        return returns[:pace]

    def _settled(self, eligibility: LeaderEligibility) -> frozenset[str]:
        least_s = self._options.settled_ms / 1000
        return frozenset(
            n for n in eligibility.preferred if self._controller.settled_s(n) >= least_s
        )

    def _gone(self, view: ClusterView) -> frozenset[str]:
        """Return the nodes that have been down too long to remain reassignment targets."""
        fenced = (n.node for n in view.nodes.values() if n.state is NodeState.FENCED)
        most_s = self._options.gone_ms / 1000
        return frozenset(node for node in fenced if self._controller.heartbeat_age_s(node) > most_s)

    async def _vote(self, view: ClusterView, eligibility: LeaderEligibility) -> None:
        cut_off = {node for node in view.voters if not eligibility.can_commit(node, view.voters)}
        if trio.current_time() < self._votes_s and self._me not in eligibility.slow | cut_off:
            return
        self._votes_s = trio.current_time() + _VOTES_S
        try:
            preferred = eligibility.preferred - cut_off
            has_preferred = not preferred.isdisjoint(view.voters)
            fit = preferred if has_preferred else eligibility.assignable - cut_off
            successors = [node for node in view.voters if node in fit]
            if self._me not in fit and successors:
                logger.info(
                    "node %s is transferring the Raft leadership to %s", self._me, successors[0]
                )
                await self._metadata.transfer(successors[0], once=True)
                return
            change = next_change(view, eligibility, self._me, self._options.voters)
            if change is not None:
                await self._metadata.change_voters(add=change.add, remove=change.remove)
                role = "now" if change.add else "no longer"
                logger.info("node %s is %s a Raft voter", change.add or change.remove, role)
                self._votes_s = 0.0  # An even count is fragile, so take the next step soon.
        except ChronosError as error:
            if str(error) != self._why:
                self._why = str(error)
                logger.info("cannot change the Raft voters or leader, will retry: %s", error)
