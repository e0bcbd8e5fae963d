"""Announces a node's start, sends its heartbeats, and tracks its lease to lead partitions."""

import logging
import re
from collections.abc import Callable
from math import inf
from typing import Final, final

import trio

from chronosdb.node.controller.controller import Controller
from chronosdb.node.controller.messages import (
    REFUSED_MAX,
    ClockReading,
    Heartbeat,
    HeartbeatResponse,
)
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.link import PING_TIMEOUT_S
from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.replication.messages import BadMessage, decode, encode
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import NodeState, RegisterIncarnation
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

#: Heartbeats in flight per receiver, so that they do not pile up on a slow node.
_UNANSWERED_MAX: Final = 2
#: Longer than a controller's election.
_CUT_OFF_S: Final = 5.0
#: The heartbeat interval while the node has no lease.
_EAGER_S: Final = 0.05
#: A handover is given up if no partition has moved for this long.
_STALLED_S: Final = 3.0
#: How long a node that leaves waits for the others to hear of it.
_FAREWELL_S: Final = 0.25
#: A denial is logged once, although the measured skew in it changes with each heartbeat.
_NUMBER: Final = re.compile(r"\d+")


async def register_incarnation(
    metadata: Metadata, node: str, address: str, on_chosen: Callable[[int], None] = lambda _: None
) -> int:
    """Record in the cluster metadata that a node has started, and return its incarnation number.

    The number grows by one with each start. The `on_chosen` callback receives it before the Raft
    write. `address` is where clients reach the node. The partitions that the node led before its
    restart get new elections.

    Raises:
        ChronosError: no Raft leader was reached in time.
    """
    # A node that starts may not have applied its own last registration yet.
    view = await metadata.read()
    known = view.nodes.get(node)
    # A counter, not a timestamp: the clock may step back.
    incarnation = 1 if known is None else known.incarnation + 1
    on_chosen(incarnation)
    await metadata.submit(RegisterIncarnation(node, address, incarnation))
    return incarnation


