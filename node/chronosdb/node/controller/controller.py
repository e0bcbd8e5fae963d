"""The controller, which marks unresponsive nodes as failed and elects partition leaders.

Every node runs an instance that tracks heartbeats, so that it is ready to take over. Only the
instance on the Raft leader is active, and only while a majority of voters follows that leader. The
active controller also grants leases: time-limited permission for a node to lead partitions.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol

import trio

from chronosdb.node.controller.changes import submit_all
from chronosdb.node.controller.crashes import OldLeases, look_crashed
from chronosdb.node.controller.election_rules import (
    Key,
    PartitionLeadership,
    awaited_nodes,
    can_wait,
    needed_elections,
)
from chronosdb.node.controller.elections import Elections, LeadershipTransfers
from chronosdb.node.controller.failure_detector import (
    FailureDetector,
    LeaderEligibility,
    assess_eligibility,
    skewed_clocks,
)
from chronosdb.node.controller.failure_history import FailureHistory
from chronosdb.node.controller.messages import Heartbeat, HeartbeatResponse
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.controller.reassigner import Reassigner
from chronosdb.node.controller.slow_disks import SlowDisks
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.peers.rpc import Respond, RpcEndpoint
from chronosdb.node.replication.messages import (
    BadMessage,
    FenceRequest,
    FenceResponse,
    TransferRequest,
    decode,
    encode,
)
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import NodeInfo, NodeState, SetNodeState
from chronosdb.raft.machine.by_machine import MachineOf

logger = logging.getLogger(__name__)

#: Interval between checks for heartbeat timeouts.
_ROUND_S: Final = 0.1
#: An event loop stall of this length does not count towards heartbeat timeouts.
_STALL_S: Final = 0.3
#: Minimum interval between elections for one partition, so that failures cannot cause a busy loop.
_RETRY_S: Final = 0.25
#: Elections per round; a starting cluster needs too many for one request.
_ELECTIONS_MAX: Final = 256
#: Delay after a wakeup, to batch events that arrive together.
_GATHER_S: Final = 0.005


class LocalReplicas(Protocol):
    """The replica manager's operations that the controller calls directly on its own node."""

    async def fence(self, fence: FenceRequest) -> FenceResponse:
        """Make replicas durably reject leaders of older epochs; return where their logs end."""
        ...

    async def prepare_transfer(self, request: TransferRequest) -> bool:
        """Pause a partition's writes so that its intended new leader can catch up.

        Return whether that replica caught up.
        """
        ...

    async def ready(self, request: TransferRequest) -> bool:
        """Return whether this node's replica could serve clients immediately if elected leader."""
        ...


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """A node's heartbeat age and clock offset, as the controller sees them."""

    silent_ms: int
    #: The offset of the node's clock from this node's; None if unknown.
    ahead_ms: int | None
    #: Whether the clock differs too much from the other nodes'.
    is_skewed: bool


