"""The PySyncObj wrapper. No other module imports the library or uses its internals.

Only its Raft core is used. Network, clock, randomness, serialization and storage are injected,
partly through private names. The version is therefore pinned and checked at import, and contract
tests cover each private name.
"""

from collections.abc import Callable, Iterable
from math import inf
from types import SimpleNamespace
from typing import Any, Protocol
from zlib import crc32

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj import syncobj as library
from pysyncobj.node import Node
from pysyncobj.transport import Transport as LibraryTransport
from pysyncobj.version import VERSION

from chronosdb.raft.consensus import codec
from chronosdb.raft.consensus.facades import JournalFacade, SnapshotFacade
from chronosdb.raft.consensus.transport import Message
from chronosdb.raft.errors import NotLeadingError, OutcomeUnknownError, RaftError, RefusedError
from chronosdb.raft.machine.result import Result
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.options import Options

PINNED = "0.3.17"
if VERSION != PINNED:
    raise ImportError(
        f"pysyncobj {VERSION} is installed; chronosdb is audited against {PINNED}: install that "
        "version"
    )

#: Far above in_flight_max, so the library's queue never fills.
_QUEUE_SIZE = 100_000
_LEADER = 2  # pysyncobj's _RAFT_STATE.LEADER

#: The error for each of the library's failure reasons.
_MEANING: dict[int, tuple[type[RaftError], str]] = {
    FAIL_REASON.QUEUE_FULL: (RefusedError, "too many metadata commands in flight; retry later"),
    FAIL_REASON.MISSING_LEADER: (NotLeadingError, "there is no Raft leader; retry later"),
    FAIL_REASON.NOT_LEADER: (NotLeadingError, "this node is not the Raft leader"),
    FAIL_REASON.REQUEST_DENIED: (RefusedError, "the Raft leader denied the command"),
    FAIL_REASON.DISCARDED: (NotLeadingError, "a new Raft leader discarded the command; retry"),
    FAIL_REASON.LEADER_CHANGED: (OutcomeUnknownError, "the Raft leader changed before the commit"),
    FAIL_REASON.UNKNOWN_OUTCOME: (OutcomeUnknownError, "a snapshot replaced the command's entry"),
}


class Random(Protocol):
    """The source of election timeouts."""

    def random(self) -> float:
        """Return a random number in [0, 1)."""


class _Peer(Node):  # type: ignore[misc] # the library has no types
    """A PySyncObj peer with a fixed hash, so that sets of peers iterate in a reproducible order."""

    def __hash__(self) -> int:
        return crc32(self.id.encode())


class _Link(LibraryTransport):  # type: ignore[misc]
    """A PySyncObj transport that forwards messages to a callback."""

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: _Peer, message: Message) -> bool:
        return self._send(node.id, message)


class _Machine(SyncObj):  # type: ignore[misc]
    """The PySyncObj object that applies committed commands to the cluster's metadata.

    Do not add a second replicated method. That could renumber the existing method, whose number is
    stored in the Raft log.
    """

    def __init__(self, state: ClusterState, *args: Any, **kwargs: Any) -> None:
        self._state = state
        super().__init__(*args, **kwargs)

    @replicated  # type: ignore[untyped-decorator]
    def cmd(self, blob: bytes) -> Result:
        return self._state.apply_blob(blob, self.raftLastApplied + 1)


