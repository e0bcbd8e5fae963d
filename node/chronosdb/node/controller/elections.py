"""Runs leader elections: fencing of replicas, the commit of results, and leadership transfers.

Among safe candidates, one that can serve at once is preferred. A replica that is rebuilding its
state from the log could keep the partition unavailable for minutes.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import ceil, inf
from typing import Final, TypeAlias

import trio

from chronosdb.node.controller.changes import alter
from chronosdb.node.controller.election_rules import (
    Key,
    PartitionLeadership,
    ReplicaPosition,
    election_result,
    leader_removals,
    must_step_down,
)
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.replication.messages import (
    FENCES_MAX,
    BadMessage,
    FenceRequest,
    FenceResponse,
    TransferRequest,
    Trust,
    decode,
    encode,
)
from chronosdb.node.replication.readiness import could_lead
from chronosdb.raft import PartitionChange

logger = logging.getLogger(__name__)

#: Fencing costs a node one small write and a check of each replica.
_FENCE_TIMEOUT_S: Final = 0.5
_PER_REPLICA_S: Final = 0.002

#: By partition and node.
ReplicaPositions: TypeAlias = dict[Key, dict[str, ReplicaPosition]]


#: Prepared leaders pause for one second at most, so a slow one must not delay the batch.
_TRANSFER_TIMEOUT_S: Final = 0.5
#: An attempt pauses publishing. Retry delays for the same target, and for a different one.
_PAUSE_S: Final = 5.0
_NEXT_S: Final = 1.0


class Fencing:
    """Tells replicas to reject their old leader before an election, and collects their log ends."""

    def __init__(self, me: str, calls: RpcEndpoint) -> None:
        self._me = me
        self._calls = calls
        #: Handles requests addressed to this node.
        self.here: Callable[[FenceRequest], Awaitable[FenceResponse]] | None = None

    async def positions(
        self, leaderships: Iterable[PartitionLeadership], nodes: Collection[str], lease_end_s: float
    ) -> ReplicaPositions:
        """Ask the in-sync replicas on `nodes` where their logs end, and return the responses.

        The request also fences each replica: it stops accepting records from the old leader, whose
        lease may last until `lease_end_s`.
        """
        lease_ms = ceil(1000 * max(0.0, lease_end_s - trio.current_time()))
        wants: dict[str, list[tuple[int, int, int]]] = defaultdict(list)
        for leadership in leaderships:
            for node in leadership.isr:
                if node in nodes:
                    wants[node].append((*leadership.key, leadership.next_epoch))
        found: ReplicaPositions = defaultdict(dict)
        async with trio.open_nursery() as nursery:
            for node, rows in wants.items():
                for start in range(0, len(rows), FENCES_MAX):
                    request = FenceRequest(rows[start : start + FENCES_MAX], lease_ms)
                    nursery.start_soon(self._send_request, node, request, found)
        return found

    async def _send_request(self, node: str, fence: FenceRequest, found: ReplicaPositions) -> None:
        requested = {(topic_id, partition) for topic_id, partition, _ in fence.wants}
        with trio.move_on_after(_FENCE_TIMEOUT_S + _PER_REPLICA_S * len(requested)):
            fenced = await self._request(node, fence)
            witnesses = [(*row, Trust.WITNESS) for row in fenced.positions]
            for topic_id, partition, last_epoch, end_lsn, trust in witnesses + fenced.suspects:
                if (topic_id, partition) in requested:
                    found[topic_id, partition][node] = ReplicaPosition(last_epoch, end_lsn, trust)

    async def _request(self, node: str, fence: FenceRequest) -> FenceResponse:
        try:
            if node == self._me:
                return FenceResponse([]) if self.here is None else await self.here(fence)
            return decode(await self._calls.request(node, "fence", encode(fence)), FenceResponse)
        except (RpcFailed, BadMessage) as error:
            logger.info("cannot fence the replicas on node %s: %s", node, error)
            return FenceResponse([])


class Elections:
    """Elects partition leaders for the controller."""

    def __init__(
        self, me: str, metadata: Metadata, calls: RpcEndpoint, reaches: Callable[[str], bool]
    ) -> None:
        self._me = me
        self._reaches = reaches
        self._metadata = metadata
        self._calls = calls
        #: Checks whether a local replica could lead at once.
        self.ready_here: Callable[[TransferRequest], Awaitable[bool]] | None = None
        self.fencing = Fencing(me, calls)
        #: Partitions whose last election had no winner.
        self._vacant: frozenset[Key] = frozenset()
        #: Those for which that was not worth a warning yet.
        self._excused: frozenset[Key] = frozenset()
        #: Partitions with an election in progress. Fencing makes the old leader request an
        #: election, which must not start a second one.
        self._under_way: set[Key] = set()

    def is_under_way(self, leadership: PartitionLeadership) -> bool:
        """Return whether an election for the partition is in progress."""
        return leadership.key in self._under_way

    async def elect(
        self, leaderships: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        """Hold elections for the given partitions, except those with one in progress."""
        free = [leadership for leadership in leaderships if not self.is_under_way(leadership)]
        keys = {leadership.key for leadership in free}
        self._under_way |= keys
        try:
            await self._elect(free, eligibility)
        finally:
            self._under_way -= keys

    async def _elect(
        self, leaderships: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        """Hold a leader election for each of the given partitions.

        Replicas on nodes that may lead are asked first where their logs end. The other in-sync
        replicas, and those on slow disks, are asked only if that does not decide the election.
        """
        well = replace(eligibility, electable=eligibility.electable - eligibility.slow)
        ask = partial(self.fencing.positions, lease_end_s=eligibility.old_leases_end_s)
        positions = await ask(leaderships, well.electable)
        outcomes = {
            leadership: election_result(leadership, positions[leadership.key], well)
            for leadership in leaderships
        }
        open_ = [leadership for leadership, outcome in outcomes.items() if outcome is None]
        if open_:
            others = {node for leadership in open_ for node in leadership.isr} - well.electable
            for key, more in (await ask(open_, others)).items():
                positions[key] |= more
            outcomes |= {
                leadership: election_result(leadership, positions[leadership.key], well)
                or election_result(leadership, positions[leadership.key], eligibility)
                for leadership in open_
            }
        elected = {
            leadership: outcome for leadership, outcome in outcomes.items() if outcome is not None
        }
        async with trio.open_nursery() as nursery:
            for leadership in elected:
                nursery.start_soon(
                    self._prefer_ready, leadership, positions[leadership.key], eligibility, elected
                )
        left = [leadership for leadership in leaderships if leadership not in elected]
        await alter(self._metadata, [*elected.values(), *leader_removals(left, eligibility)])
        # A node that is connected and still opening its replicas is no reason for a warning.
        starting = {node for node in eligibility.unheard if node == self._me or self._reaches(node)}
        self._log_results(elected, [one for one in left if starting.isdisjoint(one.isr)])

    async def _prefer_ready(
        self,
        leadership: PartitionLeadership,
        positions: Mapping[str, ReplicaPosition],
        eligibility: LeaderEligibility,
        elected: dict[PartitionLeadership, PartitionChange],
    ) -> None:
        """Replace an election's winner if it is not ready to serve clients yet.

        The replacement must be ready and must have all committed records. If no replica qualifies,
        the original winner stays.
        """
        one = elected[leadership]
        electable = eligibility.electable
        if one.leader == leadership.wanted:
            return  # the transfer has checked its readiness
        while not await self._is_ready(leadership, one.leader):
            electable -= {one.leader}
            other = election_result(
                leadership, positions, replace(eligibility, electable=electable)
            )
            if other is None:
                return
            one = other
        elected[leadership] = one

    async def _is_ready(self, leadership: PartitionLeadership, node: str) -> bool:
        request = TransferRequest(*leadership.key, leadership.epoch, node)
        if node == self._me:
            return self.ready_here is None or await self.ready_here(request)
        return await could_lead(self._calls, request)

    def _is_forked(self, leadership: PartitionLeadership) -> bool:
        topic = self._metadata.view.topics.get(leadership.topic)
        return topic is not None and Ancestry.of(topic).is_offspring(leadership.partition)

    def _log_results(
        self,
        elected: Mapping[PartitionLeadership, PartitionChange],
        left: Sequence[PartitionLeadership],
    ) -> None:
        if elected:
            leaders = Counter(one.leader for one in elected.values())
            shown = ", ".join(f"{count} on {node}" for node, count in sorted(leaders.items()))
            logger.info("elected partition leaders: %s", shown)
        # The replicas that a split has just added are still being opened at their first election.
        first = {one.key for one in left if self._is_forked(one)} - self._excused
        self._excused = (self._excused | first) - {leadership.key for leadership in elected}
        left = [leadership for leadership in left if leadership.key not in first]
        newly_vacant = [leadership for leadership in left if leadership.key not in self._vacant]
        self._vacant = (self._vacant | {leadership.key for leadership in left}) - {
            leadership.key for leadership in elected
        }
        if newly_vacant:
            logger.warning(
                "%d partitions have no leader, such as %s/%d. Too few of that partition's in-sync"
                " replicas (%s) responded with an intact log; check those nodes",
                len(self._vacant),
                newly_vacant[0].topic,
                newly_vacant[0].partition,
                ", ".join(newly_vacant[0].isr),
            )


class LeadershipTransfers:
    """Asks live leaders to prepare a leadership transfer."""

    def __init__(self, me: str, calls: RpcEndpoint, reaches: Callable[[str], bool]) -> None:
        self._me = me
        self._calls = calls
        self._reaches = reaches
        #: Handles requests addressed to this node.
        self.here: Callable[[TransferRequest], Awaitable[bool]] | None = None
        #: The time of the last failed transfer, by partition, whether it was forced, and target.
        #: An orderly transfer can fail for the very fault that calls for a forced one.
        self._failed_s: dict[tuple[Key, bool], dict[str, float]] = {}

    def is_backing_off(
        self, leadership: PartitionLeadership, eligibility: LeaderEligibility
    ) -> bool:
        """Return whether a leadership transfer must wait, because it has failed or would fail.

        A node that the controller cannot reach would not get the election's request.
        """
        if leadership.wanted != self._me and not self._reaches(leadership.wanted):
            return True
        failed_s = self._failed_s.get((leadership.key, must_step_down(leadership, eligibility)), {})
        again_s = failed_s.get(leadership.wanted, -inf) + _PAUSE_S
        next_s = max(failed_s.values(), default=-inf) + _NEXT_S
        return trio.current_time() < max(again_s, next_s)

    def note_failure(self, leadership: PartitionLeadership, eligibility: LeaderEligibility) -> None:
        """Note that a transfer has failed, which delays the next attempt of its kind."""
        kind = leadership.key, must_step_down(leadership, eligibility)
        self._failed_s.setdefault(kind, {})[leadership.wanted] = trio.current_time()

    async def prepare(
        self, leaderships: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> list[PartitionLeadership]:
        """Ask each partition's leader to pause writes while its successor catches up.

        Some leaders step down instead. Return the partitions whose leadership can now be transferred.
        """
        ready: list[PartitionLeadership] = []
        since_s = trio.current_time() - _PAUSE_S
        self._failed_s = {k: s for k, s in self._failed_s.items() if max(s.values()) > since_s}
        async with trio.open_nursery() as nursery:
            for leadership in leaderships:
                if not self.is_backing_off(leadership, eligibility):
                    nursery.start_soon(self._send_request, leadership, eligibility, ready)
        return ready

    async def _send_request(
        self,
        leadership: PartitionLeadership,
        eligibility: LeaderEligibility,
        ready: list[PartitionLeadership],
    ) -> None:
        force = must_step_down(leadership, eligibility)
        caught_up = False
        with trio.move_on_after(_TRANSFER_TIMEOUT_S):
            try:
                caught_up = await self._request(leadership, force)
            except (RpcFailed, BadMessage) as error:
                logger.info(
                    "cannot transfer the leadership of %s/%d: %s",
                    leadership.topic,
                    leadership.partition,
                    error,
                )
        if caught_up:
            ready.append(leadership)
        else:
            self.note_failure(leadership, eligibility)

    async def _request(self, leadership: PartitionLeadership, force: bool) -> bool:
        request = TransferRequest(*leadership.key, leadership.epoch, leadership.wanted, force)
        if leadership.leader == self._me:
            return self.here is None or await self.here(request)
        return decode(
            await self._calls.request(leadership.leader, "handover", encode(request)), bool
        )
