"""Drives the node's Raft replica: ticks it, submits commands and waits for their results.

Any node accepts a command and forwards it to the Raft leader, with the same request id on every
attempt. The call returns once the local view shows the command's effect.

The replica runs on the event loop, ahead of its files, which a thread writes. Its messages wait for
that thread, so what several voters commit is durable. A sole voter's view and results must wait too.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Final, NamedTuple, Protocol

import trio

from chronosdb.common.advice import SEE_STATUS
from chronosdb.node.datadir.bootstrap_record import BootstrapRecord
from chronosdb.node.metadata import forwarding
from chronosdb.node.metadata.barriers import Barriers
from chronosdb.node.metadata.feature_gate import require_level
from chronosdb.node.metadata.founding import Founding
from chronosdb.node.metadata.raft_channel import RaftChannel
from chronosdb.node.peers.discovery import PeerDiscovery
from chronosdb.node.peers.membership import PeerInfo, peers_of, read_peer_list, write_peer_list
from chronosdb.node.peers.peers import Peers, RemovedFromCluster
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.runtime import errors as faults
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.clocks.ticks import wait_until
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment, Listeners
from chronosdb.raft import (
    ChangeVoters,
    ClusterView,
    Command,
    EnrollNode,
    Message,
    MetadataFailedError,
    Noop,
    NotLeadingError,
    Options,
    Outcome,
    OutcomeUnknownError,
    RaftError,
    RefusedError,
    Replica,
    Request,
    Result,
    StorageCorruptError,
    decode,
    encode,
    required_level,
)
from chronosdb.raft.errors import JournalFullError
from chronosdb.wal import DiskFull
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded, Timeout

logger = logging.getLogger(__name__)

#: A cluster of one has no heartbeats: ticks serve submissions, and an occasional compaction.
_TICK_STANDALONE_S: Final = 60.0
#: In a cluster, input and Raft's timeouts cause ticks. Without input they are this far apart, at
#: least and at most.
_TICK_MIN_S: Final = 0.05
_TICK_MAX_S: Final = 0.25
_FULL_DISK_PAUSE_S: Final = 0.5
#: After an event loop stall of this length, pending messages are read before timeouts are checked.
_STALL_S: Final = 0.2
_CATCH_UP_PASSES: Final = 8
_SUBMIT_TIMEOUT_S: Final = 10.0
#: Timeout of one request to the Raft leader.
_ATTEMPT_S: Final = 3.0
#: How long a leadership transfer waits for its target to catch up. Less than `_ATTEMPT_S`.
_CATCH_UP_S: Final = 2.0
#: The longest wait for another node to apply a change.
_PROPAGATE_S: Final = 1.0
_RETRY_MIN_S: Final = 0.02
_RETRY_MAX_S: Final = 0.3
#: The maximum span of open sequence numbers. The metadata keeps this many results for retries.
_WINDOW: Final = Options().in_flight_max // 2
#: The length of the node name's prefix in the client id.
_SHOWN_CHARS: Final = 64
#: Free disk space below which clients may change nothing: the replica's own writes must not fail.
_SPARE_BYTES: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Cluster:
    """The peer transport and bootstrap data of a clustered node."""

    bootstrap_record: BootstrapRecord
    peers: Peers
    calls: RpcEndpoint
    #: The listeners for peer connections.
    listeners: Listeners
    options: Options | None = None
    #: Configured peer addresses. All peers in the bootstrap record may have been replaced while
    #: this node was down.
    named: Mapping[str, str] = field(default_factory=dict)
    #: Whether the nodes are the workers of a standalone node, which cannot be replaced singly.
    of_workers: bool = False
    #: What to do if this node's files are lost.
    remedy: str = "replace this node"
    #: None for workers, which share one volume.
    founding: Founding | None = None


class RaftGuard(Protocol):
    """Detects that this node's Raft files were replaced by an older copy."""

    def check_raft(self, replica: Replica) -> None:
        """Check at startup whether this node's Raft files were replaced by an older copy."""

    def track_raft(self, replica: Replica) -> Callable[[], None] | None:
        """Return the blocking work, if any, that saves the Raft term and applied index.

        A restart can then detect stale Raft files. Run it once the replica's changes are durable.
        """


