"""Runs leader elections: fencing of replicas, the commit of results, and leadership transfers.

Holds elections: fences the in-sync replicas, compares, and has the outcome committed.

Of those who may be elected the first who could lead at once is: one that has yet to compute what its log
says, as after its views were lost, would keep everybody waiting, for a large log for minutes.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final, TypeAlias

import trio

from chronosdb.node.controller.changes import alter
from chronosdb.node.controller.election_rules import (
    Key,
    PartitionLeadership,
    ReplicaPosition,
    election_result,
    leader_removals,
)
from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.metadata.metadata import Metadata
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

#: A promise costs the node one small write, and a look at each copy; who takes longer is not waited for.
_FENCE_TIMEOUT_S: Final = 0.5
_PER_COPY_S: Final = 0.002

#: By partition and node.
ReplicaPositions: TypeAlias = dict[Key, dict[str, ReplicaPosition]]


#: Leaders that are ready wait for a second at most: who takes longer does not keep them waiting.
_TRANSFER_TIMEOUT_S: Final = 0.5
#: Trying holds up publishers: the same heir is asked for again after so long, another one after so long.
_PAUSE_S: Final = 5.0
_NEXT_S: Final = 1.0


class Fencing:
    """The controller's questions to the nodes that hold copies."""

    def __init__(self, me: str, calls: RpcEndpoint) -> None:
        self._me = me
        self._calls = calls
        #: How this node itself is asked.
        self.here: Callable[[FenceRequest], Awaitable[FenceResponse]] | None = None

    async def positions(
        self, seats: Iterable[PartitionLeadership], nodes: Collection[str]
    ) -> ReplicaPositions:
        """What those of `nodes` answer that are in sync; a node that does not is left out."""
        wants: dict[str, list[tuple[int, int, int]]] = defaultdict(list)
        for seat in seats:
            for node in seat.isr:
                if node in nodes:
                    wants[node].append((*seat.key, seat.next_epoch))
        found: ReplicaPositions = defaultdict(dict)
        async with trio.open_nursery() as nursery:
            for node, rows in wants.items():
                for start in range(0, len(rows), FENCES_MAX):
                    part = rows[start : start + FENCES_MAX]
                    nursery.start_soon(self._ask, node, FenceRequest(part), found)
        return found

    async def _ask(self, node: str, fence: FenceRequest, found: ReplicaPositions) -> None:
        asked = {(topic_id, partition) for topic_id, partition, _ in fence.wants}
        with trio.move_on_after(_FENCE_TIMEOUT_S + _PER_COPY_S * len(asked)):
            fenced = await self._answer(node, fence)
            witnesses = [(*row, Trust.WITNESS) for row in fenced.positions]
            for topic_id, partition, last_epoch, end_lsn, trust in witnesses + fenced.suspects:
                if (topic_id, partition) in asked:
                    found[topic_id, partition][node] = ReplicaPosition(last_epoch, end_lsn, trust)

    async def _answer(self, node: str, fence: FenceRequest) -> FenceResponse:
        try:
            if node == self._me:
                return FenceResponse([]) if self.here is None else await self.here(fence)
            return decode(await self._calls.request(node, "fence", encode(fence)), FenceResponse)
        except (RpcFailed, BadMessage) as error:
            logger.info("node %s did not promise anything: %s", node, error)
            return FenceResponse([])