class Controller:
    """Tracks heartbeats, and controls the cluster while this node is the Raft leader."""

    def __init__(
        self,
        env: Environment,
        me: str,
        metadata: Metadata,
        calls: RpcEndpoint,
        options: ControllerOptions,
    ) -> None:
        self._env = env
        self._me = me
        self._metadata = metadata
        self._options = options
        self._detector = FailureDetector(options.fence_s, trio.current_time())
        self._disks = SlowDisks(options.fence_s, self._machine_of)
        self._history = FailureHistory(options.settled_ms / 1000)
        self._old_leases = OldLeases(options.lease_s, trio.current_time())
        #: When each node's disk last recovered, or the node last looked crashed.
        self._recovered_s: dict[str, float] = {}
        self.elections = Elections(me, metadata, calls, self._reaches)
        self._transfers = LeadershipTransfers(me, calls, self._reaches)
        self._reassigner = Reassigner(
            me, metadata=metadata, controller=self, transfers=self._transfers, options=options
        )
        #: Nodes whose clock seems wrong, and since when.
        self._suspected_s: dict[str, float] = {}
        #: Nodes with confirmed clock skew, in milliseconds.
        self._skewed: dict[str, int] = {}
        #: The epoch that each partition's leader reported it can no longer lead.
        self._refused: dict[Key, int] = {}
        #: Returns whether a node is connected, even if it sends no heartbeats.
        self.reaches: Callable[[str], bool] = lambda _node: False
        #: Returns whether a node has a connection to this one.
        self.hears: Callable[[str], bool] = lambda _node: False
        #: The incarnation of each node that has said that it leaves, until a later one is alive.
        self._stopped: dict[str, int] = {}
        self._wake = Signal()
        self._leads = False
        #: When the loop was last seen to run.
        self._ran_s = trio.current_time()
        #: The inputs of the last round that found nothing to do.
        self._seen: object = None
        #: The start time of each partition's last election, if recent or unresolved.
        self._held_s: dict[Key, float] = {}
        calls.serve_without_task("heartbeat", self._serve_heartbeat)

    def _reaches(self, node: str) -> bool:
        """Call `reaches`, which is assigned after construction."""
        return self.reaches(node)

    def use_replicas(self, replicas: LocalReplicas) -> None:
        """Keep references to this node's replica operations, so that calling them needs no RPC.

        Call this before `run`.
        """
        self.elections.fencing.here = replicas.fence
        self.elections.ready_here = replicas.ready
        self._transfers.here = replicas.prepare_transfer

    @property
    def is_active(self) -> bool:
        """Whether this node is an up-to-date Raft leader that a majority follows."""
        return self._metadata.is_leader and self._metadata.ready and self._followed_s() > 0

    @property
    def eligibility(self) -> LeaderEligibility:
        """The nodes' current eligibility to lead partitions."""
        view = self._metadata.view
        now_s = trio.current_time()
        slow = self._disks.slow(now_s)
        unsteady = frozenset(self.unsteady())
        crashed = self._find_crashes()
        crashed |= {
            name
            for name in self._suspects()
            if name in view.nodes and view.nodes[name].state is NodeState.FENCED
        }
        return assess_eligibility(
            view,
            self._detector,
            self._skewed,
            now_s,
            slow=slow,
            unsteady=unsteady,
            crashed=crashed,
            old_leases_s=self._old_leases.ends_s(now_s),
        )

    def has_old_leases(self) -> bool:
        """Tell whether a node that was fenced may still have its lease."""
        self._find_crashes()
        return bool(self._old_leases.ends_s(trio.current_time()))

    def _find_crashes(self) -> set[str]:
        """Return the nodes that look crashed and are not fenced yet, and note their leases."""
        view = self._metadata.view
        if not self._options.can_fail_over:
            return set()
        now_s = trio.current_time()
        self._old_leases.follow(view.nodes, self._stopped, now_s)
        crashed = [
            node
            for name in sorted(self._suspects().difference(self._stopped))
            if (node := view.nodes.get(name)) and node.state is NodeState.ALIVE
        ]
        self._old_leases.add(crashed, now_s)
        self._old_leases.add_unheard(self._unheard(now_s), now_s)
        self._recovered_s.update((node.node, now_s) for node in crashed)
        return {node.node for node in crashed}

    def _unheard(self, now_s: float) -> Iterator[NodeInfo]:
        """Yield the nodes that could be granted a lease, but whose heartbeats have timed out."""
        for name, node in self._metadata.view.nodes.items():
            is_out = node.state is NodeState.FENCED or node.has_left or name in self._stopped
            if not is_out and self._detector.has_timed_out(name, now_s):
                yield node

    def _suspects(self) -> set[str]:
        heartbeats = self._detector.current(trio.current_time())
        suspects = look_crashed(heartbeats, self._metadata.view.voters)
        return {node for node in suspects if node != self._me and not self.hears(node)}

    def unsteady(self) -> dict[str, tuple[int, float]]:
        """Return the nodes that keep failing: each one's failures, and its seconds left to wait."""
        now_s = trio.current_time()
        nodes = self._metadata.view.nodes
        states = NodeState.ALIVE, NodeState.FENCED
        members = [name for name, node in nodes.items() if node.state in states]
        return {
            node: (self._history.count(node, now_s), left_s)
            for node, delay_s in self._history.delays_s(members, now_s).items()
            if (left_s := delay_s - self.settled_s(node)) > 0
        }

    def settled_s(self, node: str) -> float:
        """Return how many seconds a node has been stable, without a heartbeat timeout or slow disk.

        Return 0 if the node is silent.
        """
        heard = self._detector.last(node)
        now_s = trio.current_time()
        if heard is None or self._detector.has_timed_out(node, now_s):
            return 0.0
        if node in self._disks.slow(now_s):
            return 0.0
        return now_s - max(heard.since_s, self._recovered_s.get(node, -inf))

    def has_stopped(self, node: str) -> bool:
        """Return whether a node has announced its stop, and has not returned since."""
        return node in self._stopped

    def heartbeat_age_s(self, node: str) -> float:
        """Return the time since a node's last heartbeat."""
        return self._detector.heartbeat_age_s(node, trio.current_time())

    def step_s(self, node: str) -> float:
        """Return how long an fsync or a round trip takes a node; infinity if its disk is idle."""
        last = self._detector.last(node)
        if last is None or last.heartbeat.disk_ms is None:
            return inf
        reading = last.heartbeat.reading
        return max(last.heartbeat.disk_ms, 2 * reading.error_ms if reading else 0) / 1000

    def node_health(self) -> dict[str, NodeHealth]:
        """Return the health of every node that has not been removed."""
        now_s = trio.current_time()
        readings = self._detector.readings(now_s)
        return {
            node: NodeHealth(
                silent_ms=round(1000 * self._detector.heartbeat_age_s(node, now_s)),
                ahead_ms=-readings[node].ahead_ms if node in readings else None,
                is_skewed=node in self._skewed,
            )
            for node, info in self._metadata.view.nodes.items()
            if not info.has_left
        }

    def record_heartbeat(self, node: str, heartbeat: Heartbeat) -> HeartbeatResponse:
        """Record a heartbeat and return the response.

        The response grants or denies the sender a lease: time-limited permission to lead
        partitions.
        """
        now_s = trio.current_time()
        self._detector.record_heartbeat(node, heartbeat, now_s)
        if heartbeat.leaves:
            self._stopped[node] = heartbeat.incarnation
        if not heartbeat.has_lease:
            self._old_leases.end(node)
        if heartbeat.granted_ms is not None:
            self._old_leases.note_foreign_grant(now_s - heartbeat.granted_ms / 1000)
        if (heartbeat.refusing or heartbeat.exited) and (crashed := self._find_crashes()):
            self._wake.set()
            if self._metadata.leader in crashed:
                self._metadata.hurry_election()
        if self._disks.record(node, heartbeat.disk_ms, now_s):
            self._disk_changed(node, heartbeat.disk_ms, now_s)
        wall_ms = self._env.clock.system_ms()
        why = self._denial_reason(node, heartbeat)
        lease_ms = 0 if why else min(self._options.lease_ms, round(1000 * self._followed_s()))
        probe = self._disks.wants_probes(now_s)
        is_slow = probe and node in self._disks.slow(now_s)
        applied_index = self._metadata.applied_index
        node_ms = self._env.clock.known_ms()
        return HeartbeatResponse(lease_ms, wall_ms, why, applied_index, probe, is_slow, node_ms)

    def _disk_changed(self, node: str, disk_ms: int | None, now_s: float) -> None:
        is_slow = node in self._disks.slow(now_s)
        if is_slow:
            self._history.add(node, now_s)
            logger.warning(
                "node %s gives up its leaderships: a write to its disk takes %s ms, far longer"
                " than on its peers; check its volume",
                node,
                disk_ms,
            )
        else:
            self._recovered_s[node] = now_s
            logger.info("node %s: its disk is no longer slower than its peers'", node)
        if node == self._me:
            self._metadata.yield_leadership(is_slow)

    def _denial_reason(self, node: str, heartbeat: Heartbeat) -> str:
        """Return why a node is denied its lease (permission to lead), or "" if it is granted."""
        if not self.is_active:
            return "the responding node is not the active controller"
        self._note(heartbeat)
        info = self._metadata.view.nodes.get(node)
        if info is None or info.incarnation != heartbeat.incarnation:
            return "its current incarnation is not registered"
        if node in self._skewed:
            return f"its clock differs from the other nodes' by {abs(self._skewed[node])} ms"
        if info.state is NodeState.FENCED:
            self._wake.set()
            return "it is fenced"
        return ""

    def _note(self, heartbeat: Heartbeat) -> None:
        for topic_id, partition, epoch in heartbeat.refused:
            if self._refused.get((topic_id, partition)) != epoch:
                self._refused[topic_id, partition] = epoch
                self._wake.set()
        if heartbeat.resigns:
            self._wake.set()

    def _followed_s(self) -> float:
        """Return the seconds for which a Raft majority is still known to follow this node.

        During that time, no other node can be the active controller.
        """
        now_s = trio.current_time()
        voters = self._metadata.view.voters
        lease_s = self._options.lease_s
        return self._detector.followed_until_s(self._me, voters, lease_s, now_s) - now_s

    async def run(self) -> None:
        """Run the control loop, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_view)
            nursery.start_soon(self._notice_stalls)
            nursery.start_soon(self._reassigner.run)
            while True:
                await self._run_round()
                due_s = next_tick_s(_ROUND_S) if self._leads else inf
                if self._leads and not self.is_active and self._find_crashes():
                    due_s = next_tick_s(_GATHER_S)  # Nothing signals that a new leader is ready.
                await wait_until(due_s, self._wake)
                if (now_s := trio.current_time()) < due_s:
                    await wait_until(min(due_s, now_s + _GATHER_S))

    async def _notice_stalls(self) -> None:
        while True:
            self._exclude_stall()
            await wait_until(next_tick_s(_ROUND_S))

    def _exclude_stall(self) -> None:
        awaited_s = self._ran_s + _ROUND_S
        now_s = trio.current_time()
        if now_s - awaited_s > _STALL_S:
            self._detector.exclude_stall(awaited_s, now_s)
        self._ran_s = now_s

    async def _follow_view(self) -> None:
        while True:
            changed = self._metadata.changed
            nodes = self._metadata.view.nodes
            self._history.follow(nodes, self._was_serving, trio.current_time())
            self._find_crashes()
            for name, incarnation in list(self._stopped.items()):
                node = nodes.get(name)
                if node and node.incarnation > incarnation and node.state is not NodeState.FENCED:
                    del self._stopped[name]
            self._wake.set()
            await changed.wait()

    def _was_serving(self, node: str) -> bool:
        last = self._detector.last(node)
        return last is not None and not last.heartbeat.resigns

    async def _run_round(self) -> None:
        if self._metadata.is_leader and not self._leads:
            self._detector.became_controller(trio.current_time())
            self._seen = None
        self._leads = self._metadata.is_leader
        if not self.is_active:
            return
        self._exclude_stall()
        self._check_clocks()
        eligibility = self.eligibility
        if eligibility.lost or eligibility.back or eligibility.found:
            await self._mark(eligibility)
            eligibility = self.eligibility
        self._forget_refusals()
        await self._elect_leaders(eligibility)

    async def _elect_leaders(self, eligibility: LeaderEligibility) -> None:
        view = self._metadata.view
        now_s = trio.current_time()
        inputs = (view.version, eligibility.electable, dict(self._refused))
        if inputs == self._seen:
            return
        leaderships = needed_elections(view, eligibility, self._refused)
        awaited = awaited_nodes(view, eligibility, self._detector, self.reaches, now_s)
        due = self._due(
            [leadership for leadership in leaderships if not can_wait(leadership, awaited)], now_s
        )
        if due:
            await self.elections.elect(due, eligibility)
        self._seen = None if leaderships else inputs

    def _due(
        self, leaderships: Sequence[PartitionLeadership], now_s: float
    ) -> list[PartitionLeadership]:
        """Return the partitions that are due for an election attempt, least recently tried first."""
        open_ = {leadership.key for leadership in leaderships}
        before_s = self._held_s
        held_s = {k: s for k, s in before_s.items() if now_s - s < _RETRY_S or k in open_}
        ready = [
            leadership
            for leadership in leaderships
            if now_s - held_s.get(leadership.key, -inf) >= _RETRY_S
            and not self.elections.is_under_way(leadership)
        ]
        due = sorted(ready, key=lambda leadership: held_s.get(leadership.key, -inf))[
            :_ELECTIONS_MAX
        ]
        self._held_s = held_s | dict.fromkeys((leadership.key for leadership in due), now_s)
        return due

    def _machine_of(self) -> MachineOf:
        return self._metadata.view.machine_of()

    def _check_clocks(self) -> None:
        now_s = trio.current_time()
        before = self._skewed
        readings = self._detector.readings(now_s)
        max_ms = self._options.max_clock_skew_ms
        found = skewed_clocks(readings, max_ms, self._suspected_s, self._machine_of())
        self._suspected_s = {node: self._suspected_s.get(node, now_s) for node in found}
        # When this node's own clock steps, the first node to read it appears skewed.
        confirmed_s = now_s - self._options.all_read_s
        self._skewed = {
            node: ms for node, ms in found.items() if self._suspected_s[node] < confirmed_s
        }
        for node in sorted(self._skewed.keys() - before.keys()):
            logger.warning(
                "node %s cannot lead: its clock is %d ms %s the other nodes' clocks; synchronize"
                " it, for example with NTP",
                node,
                abs(self._skewed[node]),
                "ahead of" if self._skewed[node] > 0 else "behind",
            )
        for node in sorted(before.keys() - self._skewed.keys()):
            logger.info("node %s: its clock is back within the skew limit", node)

    async def _mark(self, eligibility: LeaderEligibility) -> None:
        """Update the states of nodes in the metadata.

        A node whose heartbeats stopped becomes FENCED, and becomes ALIVE when they resume. A
        forcibly removed node that reappears becomes DRAINING, so that its replicas move away.
        """
        states = (
            (eligibility.lost, NodeState.FENCED),
            (eligibility.back, NodeState.ALIVE),
            (eligibility.found, NodeState.DRAINING),
        )
        commands = [
            SetNodeState(node.node, node.incarnation, state.value)
            for nodes, state in states
            for node in nodes
        ]
        crashed = self._find_crashes()
        for command in commands:
            silent_s = self._detector.heartbeat_age_s(command.node, trio.current_time())
            logger.info(
                "state change: node %s is %s; last heartbeat %.1f s ago%s",
                command.node,
                command.state,
                silent_s,
                ", and its process seems to have ended" if command.node in crashed else "",
            )
        self._old_leases.explained = {node.node for node in eligibility.lost}.difference(crashed)
        await submit_all(self._metadata, commands)
        self._find_crashes()
        self._old_leases.explained = ()

    def _forget_refusals(self) -> None:
        """Forget a leader's request to be replaced once its partition has a newer epoch.

        Requests for deleted partitions are forgotten too.
        """
        if self._refused:
            epochs = {
                (topic.id, p): epoch
                for topic in self._metadata.view.topics.values()
                for p, epoch in enumerate(topic.epochs)
            }
            self._refused = {k: e for k, e in self._refused.items() if epochs.get(k, inf) <= e}

    def _serve_heartbeat(self, peer: str, body: bytes, respond: Respond) -> None:
        try:
            response = self.record_heartbeat(peer, decode(body, Heartbeat))
        except BadMessage as error:
            logger.warning("node %s sent an invalid heartbeat: %s", peer, error)
            response = HeartbeatResponse(0, self._env.clock.system_ms(), "invalid heartbeat")
        respond(encode(response))