class _Applied(NamedTuple):
    """What the replica had applied at one moment."""

    last_index: int
    view: ClusterView
    is_ready: bool


class Metadata:
    """This node's access to the replicated metadata: topics, groups and nodes."""

    def __init__(
        self,
        env: Environment,
        directory: str,
        node_id: str,
        cluster: Cluster | None = None,
        guard: RaftGuard | None = None,
    ) -> None:
        self._env = env
        self._directory = directory
        self._node_id = node_id
        self._cluster = cluster
        #: All other nodes; also those that the view does not show yet, after a restart.
        self._members: dict[str, PeerInfo] = {}
        self._members_changed = Signal()
        self._channel: RaftChannel | None = None
        try:
            self._replica = self._open(cluster)
        except StorageCorruptError as error:
            raise StorageCorruptError(
                f"cannot load the metadata: {error}; {self._remedy()}"
            ) from None
        self._guard = guard
        if guard is not None:
            guard.check_raft(self._replica)
        self._replica.defer_writes()
        self._applied = self._applied_now()
        #: Whether a write of the replica's changes is under way, or has failed.
        self._is_writing = False
        #: Whether a full disk only delays writes. Otherwise it stops the node.
        self.waits_for_space = False
        self._must_write = Signal()
        #: The last entry that this node committed as the sole voter.
        self._alone_index = 0
        #: Results, each with the index that the view must show first.
        self._results: deque[tuple[int, Future[Outcome], Result]] = deque()
        #: Set when the next write has ended.
        self._written = trio.Event()
        # Unique per start, so that restarted sequence numbers do not look like retries. The node
        # name is only for readability.
        self._client_id = f"{node_id[:_SHOWN_CHARS]}/{env.random.getrandbits(64):016x}"
        self._seq = 0
        self._wake = Signal()
        #: Set and replaced after each tick.
        self._ticked = trio.Event()
        self._stopped = False
        #: Until `Founding` allows it, the replica gets no message, so that it casts no vote.
        self._is_held = cluster is not None and cluster.founding is not None
        self._changed = trio.Event()
        #: The view and the leader when `changed` was last set.
        self._shown: tuple[ClusterView, str | None] = (self._replica.view, None)
        self._bootstrapping = False
        #: The view from which the peer list was last updated.
        self._known: ClusterView | None = None
        self._barriers = Barriers(lambda: self.submit(Noop()))
        #: Sequence numbers of requests without an outcome, in order.
        self._unanswered: dict[int, None] = {}
        self._responded = trio.Event()

    def _remedy(self) -> str:
        """Return advice for recovering from corrupt metadata files."""
        if self._cluster is None or self._cluster.of_workers or not self._members:
            return "restore the whole data directory from a backup"
        return f"move this node's data directory away, and {self._cluster.remedy}"

    def _open(self, cluster: Cluster | None) -> Replica:
        env = self._env
        if cluster is None:
            return Replica(
                env.disk,
                self._directory,
                node_id=self._node_id,
                clock=trio.current_time,
                rng=env.random,
            )
        self._channel = RaftChannel(cluster.peers, self._deliver, self._is_durable)
        reported = {**cluster.bootstrap_record.peers, **cluster.named}
        first = {name: PeerInfo(address) for name, address in reported.items()}
        self._members = first | read_peer_list(env.disk, f"{self._directory}/roster")
        cluster.peers.watch(self._peer_up, self._peer_down)
        cluster.calls.serve("submit", self._serve_submit)
        cluster.calls.serve("transfer", self._serve_transfer)
        cluster.calls.serve("await_applied", self._serve_await_applied)
        return Replica(
            env.disk,
            self._directory,
            node_id=self._node_id,
            peers=tuple(cluster.bootstrap_record.peers),
            learner=cluster.bootstrap_record.joins,
            transport=self._channel,
            clock=trio.current_time,
            rng=env.random,
            options=cluster.options,
        )

    @property
    def view(self) -> ClusterView:
        """An immutable snapshot of the metadata that this node has applied."""
        return self._applied.view

    @property
    def changed(self) -> trio.Event:
        """An event that is set when the metadata or the Raft leader next changes.

        Get the event before reading either value, or a change could be missed.
        """
        return self._changed

    @property
    def leader(self) -> str | None:
        """The Raft leader known to this node, if any."""
        return self._replica.leader

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters according to this node's log, which a start knows before any view."""
        return self._replica.voters

    @property
    def is_leader(self) -> bool:
        """Whether this node believes that it is the Raft leader."""
        return self._replica.is_leader

    @property
    def ready(self) -> bool:
        """Whether this node has applied everything committed before the current Raft term."""
        return self._applied.is_ready and self._replica.ready

    @property
    def applied_index(self) -> int:
        """The index of the last Raft entry applied to this node's copy of the metadata."""
        return self._applied.last_index

    @property
    def has_unapplied(self) -> bool:
        """Whether this node has Raft entries that its view does not show yet."""
        return self._replica.last_index > self.applied_index

    @property
    def term(self) -> int:
        """The latest Raft term known to this node."""
        return self._replica.term

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the Raft replica until cancelled. Startup completes once the metadata is current.

        Raises:
            MetadataFailedError: the disk failed; no later request was acknowledged.
            RemovedFromCluster: this node was removed, or another data directory has its name.
        """
        if self._cluster is None:
            await self._drive(task_status)
            return
        self._update_peers()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._cluster.calls.run)
            await nursery.start(self._cluster.peers.run, self._cluster.listeners)
            if self._cluster.founding is not None:
                await self._wait_to_found(self._cluster.founding)
            nursery.start_soon(self._enroll, self._cluster.bootstrap_record)
            discovery = PeerDiscovery(
                self._cluster.calls, lambda: self._members, self._add_discovered
            )
            nursery.start_soon(discovery.run, self.is_lost)
            await self._drive(task_status)

    async def _wait_to_found(self, founding: Founding) -> None:
        try:
            await founding.wait(is_empty=not self._replica.term)
        except BaseException:
            self._stopped = True
            self._replica.close()
            raise
        self._is_held = False

    def is_lost(self) -> bool:
        """Return whether this node lacks contact with a Raft leader, or has not caught up yet."""
        one = self._replica
        return one.leader is None or not (one.ready and one.has_leader_contact)

    async def _drive(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_writing)
                nursery.start_soon(self._keep_roster)
                await self._keep_ticking(task_status)
        finally:
            self._stopped = True
            self._replica.close()
            for _, reply, _ in self._results:
                reply.set(OutcomeUnknownError("the metadata closed before the result was durable"))

    async def _keep_ticking(self, task_status: trio.TaskStatus[None]) -> None:
        started = False
        last_s = trio.current_time()
        tick_s = 0.0
        while True:
            if trio.current_time() - last_s > tick_s + _STALL_S:
                await _let_others_catch_up()
                self._replica.resume()
            last_s = trio.current_time()
            self._tick()
            if self.ready and not started:
                started = True
                task_status.started()
            tick_s = _TICK_STANDALONE_S
            if self._cluster is not None:
                due_in_s = self._replica.tick_due_s + 0.001 - last_s
                tick_s = min(max(due_in_s, _TICK_MIN_S), _TICK_MAX_S)
            if self._replica.wants_tick_soon:
                await trio.lowlevel.checkpoint()
            else:
                await wait_until(last_s + tick_s, self._wake)

    def _tick(self) -> None:
        replica = self._replica
        was_alone = replica.is_standalone
        replica.tick()
        applied = self._applied_now()
        if was_alone or replica.is_standalone:
            self._alone_index = applied.last_index
        if replica.is_dirty or applied != self._applied:
            self._must_write.set()
        is_safe = self._alone_index <= self.applied_index or self._is_durable()
        self._show(applied if is_safe else self._applied)
        if self._cluster is not None:
            self._commit_initial_voters()
            if self._cluster.peers.removal_error is not None:
                if self._cluster.founding is not None:
                    self._cluster.founding.note_refusal()
                raise self._cluster.peers.removal_error

    def _applied_now(self) -> _Applied:
        return _Applied(self._replica.applied_index, self._replica.view, self._replica.ready)

    def _is_durable(self) -> bool:
        return not (self._is_writing or self._replica.is_dirty)

    def _show(self, applied: _Applied) -> None:
        """Make `applied` the view that the node acts on, unless that is newer already."""
        if applied.last_index >= self._applied.last_index:
            self._applied = applied
        while self._results and self._results[0][0] <= self.applied_index:
            _, reply, result = self._results.popleft()
            reply.set(result)
        self._ticked.set()
        self._ticked = trio.Event()
        view, leader = self._shown
        if self.view is not view or self._replica.leader != leader:
            self._shown = self.view, self._replica.leader
            self._changed.set()
            self._changed = trio.Event()
        if self._cluster is not None and self._known is not self.view:
            self._update_peers()

    async def _write(self, write: Callable[[], None]) -> None:
        """Run a write of the replica's changes. Repeat it on a full disk, if `waits_for_space`."""
        for attempt in count():
            try:
                await self._env.threads.run_urgent(write)
            except MetadataFailedError as error:
                is_full = isinstance(error.__cause__, DiskFull | JournalFullError)
                if not (self.waits_for_space and is_full):
                    raise
                if not attempt:
                    logger.warning("the disk is full, so changes to the metadata wait for space")
                await trio.sleep(_FULL_DISK_PAUSE_S)
            else:
                return

    async def _keep_writing(self) -> None:
        """Make the replica's changes durable, and then release what has waited for them."""
        channel = self._channel
        run = self._env.threads.run_urgent
        while True:
            await self._must_write.wait()
            applied = self._applied_now()
            written = self._written
            self._written = trio.Event()
            marks = None if self._guard is None else self._guard.track_raft(self._replica)
            if channel is not None:
                channel.begin_write()
            if self._replica.is_dirty:
                self._is_writing = True
                await self._write(self._replica.take_write())
                self._is_writing = False
                self._must_write.set()  # Messages may have been held meanwhile.
                self._wake.set()
            if channel is not None:
                channel.end_write()
            self._show(applied)
            if marks is not None:
                await run(marks)
            written.set()

    async def _keep_roster(self) -> None:
        run = self._env.threads.run_urgent
        path = f"{self._directory}/roster"
        while True:
            await self._members_changed.wait()
            await run(write_peer_list, self._env.disk, path, self._members)

    def _hold_result(self, reply: Future[Outcome], outcome: Outcome) -> None:
        if isinstance(outcome, Result):
            self._results.append((self._replica.applied_index, reply, outcome))
        else:
            reply.set(outcome)

    async def synced(self) -> None:
        """Wait until this node's own files hold everything that it has applied."""
        self._must_write.set()
        await self._written.wait()

    def hurry_election(self) -> None:
        """Look for another Raft leader now, because the present one seems to have crashed."""
        self._replica.hurry()
        self._wake.set()

    def yield_leadership(self, yields: bool) -> None:
        """Set whether the other voters should replace this Raft leader if a write holds it up."""
        if self._channel is not None:
            self._channel.yields = yields

    async def change(self, command: Command, *, as_leader: bool = False) -> Result:
        """Commit a client's change to topics or consumer groups through Raft.

        Raises Overloaded if this node's disk is nearly full.
        """
        if self._env.disk.free_bytes(self._directory) < _SPARE_BYTES:
            raise Overloaded(
                "no disk space to change topics, groups, schedules or users: free some space;"
                f" {SEE_STATUS}"
            )
        return await self.submit(command, as_leader=as_leader)

    async def submit(self, command: Command, *, as_leader: bool = False) -> Result:
        """Commit a metadata command through Raft, and return its result.

        A follower forwards the command to the Raft leader. Setting `as_leader` disables forwarding.

        Raises:
            ChronosError: the command was rejected, or its outcome was not known in time.
        """
        require_level(self.view, required_level(command), type(command).__name__)
        with trio.move_on_after(_SUBMIT_TIMEOUT_S):
            await self._wait_for_window()
            request = self._request(command)
            self._unanswered[request.seq] = None
            try:
                return faults.check(await self._outcome_of(request, as_leader=as_leader))
            finally:
                del self._unanswered[request.seq]
                self._responded.set()
                self._responded = trio.Event()
        raise Timeout(
            f"the metadata request timed out after {_SUBMIT_TIMEOUT_S} s: check that a majority of"
            f" the nodes is running, and that no disk hangs; {SEE_STATUS}"
        )

    async def read(self) -> ClusterView:
        """Return the metadata with everything committed before this call (a linearizable read).

        Concurrent readers share one Raft entry.

        Raises:
            ChronosError: no leader was reached in time.
        """
        await self._barriers.wait()
        return self.view

    async def propagate(self) -> None:
        """Wait briefly until every reachable node's metadata is as current as this node's."""
        cluster = self._cluster
        index = self.applied_index.to_bytes(8, "big")
        if cluster is None:
            return

        async def wait_for(node: str) -> None:
            with suppress(RpcFailed), trio.move_on_after(_PROPAGATE_S):
                await cluster.calls.request(node, "await_applied", index)

        async with trio.open_nursery() as nursery:
            for node in self._members:
                nursery.start_soon(wait_for, node)

    async def change_voters(self, *, add: str = "", remove: str = "") -> Result:
        """Add a caught-up node to the Raft voters, or remove a voter other than the leader.

        Raises:
            ChronosError: the change is not possible now; the message says why.
        """
        view = await self.read()
        voters = tuple(sorted({*view.voters, add} - {remove, ""}))
        if voters == view.voters:
            return await self.submit(Noop())
        return await self.submit(ChangeVoters(voters, view.voters_base))

    async def transfer(self, to: str, *, once: bool = False) -> None:
        """Transfer the Raft leadership to voter `to`, and wait until this node sees it lead.

        With `once`, it makes one attempt, and the election of any other node ends the wait too.

        Raises:
            Timeout: the transfer did not complete.
        """

        def is_done() -> bool:
            return self.leader == to or (once and self.leader not in {None, self._node_id})

        with trio.move_on_after(_ATTEMPT_S if once else _SUBMIT_TIMEOUT_S):
            while not is_done():
                await self._request_transfer(to)
                with trio.move_on_after(_ATTEMPT_S):
                    while not is_done():
                        await self._ticked.wait()
            return
        raise Timeout(f"cannot make {to} the Raft leader: it must be a connected, caught-up voter")

    async def _request_transfer(self, to: str) -> None:
        leader = self._replica.leader
        if leader == self._node_id:
            await self._serve_transfer("", to.encode())
        elif leader is not None and self._cluster is not None:
            with trio.move_on_after(_ATTEMPT_S):
                try:
                    await self._cluster.calls.request(leader, "transfer", to.encode())
                except RpcFailed as error:
                    logger.debug("Raft leadership transfer failed: %s", error)
        await trio.sleep(_RETRY_MIN_S)

    async def _wait_for_window(self) -> None:
        """Delay a new request while the oldest unanswered one is too many requests behind.

        Retries can be deduplicated only within a fixed window of recent requests.
        """
        while self._unanswered and self._seq - next(iter(self._unanswered)) >= _WINDOW:
            await self._responded.wait()

    def _request(self, command: Command) -> Request:
        self._seq += 1
        clock = self._env.clock
        return Request(self._client_id, self._seq, clock.now_ms() if clock.is_known else 0, command)

    async def _outcome_of(self, request: Request, *, as_leader: bool) -> Outcome:
        """Retry a metadata request until it is known to be applied or rejected (clusters only)."""
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        # An attempt with an unknown outcome may still apply, even if a later one is rejected.
        unknown: OutcomeUnknownError | None = None
        while self._replica.is_leader or not as_leader:
            outcome = await self._attempt(request)
            if isinstance(outcome, OutcomeUnknownError):
                unknown = outcome
            uncertain = unknown or isinstance(outcome, NotLeadingError)
            if isinstance(outcome, Result) or not uncertain or self._cluster is None:
                return outcome
            await trio.sleep(backoff.next_s())
        return unknown or NotLeadingError("this node is no longer the Raft leader")

    async def _attempt(self, request: Request) -> Outcome:
        leader = self._replica.leader
        if self._cluster is None or self._replica.is_leader:
            return await self._submit_here(request)
        if leader is None:
            return NotLeadingError("no Raft leader is known")
        with trio.move_on_after(_ATTEMPT_S):
            try:
                response = await self._cluster.calls.request(leader, "submit", encode(request))
            except RpcFailed as error:
                return OutcomeUnknownError(str(error))
            outcome, applied_index = forwarding.unpack(response)
            if isinstance(outcome, Result):
                while self.applied_index < applied_index:
                    await self._ticked.wait()
            return outcome
        return OutcomeUnknownError(f"Raft leader {leader} did not respond within {_ATTEMPT_S} s")

    async def _submit_here(self, request: Request) -> Outcome:
        if self._stopped:
            return OutcomeUnknownError("the metadata is closed")
        reply = Future[Outcome]()
        self._replica.submit(request, partial(self._hold_result, reply))
        self._wake.set()
        return await reply.get()

    async def _serve_submit(self, _peer: str, body: bytes) -> bytes:
        """Submit a command that a follower forwarded, with this node's timestamp."""
        try:
            request = decode(body)
            if self._env.clock.is_known:
                request = replace(request, ts_ms=self._env.clock.now_ms())
        except RaftError as error:
            return forwarding.pack(RefusedError(str(error)), 0)
        outcome = await self._submit_here(request)
        return forwarding.pack(outcome, self.applied_index)

    async def _serve_transfer(self, _peer: str, body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        to = body.decode(errors="replace")
        # Under steady writes, the target has every entry only for moments between them.
        with trio.move_on_after(_CATCH_UP_S):
            while not self._stopped and self._replica.behind(to):
                await self._ticked.wait()
        if self._stopped:  # the caller will see the leader change
            return b""
        try:
            self._replica.transfer(to)
        except RefusedError as error:
            logger.info("cannot transfer the Raft leadership: %s", error)
        self._wake.set()
        return b""

    async def _serve_await_applied(self, _peer: str, body: bytes) -> bytes:
        with trio.move_on_after(_PROPAGATE_S):
            while self.applied_index < int.from_bytes(body[:8], "big"):
                await self._ticked.wait()
        return b""

    def _commit_initial_voters(self) -> None:
        """On the first Raft leader, commit the initial voter list, so new nodes can learn it."""
        replica = self._replica
        if self._bootstrapping or replica.view.voters or not (replica.is_leader and replica.ready):
            return

        def on_bootstrap(_: Outcome) -> None:
            self._bootstrapping = False

        self._bootstrapping = True
        replica.submit(self._request(ChangeVoters(replica.voters, 0)), on_bootstrap)

    async def _enroll(self, bootstrap_record: BootstrapRecord) -> None:
        """Store this node's peer address and data directory id in the metadata, with retries."""
        while True:
            try:
                await self.submit(
                    EnrollNode(
                        self._node_id, bootstrap_record.address, bootstrap_record.directory_id
                    )
                )
            except Conflict as error:
                raise RemovedFromCluster(str(error)) from None
            except ChronosError as error:
                logger.info("cannot enroll in the cluster, will retry: %s", error)
            else:
                return

    def _add_discovered(self, reported: Mapping[str, PeerInfo]) -> None:
        """Add the peers that another node reported, without overwriting known ones."""
        new = {name: one for name, one in reported.items() if name not in self._members}
        new.pop(self._node_id, None)
        if new:
            logger.info("discovered new peer nodes: %s", ", ".join(sorted(new)))
            self._update_peers(new)

    def _update_peers(self, reported: Mapping[str, PeerInfo] | None = None) -> None:
        assert self._cluster is not None
        self._known = view = self.view
        members = peers_of({**self._members, **(reported or {})}, view.nodes)
        me = members.pop(self._node_id, None)
        if me is not None and me.removed:
            raise RemovedFromCluster(f"node {self._node_id} was removed from the cluster for good")
        if members != self._members:
            self._members = members
            self._members_changed.set()
        self._cluster.peers.set_peers(members)

    def _deliver(self, peer: str, message: Message) -> None:
        if not (self._stopped or self._is_held):
            self._replica.deliver(peer, message)
            self._wake.set()

    def _peer_up(self, peer: str) -> None:
        self._replica.connected(peer)
        self._wake.set()

    def _peer_down(self, peer: str) -> None:
        self._replica.disconnected(peer)
        self._wake.set()


async def _let_others_catch_up() -> None:
    for _ in range(_CATCH_UP_PASSES):
        await trio.lowlevel.checkpoint()