class Elections:
    """One controller's."""

    def __init__(self, me: str, metadata: Metadata, calls: RpcEndpoint) -> None:
        self._me = me
        self._metadata = metadata
        self._calls = calls
        #: How this node itself is asked whether it could lead at once.
        self.ready_here: Callable[[TransferRequest], Awaitable[bool]] | None = None
        self.fencing = Fencing(me, calls)
        #: Partitions that nobody could be elected for.
        self._vacant: frozenset[Key] = frozenset()
        #: Those an election is held for just now. What it does looks like a reason for another one:
        #: the leader that it fences says that it was refused.
        self._under_way: set[Key] = set()

    def is_under_way(self, seat: PartitionLeadership) -> bool:
        """Whether somebody fills this seat already."""
        return seat.key in self._under_way

    async def hold(
        self, seats: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        """Fill these seats as far as possible, but for those that are being filled already."""
        free = [seat for seat in seats if not self.is_under_way(seat)]
        keys = {seat.key for seat in free}
        self._under_way |= keys
        try:
            await self._hold(free, eligibility)
        finally:
            self._under_way -= keys

    async def _hold(
        self, seats: Sequence[PartitionLeadership], eligibility: LeaderEligibility
    ) -> None:
        """Those who may lead are asked first.

        Others are waited for only where they are needed: most often they are dead.
        """
        positions = await self.fencing.positions(seats, eligibility.able)
        outcomes = {seat: election_result(seat, positions[seat.key], eligibility) for seat in seats}
        open_ = [seat for seat, outcome in outcomes.items() if outcome is None]
        if open_:
            others = {node for seat in open_ for node in seat.isr} - eligibility.able
            for key, more in (await self.fencing.positions(open_, others)).items():
                positions[key] |= more
            outcomes |= {
                seat: election_result(seat, positions[seat.key], eligibility) for seat in open_
            }
        elected = {seat: outcome for seat, outcome in outcomes.items() if outcome is not None}
        async with trio.open_nursery() as nursery:
            for seat in elected:
                nursery.start_soon(
                    self._prefer_ready, seat, positions[seat.key], eligibility, elected
                )
        left = [seat for seat in seats if seat not in elected]
        await alter(self._metadata, [*elected.values(), *leader_removals(left, eligibility)])
        self._tell(elected, left)

    async def _prefer_ready(
        self,
        seat: PartitionLeadership,
        positions: Mapping[str, ReplicaPosition],
        eligibility: LeaderEligibility,
        elected: dict[PartitionLeadership, PartitionChange],
    ) -> None:
        """Elect the next best, if the best could not lead at once, and that one could."""
        one, able = elected[seat], eligibility.able
        if one.leader == seat.wanted:
            return  # it has been asked
        while not await self._is_ready(seat, one.leader):
            able -= {one.leader}
            other = election_result(seat, positions, replace(eligibility, able=able))
            if other is None:
                return
            one = other
        elected[seat] = one

    async def _is_ready(self, seat: PartitionLeadership, node: str) -> bool:
        question = TransferRequest(*seat.key, seat.epoch, node)
        if node == self._me:
            return self.ready_here is None or await self.ready_here(question)
        return await could_lead(self._calls, question)

    def _tell(
        self,
        elected: Mapping[PartitionLeadership, PartitionChange],
        left: Sequence[PartitionLeadership],
    ) -> None:
        if elected:
            leaders = Counter(one.leader for one in elected.values())
            shown = ", ".join(f"{node} of {count}" for node, count in sorted(leaders.items()))
            logger.info("elected to lead partitions: %s", shown)
        news = [seat for seat in left if seat.key not in self._vacant]
        self._vacant = (self._vacant | {seat.key for seat in left}) - {seat.key for seat in elected}
        if news:
            logger.warning(
                "%d partitions have no leader, such as %s/%d: too few of the in-sync replicas answer"
                " with an intact log, %s",
                len(self._vacant),
                news[0].topic,
                news[0].partition,
                ", ".join(news[0].isr),
            )


class LeadershipTransfers:
    """The controller's questions to leaders that work well, and are to be relieved."""

    def __init__(self, me: str, calls: RpcEndpoint) -> None:
        self._me = me
        self._calls = calls
        #: How this node itself is asked.
        self.here: Callable[[TransferRequest], Awaitable[bool]] | None = None
        #: When each heir was last asked for in vain.
        self._in_vain_s: dict[Key, dict[str, float]] = {}

    def rests(self, seat: PartitionLeadership) -> bool:
        """Whether it was asked for in vain just now; others come first then."""
        in_vain_s = self._in_vain_s.get(seat.key, {})
        again_s = in_vain_s.get(seat.wanted, -inf) + _PAUSE_S
        next_s = max(in_vain_s.values(), default=-inf) + _NEXT_S
        return trio.current_time() < max(again_s, next_s)

    async def prepare(self, seats: Sequence[PartitionLeadership]) -> list[PartitionLeadership]:
        """Those of `seats` whose heir is level, and whose leader waits for the election."""
        ready: list[PartitionLeadership] = []
        since_s = trio.current_time() - _PAUSE_S
        self._in_vain_s = {k: s for k, s in self._in_vain_s.items() if max(s.values()) > since_s}
        async with trio.open_nursery() as nursery:
            for seat in seats:
                if not self.rests(seat):
                    nursery.start_soon(self._ask, seat, ready)
        return ready

    async def _ask(self, seat: PartitionLeadership, ready: list[PartitionLeadership]) -> None:
        level = False
        with trio.move_on_after(_TRANSFER_TIMEOUT_S):
            try:
                level = await self._answer(seat)
            except (RpcFailed, BadMessage) as error:
                logger.info("no handover of %s/%d: %s", seat.topic, seat.partition, error)
        if level:
            ready.append(seat)
        else:
            self._in_vain_s.setdefault(seat.key, {})[seat.wanted] = trio.current_time()

    async def _answer(self, seat: PartitionLeadership) -> bool:
        question = TransferRequest(*seat.key, seat.epoch, seat.wanted)
        if seat.leader == self._me:
            return self.here is None or await self.here(question)
        return decode(await self._calls.request(seat.leader, "handover", encode(question)), bool)