class Library:
    """A typed wrapper around one PySyncObj instance, including some of its private state."""

    def __init__(
        self,
        state: ClusterState,
        journal: JournalFacade,
        snapshots: SnapshotFacade,
        *,
        node_id: str,
        send: Callable[[str, Message], bool],
        clock: Callable[[], float],
        rng: Random,
        options: Options,
        on_demoted: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._on_demoted = on_demoted
        self._nodes: dict[str, _Peer] = {}
        #: Connected peers. `_send_message` may hide some from the library during a tick.
        self._reachable: set[_Peer] = set()
        self._send = send
        self._link = _Link(self._send_message)
        self._globals = {
            "monotonicTime": clock,
            "random": rng,
            "pickle": SimpleNamespace(dumps=codec.dumps, loads=codec.loads),
            "createJournal": lambda _file: journal,
        }
        self.enter()
        self._raft = _Machine(
            state, _Peer(node_id), [], self._conf(options), nodeClass=_Peer, transport=self._link
        )
        self._set("serializer", snapshots)

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return bool(self._raft._isLeader())  # noqa: SLF001

    @property
    def leader(self) -> str | None:
        """The last known leader, if any."""
        node = self._raft._getLeader()  # noqa: SLF001
        return None if node is None else node.id

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._raft.raftCurrentTerm)

    @property
    def commit_index(self) -> int:
        """The index of the last entry known to be committed."""
        return int(self._raft.raftCommitIndex)

    def commit_applied(self) -> None:
        """Raise the commit index to the applied index, if installing a snapshot left it lower."""
        if self.commit_index < self.applied_index:
            self._set("raftCommitIndex", self.applied_index)

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return int(self._raft.raftLastApplied)

    @applied_index.setter
    def applied_index(self, index: int) -> None:
        self._set("raftLastApplied", index)

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has ever applied everything that a leader had committed."""
        return bool(self._raft.isReady())

    @property
    def election_deadline_s(self) -> float:
        """The time at which an election starts unless a leader makes contact."""
        deadline: float = self._get("raftElectionDeadline")
        return deadline

    @election_deadline_s.setter
    def election_deadline_s(self, deadline_s: float) -> None:
        self._set("raftElectionDeadline", deadline_s)

    @property
    def transfer_requested(self) -> bool:
        """Whether the leader has asked this node to start an election immediately."""
        return bool(self._get("transferInProgress"))

    def enter(self) -> None:
        """Bind PySyncObj's module globals to this instance's clock, randomness and journal.

        Call this before each use, so that several replicas can share one process.
        """
        vars(library).update(self._globals)

    def tick(self, *, elect: bool) -> None:
        """Run one PySyncObj tick. Suppress elections unless `elect` is true."""
        deadline_s = self.election_deadline_s
        if not elect:
            self.election_deadline_s = inf
        self._raft.doTick(0)
        if not elect:
            self.election_deadline_s = deadline_s
        self._get("connectedNodes").update(self._reachable)

    @property
    def heartbeat_due_s(self) -> float:
        """The time after which a leader's tick contacts its followers."""
        due_s: float = self._get("newAppendEntriesTime")
        return due_s

    def replicate_soon(self) -> None:
        """Make a leader contact its followers on the next tick, even if no heartbeat is due."""
        self._set("newAppendEntriesTime", -inf)

    def propose(self, blob: bytes, callback: Callable[[Result | RaftError], None]) -> None:
        """Queue a command for the next tick."""
        self._raft.cmd(blob, callback=lambda result, reason: callback(_outcome(result, reason)))

    def receive(self, peer: str, message: Message) -> None:
        """Pass a peer's Raft message to PySyncObj."""
        self._link._onMessageReceived(self._node(peer), message)  # noqa: SLF001
        self._journal.restore()

    def transfer(self, peer: str) -> bool:
        """Start a leadership transfer to a voter; return False if the library refuses."""
        reasons: list[int] = []
        self._raft.transferLeadership(self._node(peer), lambda _, reason: reasons.append(reason))
        return reasons == [FAIL_REASON.SUCCESS]

    def matching(self, peer: str) -> int | None:
        """Return a peer's match index, or None if the peer is not tracked."""
        index: int | None = self._get("raftMatchIndex").get(self._node(peer))
        return index

    def track(self, others: Iterable[str], connected: Iterable[str]) -> None:
        """Tell PySyncObj which peers are voters (`others`) and which peers are connected.

        A connected peer that is not a voter receives the Raft log as a learner.
        """
        voters = {self._node(name) for name in others}
        reachable = {self._node(name) for name in connected}
        tracked = voters | reachable
        self._set("otherNodes", voters)
        self._set("readonlyNodes", reachable - voters)
        self._set("connectedNodes", set(reachable))
        self._reachable = reachable
        next_index = self._get("raftNextIndex")
        matching = self._get("raftMatchIndex")
        response_times = self._get("lastResponseTime")
        for node in tracked - matching.keys():
            next_index[node] = self._journal[-1].idx + 1
            matching[node] = 0
        for node in tracked - response_times.keys():
            response_times[node] = self._clock()
        for node in matching.keys() - tracked:
            del next_index[node], matching[node]
            response_times.pop(node, None)

    def _send_message(self, peer: str, message: Message) -> bool:
        """Send a Raft message on behalf of PySyncObj.

        When a snapshot chunk cannot be queued, the library retries in a busy loop for a whole
        heartbeat period. Marking the peer disconnected until the tick ends breaks that loop.
        """
        if "serialized" in message and message["serialized"] is None:
            self._get("connectedNodes").discard(self._node(peer))
        return self._send(peer, message)

    def _node(self, name: str) -> _Peer:
        return self._nodes.setdefault(name, _Peer(name))

    def _get(self, private_name: str) -> Any:
        return getattr(self._raft, f"_SyncObj__{private_name}")

    def _set(self, private_name: str, value: object) -> None:
        name = f"_SyncObj__{private_name}"
        assert hasattr(self._raft, name), name
        setattr(self._raft, name, value)

    def _state_changed(self, old: int, _new: int) -> None:
        if old == _LEADER:
            self._on_demoted()

    def _conf(self, o: Options) -> Any:
        return SyncObjConf(
            autoTick=False,
            dynamicMembershipChange=False,
            raftMinTimeout=o.election_min_s,
            raftMaxTimeout=o.election_max_s,
            connectionTimeout=o.election_max_s,
            appendEntriesPeriod=o.heartbeat_s,
            leaderFallbackTimeout=o.leader_fallback_s,
            appendEntriesUseBatch=True,
            appendEntriesBatchSizeBytes=o.batch_bytes,
            logCompactionMinEntries=o.compact_entries,
            logCompactionMinTime=o.compact_interval_s,
            commandsQueueSize=_QUEUE_SIZE,
            commandsWaitLeader=False,
            onStateChanged=self._state_changed,
        )


def _outcome(result: Result | None, reason: int) -> Result | RaftError:
    if reason == FAIL_REASON.SUCCESS:
        assert result is not None, "a successful command has no result"
        return result
    error, why = _MEANING[reason]
    return error(why)