@final
class HeartbeatSender:
    """Sends this node's heartbeats, and tracks the lease that allows it to lead partitions."""

    def __init__(
        self,
        env: Environment,
        me: str,
        peers: Peers,
        controller: Controller,
        *,
        metadata: Metadata,
        calls: RpcEndpoint,
        options: ControllerOptions,
    ) -> None:
        self._env = env
        self._me = me
        self._metadata = metadata
        self._calls = calls
        self._peers = peers
        self._controller = controller
        self._options = options
        self._incarnation = 0
        #: Counts leases. A renewal keeps the number; a grant after an expiry raises it.
        self._lease = 0
        #: On the monotonic clock.
        self._until_s = float("-inf")
        #: The controller's applied index when the lease began. The lease is valid only once this
        #: node has applied as much, and so knows of the leaders elected while it had none.
        self._since = 0
        #: When each controller last granted a lease, on the monotonic clock.
        self._granted_s: dict[str, float] = {}
        self._resigns = False
        self._abstains = False
        #: Whether the heartbeats say that this node acknowledges with `acks=leader`.
        self._announces_acks = False
        #: The nodes that have answered such a heartbeat, and the callbacks that await the others.
        self._informed: set[str] = set()
        self._on_informed: dict[Callable[[], None], None] = {}
        self._acks_alone = False
        #: None until this node leaves; then the receivers that have not answered its farewell.
        self._untold: set[str] | None = None
        self._told = trio.Event()
        #: (topic id, partition) → the epoch under which this node was refused.
        self._refused: dict[tuple[int, int], int] = {}
        self._readings: dict[str, ClockReading] = {}
        #: The send time of the first unanswered heartbeat to each node.
        self._requested_s: dict[str, float] = {}
        #: For each node, the requests that await a response, with the times that they were sent.
        self._unanswered: dict[str, dict[int, float]] = {}
        self._watchers: list[Callable[[bool], None]] = []
        self._wake = Signal()
        self._granted = Signal()
        self._why = ""
        #: When the controller last answered, or else the first heartbeat left; on the monotonic clock.
        self._heard_s = float("inf")
        #: Whether the controller finds this node's disk far slower than its peers'.
        self.has_slow_disk = False
        #: Called when a voter asks for measurements of this node's disk.
        self.on_probe: Callable[[], None] = lambda: None
        peers.on_finding = self._report_finding

    @property
    def held(self) -> bool:
        """Whether the node lease is valid. Computed on access, so it is correct after a stall."""
        return (
            self._env.clock.now_s() < self._until_s and self._since <= self._metadata.applied_index
        )

    @property
    def is_cut_off(self) -> bool:
        """Whether no controller has been reachable for a while, so that the metadata may be stale."""
        return not self.held and self._env.clock.now_s() - self._heard_s > _CUT_OFF_S

    def watch(self, on_change: Callable[[bool], None]) -> None:
        """Register a callback that runs soon after this node gains or loses its lease."""
        self._watchers.append(on_change)

    async def outlast_others(self, end_s: float) -> None:
        """Wait until the leases of fenced nodes have ended: at `end_s`, or at their restart."""
        with trio.move_on_at(end_s):
            while self._controller.has_old_leases():
                await self._metadata.changed.wait()

    def may_ack_alone(self, when_allowed: Callable[[], None]) -> bool:
        """Tell whether the voters know that this node acknowledges with `acks=leader`.

        If not, inform them, and call `when_allowed` afterwards. That lasts until the node restarts.
        """
        if not self._acks_alone:
            self._on_informed[when_allowed] = None
            if not self._announces_acks:
                self._announces_acks = True
                self._wake.set()
        return self._acks_alone

    def _note_informed(self, node: str) -> None:
        """Allow early acks once every voter that could become the controller knows of them."""
        self._informed.add(node)
        view = self._metadata.view
        others = (view.nodes.get(one) for one in view.voters if one not in self._informed)
        if not any(one and one.state in {NodeState.ALIVE, NodeState.DRAINING} for one in others):
            self._acks_alone = True
            while self._on_informed:
                self._on_informed.popitem()[0]()

    def refused(self, topic_id: int, partition: int, epoch: int) -> None:
        """Note that this node declines to lead a partition in leader epoch `epoch`.

        The next heartbeat asks the controller for a new election.
        """
        self._refused[topic_id, partition] = epoch
        self._wake.set()

    def abstain(self, abstains: bool) -> None:
        """Set whether this node asks not to be elected as a partition leader.

        It can still be elected for a partition that has no other candidate.
        """
        self._abstains = abstains
        self._wake.set()

    async def resign(self) -> bool:
        """Transfer the Raft leadership and then all partitions to other nodes.

        Wait while that makes progress, and return whether it has ended. This node keeps leading
        partitions with no other in-sync replica.
        """
        self._resigns = True
        self._wake.set()
        fewest = self._count_transferable()
        with trio.move_on_after(_STALLED_S) as stall:
            await self._transfer_raft_leadership()
            while True:
                changed = self._metadata.changed
                if not (left := self._count_transferable()):
                    return True
                if left < fewest:
                    fewest = left
                    stall.deadline = trio.current_time() + _STALLED_S
                await changed.wait()
        return False

    async def leave(self) -> None:
        """Give up the lease for good, and tell all nodes, so that none waits for this one."""
        if self._untold is None:
            self._until_s = -inf
            self._resigns = True
            nodes = self._metadata.view.nodes.values()
            self._untold = {node.node for node in nodes if not node.has_left} | {self._me}
            self._wake.set()
            with trio.move_on_after(_FAREWELL_S):
                await self._told.wait()
            self._untold.clear()

    async def run(self, incarnation: int) -> None:
        """Send heartbeats that carry this node's start count, `incarnation`, until cancelled."""
        self._incarnation = incarnation
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._notify_watchers)
            nursery.start_soon(self._watch_raft_leader)
            while True:
                for node in self._listeners() if self._untold is None else sorted(self._untold):
                    self._send_heartbeat(node)
                # The workers of a machine share a clock, so a voter reads their heartbeats together.
                due_s = next_tick_s(self._pace_s())
                await wait_until(due_s, self._wake)
                # A response that waited while this node stood still is no sign of a broken network.
                stalled_s = max(0.0, trio.current_time() - due_s)
                for node in self._requested_s:
                    self._requested_s[node] += stalled_s

    def _report_finding(self) -> None:
        self._wake.set()
        if self._is_shut_out():
            self._until_s = -inf

    def _is_shut_out(self) -> bool:
        """Tell whether most voters look crashed, and may be replacing this node for that reason."""
        view = self._metadata.view
        refusing = set(self._peers.refusing()).intersection(view.voters)
        is_majority = len(refusing) > max(1, len(view.voters) // 2)
        return is_majority and not self._acks_alone

    def _pace_s(self) -> float:
        # A grant is shorter than the lease by the age of the majority's last heartbeats, which is up
        # to one interval. With only two intervals per lease, it would end just before its renewal.
        interval_s = min(self._options.heartbeat_interval_ms / 1000, self._options.lease_s / 3)
        return interval_s if self.held else min(interval_s, _EAGER_S)

    def _listeners(self) -> list[str]:
        """List the receivers of heartbeats: the Raft leader and all its possible successors."""
        leader = self._metadata.leader
        return sorted({*self._metadata.view.voters, *([leader] if leader else [])})

    async def _watch_raft_leader(self) -> None:
        """Trigger an immediate heartbeat whenever the Raft leader changes.

        The new leader needs heartbeats from the nodes before it can act as the controller.
        """
        known = None
        while True:
            changed = self._metadata.changed
            if self._metadata.leader != known:
                known = self._metadata.leader
                self._wake.set()
            self._granted.set()  # the metadata that a lease waits for may have arrived
            await changed.wait()

    def _send_heartbeat(self, node: str) -> None:
        clock = self._env.clock
        unanswered = self._unanswered.setdefault(node, {})
        sent_s = clock.now_s()
        sent_ms = clock.system_ms()
        lease_s = self._options.lease_s
        self._heard_s = min(self._heard_s, sent_s)
        for overdue in [n for n, at_s in unanswered.items() if sent_s - at_s >= lease_s]:
            self._calls.abandon(overdue)
        if len(unanswered) >= _UNANSWERED_MAX:
            return
        heartbeat = self._heartbeat(node)

        def answered(body: bytes | None) -> None:
            assert number is not None
            del unanswered[number]
            if heartbeat.leaves and body is not None:
                self._note_told(node)
                return
            try:
                if body is not None and clock.now_s() - sent_s < lease_s:
                    response = decode(body, HeartbeatResponse)
                    self._answered(node, heartbeat, response, sent_s, sent_ms)
            except BadMessage as error:
                logger.debug("heartbeat failed: %s", error)

        if node == self._me:
            response = self._controller.record_heartbeat(node, heartbeat)
            self._answered(node, heartbeat, response, sent_s, sent_ms)
        elif (
            number := self._calls.call(node, "heartbeat", encode(heartbeat), answered)
        ) is not None:
            unanswered[number] = sent_s
            return
        if heartbeat.leaves:  # There is no answer to wait for.
            self._note_told(node)

    def _note_told(self, node: str) -> None:
        assert self._untold is not None
        self._untold.discard(node)
        if not self._untold:
            self._told.set()

    def _answered(
        self, node: str, sent: Heartbeat, response: HeartbeatResponse, sent_s: float, sent_ms: int
    ) -> None:
        if sent.acks_alone and not self._acks_alone:
            self._note_informed(node)
        round_trip_ms = round(1000 * (trio.current_time() - sent_s))
        # The peer read its clock at the midpoint, give or take half the round trip.
        middle_ms = sent_ms + round_trip_ms // 2
        self._requested_s.pop(node, None)
        clock = self._env.clock
        voters = self._metadata.view.voters
        clock.hear(node, response.wall_ms, round_trip_ms, voters, response.node_ms)
        ahead_ms = response.wall_ms - middle_ms
        own_ms = clock.known_ms()
        if response.node_ms is not None and own_ms is not None and node != self._me:
            # A node that holds back its time must not lead either, although its clock is right.
            node_ahead_ms = response.node_ms - (own_ms - round_trip_ms // 2)
            if abs(ahead_ms) <= self._options.max_clock_skew_ms < abs(node_ahead_ms):
                ahead_ms = node_ahead_ms
        self._readings[node] = ClockReading(ahead_ms, round_trip_ms // 2 + 1)
        self._take(node, response, sent_s)

    def _heartbeat(self, node: str) -> Heartbeat:
        now_s = trio.current_time()
        disk_s = self._env.disk_watch.delay_s()
        grants_s = [at_s for controller, at_s in self._granted_s.items() if controller != node]
        return Heartbeat(
            self._incarnation,
            self._metadata.leader or "",
            self._readings.get(node),
            round(1000 * (now_s - self._requested_s.setdefault(node, now_s))),
            self._resigns or self._abstains,
            self._still_refused(),
            None if disk_s is None else round(1000 * disk_s),
            leaves=self._untold is not None,
            has_lease=now_s < self._until_s,
            refusing=self._peers.refusing(),
            exited=self._peers.exited(),
            unreached=self._peers.unreached(now_s - max(PING_TIMEOUT_S, self._options.fence_s)),
            acks_alone=self._announces_acks,
            granted_ms=round(1000 * (now_s - max(grants_s))) if grants_s else None,
        )

    def _still_refused(self) -> list[tuple[int, int, int]]:
        """List the partitions that this node declined to lead and that still await an election.

        If there are too many for one heartbeat, return a random subset.
        """
        if not self._refused:
            return []
        led = {
            (topic.id, p): topic.epochs[p]
            for topic in self._metadata.view.topics.values()
            for p in range(topic.partitions)
        }
        self._refused = {key: e for key, e in self._refused.items() if led.get(key, inf) <= e}
        rows = [(*key, epoch) for key, epoch in self._refused.items()]
        if len(rows) > REFUSED_MAX:
            start = int(self._env.random.random() * len(rows))
            rows = [*rows[start:], *rows[:start]][:REFUSED_MAX]
        return rows

    def _take(self, node: str, response: HeartbeatResponse, sent_s: float) -> None:
        if self._untold is not None:
            return
        if response.lease_ms or node == self._metadata.leader != self._me:
            self._heard_s = self._env.clock.now_s()
        if response.probe:
            self.on_probe()
        if response.lease_ms and not (node == self._me and self._is_shut_out()):
            self.has_slow_disk = response.is_slow
            self._granted_s[node] = trio.current_time()
            if trio.current_time() >= self._until_s:
                self._lease += 1
                self._since = response.applied_index
            self._until_s = max(self._until_s, sent_s + response.lease_ms / 1000)
            self._why = ""
            self._granted.set()
        elif node == self._metadata.leader and (why := _NUMBER.sub("", response.why)) != self._why:
            self._why = why
            logger.info(
                "node %s was denied its lease to lead partitions by controller %s: %s",
                self._me,
                node,
                response.why,
            )

    async def _notify_watchers(self) -> None:
        reported = 0
        while True:
            # Compare numbers: a watcher may have seen one lease expire just before the next began.
            lease = self._lease if self.held else 0
            if lease != reported:
                reported = lease
                ending = "has lost its lease" if self._untold is None else "is stopping"
                logger.info(
                    "leadership lease changed: node %s %s",
                    self._me,
                    "may lead" if reported else ending,
                )
                for on_change in self._watchers:
                    on_change(bool(reported))
            if reported:
                await wait_until(self._until_s)
            else:
                await self._granted.wait()

    async def _transfer_raft_leadership(self) -> None:
        view = self._metadata.view
        for voter in view.voters:
            node = view.nodes.get(voter)
            alive = node is not None and node.state is NodeState.ALIVE
            if self._metadata.is_leader and voter != self._me and alive:
                try:
                    await self._metadata.transfer(voter)
                except ChronosError as error:
                    logger.info("cannot transfer the Raft leadership to %s: %s", voter, error)

    def _count_transferable(self) -> int:
        """Count the partitions led here that have an in-sync replica on another live node."""
        view = self._metadata.view
        others = {n.node for n in view.nodes.values() if n.state is NodeState.ALIVE} - {self._me}
        return sum(
            leader == self._me and not others.isdisjoint(topic.isrs[p])
            for topic in view.topics.values()
            for p, leader in enumerate(topic.leaders)
        )
