"""A Raft participant: PySyncObj plus pre-vote, message guards and log-based membership."""

from collections.abc import Callable
from math import inf

from chronosdb.raft.consensus import guards, pre_vote
from chronosdb.raft.consensus.facades import JournalFacade, SnapshotFacade
from chronosdb.raft.consensus.learner_heartbeats import LearnerHeartbeats
from chronosdb.raft.consensus.library import Library, Random
from chronosdb.raft.consensus.membership import Membership
from chronosdb.raft.consensus.pre_vote import PreVote
from chronosdb.raft.consensus.restricted_vote import RestrictedVote
from chronosdb.raft.consensus.transport import Message, Transport
from chronosdb.raft.disk.snapshot import Snapshot
from chronosdb.raft.disk.store import Store
from chronosdb.raft.errors import (
    NotLeadingError,
    RaftError,
    RefusedError,
    StorageCorruptError,
)
from chronosdb.raft.machine.commands import ChangeVoters
from chronosdb.raft.machine.result import Result
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.machine.voters import Voters
from chronosdb.raft.options import Options

#: Library ticks per step: enough to append, commit and apply a command, then find no more work.
_STEPS_MAX = 4
#: The largest lag, in entries, at which a learner may become a voter.
_PROMOTION_LAG_MAX = 64
#: After _ABSENT_TIMEOUTS election timeouts without a leader, a candidate skips terms at random.
_ABSENT_TIMEOUTS = 3
_SKIPPED_TERMS_MAX = 4096
#: After a leader's crash, a pre-vote that is not won is repeated within this time.
_HURRIED_S = 0.1
#: The vote itself gets this many times as long, because it waits for disks.
_HURRIED_VOTE = 4
#: Message types handled here instead of by PySyncObj.
_EXTENSION_TYPES = frozenset({"pre_vote", "pre_vote_answer", "outdated"})


class Core:
    """A Raft participant. An exception from its `step` or `deliver` method is fatal."""

    def __init__(
        self,
        store: Store,
        state: ClusterState,
        *,
        node_id: str,
        voters: tuple[str, ...],
        transport: Transport,
        clock: Callable[[], float],
        rng: Random,
        options: Options,
        on_demoted: Callable[[], None],
    ) -> None:
        self._node_id = node_id
        self._journal = store.journal
        self._transport = transport
        self._clock = clock
        self._rng = rng
        self._options = options
        self._pre_vote = PreVote()
        # A learner then gets at least two heartbeats before `has_leader_contact` turns false.
        self._learner_heartbeats = LearnerHeartbeats(
            options.election_max_s / 2 - 1.5 * options.heartbeat_s
        )
        #: Set while this node may have forgotten entries or votes.
        self.restriction: RestrictedVote | None = None
        #: The last time this node led or followed. Restarts and stalls do not reset it.
        self._contact_at = -inf
        #: The time of the last leader message, restart or stall.
        self._leader_contact_at = clock()
        #: The last time `resume` restarted the election timer.
        self._resumed_at = -inf
        #: Until this time, the last leader is taken to have crashed.
        self._hurries_until = -inf
        self._connected: set[str] = set()
        if store.recovered is not None:
            _restore(state, store.recovered, store.snapshots.path)
        base = _base(state, store.recovered, voters)
        self._membership = Membership(base, store.journal.entries)
        #: The voter set last passed to the library.
        self._tracked_voters: Voters | None = None
        self._snapshots = SnapshotFacade(
            store.snapshots, store.journal, state, self._membership, transport.has_capacity
        )
        self._library = Library(
            state,
            JournalFacade(store.journal, store.hard_state, self._membership),
            self._snapshots,
            node_id=node_id,
            send=self._send,
            clock=clock,
            rng=rng,
            options=options,
            on_demoted=on_demoted,
        )
        if store.recovered is not None:
            self._library.applied_index = store.recovered.newest.idx
        self._update_voters()
        if self.voters.names == (node_id,):
            self._library.election_deadline_s = -inf  # a sole voter elects itself at once

    @property
    def voters(self) -> Voters:
        """The voters according to the local log."""
        return self._membership.current

    @property
    def votes(self) -> bool:
        """Whether this node is a voter."""
        return self._node_id in self.voters.names

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return self._library.is_leader

    @property
    def leader(self) -> str | None:
        """The last known leader, if any."""
        return self._library.leader

    @property
    def has_leader_contact(self) -> bool:
        """Whether this node is the leader or has recently received a message from one.

        Knowing a leader's name is not enough: a learner holds no elections, so it never forgets it.
        """
        return (
            self.is_leader or self._clock() - self._leader_contact_at < self._options.election_max_s
        )

    @property
    def term(self) -> int:
        """The current term; 0 before the first election."""
        return self._library.term

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self._library.applied_index

    @property
    def ready(self) -> bool:
        """Whether this node has caught up and applied an entry of the current term.

        The library's own flag may be set before a new leader's first entry is committed.
        """
        caught_up = self._library.has_caught_up and self.term >= 1
        return bool(caught_up and self._journal.term_at(self.applied_index) == self.term)

    @property
    def due_s(self) -> float:
        """The time after which `step` sends heartbeats or begins an election."""
        if self.is_leader:
            return self._library.heartbeat_due_s
        return self._library.election_deadline_s if self.votes else inf

    def step(self) -> bool:
        """Do pending Raft work; return True if more may remain for another call.

        PySyncObj needs several ticks to append and commit a command. This method ticks until
        nothing changes, up to a fixed limit. Followers hear of each change without waiting for a
        heartbeat.
        """
        self._library.enter()
        if self.is_leader:
            self._contact_at = self._clock()
        for _ in range(_STEPS_MAX):
            before = self._progress()
            self._library.tick(elect=self._should_elect())
            if self._hurries:  # The library sets its usual timeout for an election.
                latest_s = self._clock() + _HURRIED_VOTE * self._election_timeout_s()
                self._library.election_deadline_s = min(self._library.election_deadline_s, latest_s)
            self._update_voters()
            if self._progress() == before:
                return False
            self._library.replicate_soon()
        return True

    def propose(self, blob: bytes, callback: Callable[[Result | RaftError], None]) -> None:
        """Queue a command for Raft. Its result `callback` must not raise, and may never run."""
        self._library.enter()
        self._library.propose(blob, callback)

    def voters_refusal(self, change: ChangeVoters) -> RefusedError | None:
        """Return the reason why the leader cannot append this voter change now, or None."""
        names = set(self.voters.names)
        if self.voters.index == 0 and set(change.voters) != names:
            return RefusedError(
                f"the first voter change must list the initial voters: {', '.join(sorted(names))}"
            )
        if not self.ready or self.voters.index > self.applied_index:
            return NotLeadingError(
                "an earlier voter change is not committed yet; retry", self.leader
            )
        if self._node_id not in change.voters:
            return RefusedError(
                f"node {self._node_id} is the Raft leader; transfer the leadership first"
            )
        unreachable = sorted(set(change.voters) - self._connected - {self._node_id})
        if 2 * len(unreachable) >= len(change.voters):
            # Neither this change nor any later entry could be committed.
            return RefusedError(
                f"the new voters have no majority; unreachable nodes: {', '.join(unreachable)}"
            )
        for name in sorted(set(change.voters) - names):
            behind = self.behind(name)
            if behind is None or behind > _PROMOTION_LAG_MAX:
                status = "not connected" if behind is None else f"{behind} entries behind"
                return RefusedError(f"node {name} is {status}; it must catch up before it can vote")
        return None

    def behind(self, peer: str) -> int | None:
        """Return a peer's lag in entries; None unless this node leads and is connected to it."""
        matching = self._library.matching(peer)
        if not self.is_leader or matching is None or peer not in self._connected:
            return None
        return self._journal.last_index - matching

    def transfer(self, peer: str) -> RefusedError | None:
        """Start a leadership transfer to `peer`; return the error if that is impossible."""
        self._library.enter()
        if not self.is_leader:
            return NotLeadingError("this node is not the Raft leader", self.leader)
        if self._library.transfer(peer):
            return None
        return RefusedError(
            f"cannot transfer Raft leadership to {peer}: the target must be another voter that "
            "has caught up"
        )

    def connected(self, peer: str) -> None:
        """Mark `peer` as reachable."""
        self._library.enter()
        self._connected.add(peer)
        self._learner_heartbeats.forget(peer)
        self._track()

    def disconnected(self, peer: str) -> None:
        """Mark `peer` as unreachable."""
        self._library.enter()
        self._connected.discard(peer)
        self._learner_heartbeats.forget(peer)
        self._snapshots.cancel(peer)
        self._track()

    def deliver(self, peer: str, message: Message) -> None:
        """Process a peer's Raft message, whose fields have already been validated."""
        self._library.enter()
        if self.restriction is not None:
            self.restriction.record_response(peer, message)
        if message["type"] in _EXTENSION_TYPES:
            self._deliver_extension(peer, message)
        elif self._is_for_library(peer, message):
            if guards.contradicts_applied(message, self._journal, self.applied_index):
                raise StorageCorruptError(
                    f"leader {peer} lacks metadata that this node knows to be committed: another "
                    "node was rolled back. Start this node again; if that fails too, keep its "
                    "data directory for `chronos log republish` and replace the node"
                )
            guarded = guards.incoming(message, self.term, self._journal)
            if guarded is not None:
                self._library.receive(peer, guarded)
                self._library.commit_applied()
        self._update_voters()
        if self._snapshots.failure is not None:
            raise self._snapshots.failure

    def _is_for_library(self, peer: str, message: Message) -> bool:
        """Return whether an incoming Raft message may be passed on to the PySyncObj library.

        The library lacks some checks. For example, it would count a vote from a non-voter.
        """
        match message["type"]:
            case "response_vote":
                return peer in self.voters.names
            case "next_node_idx":
                return self._library.matching(peer) is not None
            case "timeout_now":
                return self.votes and self.restriction is None
            case "request_vote":
                return self._may_vote_for(message)
            case "append_entries":
                return self._accept_leader(peer, message["term"])
            case _:
                return True

    def _accept_leader(self, peer: str, term: int) -> bool:
        if term < self.term:
            # Otherwise the stale leader never steps down, and this node never gets its entries.
            self._send(peer, {"type": "outdated", "term": self.term})
            return False
        restriction = self.restriction
        if restriction and self.votes and not restriction.may_follow(term, self._others()):
            self._request_terms()
            return False
        self._contact_at = self._leader_contact_at = self._clock()
        self._hurries_until = -inf
        self._pre_vote.end()
        return True

    def _request_terms(self) -> None:
        """Learn the peers' current terms by sending pre-vote requests whose votes are ignored."""
        request = PreVote().begin(self._node_id, self.term + 1, self._last())
        for peer in sorted(self._connected):
            self._send(peer, request)

    def _may_vote_for(self, request: Message) -> bool:
        return self._may_elect(request["term"], request["last_log_index"], request["last_log_term"])

    def _may_elect(self, term: int, last_index: int, last_term: int) -> bool:
        log = last_term, last_index
        return self.restriction is None or self.restriction.may_elect(term, log, self._others())

    def _start_election(self, peer: str) -> None:
        """Begin an election, now that the response from `peer` has won the pre-vote.

        A candidate that was long out of contact skips a random number of terms. It may have missed
        elections, and a voter restored from an old disk could vote again in one of those terms. Two
        leaders of one term could then write conflicting entries that Raft cannot tell apart.
        """
        self._pre_vote.end()
        absent_s = self._clock() - self._contact_at
        if self.term and absent_s > _ABSENT_TIMEOUTS * self._options.election_max_s:
            self._enter_term(peer, self.term + int(_SKIPPED_TERMS_MAX * self._rng.random()))
        self._library.election_deadline_s = -inf

    def _deliver_extension(self, peer: str, message: Message) -> None:
        term = message["term"]
        match message["type"]:
            case "pre_vote":
                self._answer_pre_vote(peer, message)
            case "pre_vote_answer" if term <= self.term:
                is_won = self._pre_vote.is_won(peer, message, self.voters.names)
                if is_won and self.votes and self._may_elect(self.term + 1, *self._last()):
                    self._start_election(peer)
            case _:
                self._enter_term(peer, term)

    def _answer_pre_vote(self, peer: str, request: Message) -> None:
        has_leader = self._clock() - self._leader_contact_at < self._options.election_min_s
        if self._hurries:
            has_leader = self._library.election_deadline_s == -inf  # This node is about to stand.
        is_active = self.is_leader or has_leader
        response = pre_vote.answer(request, self.term, self._last(), leader_is_active=is_active)
        granted = response["granted"] and self._may_vote_for(request)
        self._send(peer, {**response, "granted": granted})
        if granted and self._hurries:
            # All voters hurry at the same moment, and would split the vote. So this one begins no
            # pre-vote for a while. If two have begun already, the first in the alphabet goes on.
            self._library.election_deadline_s = self._clock() + self._election_timeout_s()
            if peer < self._node_id:
                self._pre_vote.end()

    def _enter_term(self, peer: str, term: int) -> None:
        """Advance PySyncObj to `term`, if that is higher than the current term.

        This sends the library a fake vote request from a candidate with an empty log. The library
        adopts the term and denies the vote.
        """
        if term > self.term:
            empty = {"last_log_index": 0, "last_log_term": 0}
            request = {"type": "request_vote", "term": term, **empty}
            self._library.receive(peer, request)

    def hurry(self) -> None:
        """Begin a pre-vote now, and grant those of others, because the leader seems to have crashed.

        A majority must still agree, so a wrong guess is as harmless as an early timeout.
        """
        if self.votes and not (self.is_leader or self._hurries):
            self._hurries_until = self._clock() + self._options.election_min_s
            self._library.election_deadline_s = self._clock() - _HURRIED_S

    @property
    def _hurries(self) -> bool:
        return self._clock() < self._hurries_until

    def resume(self) -> None:
        """Restart the election timer after this process stalled and may have missed messages.

        This works at most once per election timeout, or repeated stalls would prevent elections.
        """
        now_s = self._clock()
        sole_voter = self.voters.names == (self._node_id,)
        is_recent = now_s - self._resumed_at < self._options.election_max_s
        if self.is_leader or sole_voter or is_recent or self._hurries:
            return
        self._resumed_at = self._leader_contact_at = now_s
        self._library.election_deadline_s = now_s + self._election_timeout_s()

    def _should_elect(self) -> bool:
        """Return whether to start an election now. May start a pre-vote round instead."""
        deadline = self._library.election_deadline_s
        now_s = self._clock()
        if self.is_leader or not self.votes or deadline >= now_s:
            return False
        sole_voter = self.voters.names == (self._node_id,)
        if sole_voter or self._library.transfer_requested or deadline == -inf:
            return True
        self._library.election_deadline_s = now_s + self._election_timeout_s()
        request = self._pre_vote.begin(self._node_id, self.term + 1, self._last())
        for name in self.voters.names:
            if name != self._node_id:
                self._send(name, request)
        return False

    def _election_timeout_s(self) -> float:
        low, high = self._options.election_min_s, self._options.election_max_s
        if self._hurries:
            low, high = _HURRIED_S / 2, _HURRIED_S
        return low + (high - low) * self._rng.random()

    def _last(self) -> tuple[int, int]:
        return self._journal.last_index, self._journal.entries[-1].term

    def _update_voters(self) -> None:
        if self._tracked_voters is not self.voters:
            self._tracked_voters = self.voters
            self._track()

    def _track(self) -> None:
        self._library.track(self._others(), self._connected)

    def _others(self) -> list[str]:
        return [name for name in self.voters.names if name != self._node_id]

    def _send(self, peer: str, message: Message) -> bool:
        if message["type"] == "apply_command":
            return False  # G3: commands are never forwarded through the library
        now_s = self._clock()
        is_idle_learner = peer not in self.voters.names and self.behind(peer) == 0
        if is_idle_learner and self._learner_heartbeats.is_redundant(peer, message, now_s):
            return True
        self._journal.sync()  # never send state that a crash could undo
        commit_index = self._library.commit_index
        is_sent = self._transport.send(peer, guards.outgoing(message, self.term, commit_index))
        if is_sent:
            self._learner_heartbeats.note_sent(peer, message, now_s)
        return is_sent

    def _progress(self) -> tuple[int, int, int]:
        return self._journal.last_index, self._library.commit_index, self.applied_index


def _restore(state: ClusterState, snapshot: Snapshot, path: str) -> None:
    try:
        state.restore(snapshot.state)
    except (ValueError, TypeError) as error:
        raise StorageCorruptError(f"cannot load the metadata snapshot {path}: {error}") from error


def _base(state: ClusterState, snapshot: Snapshot | None, voters: tuple[str, ...]) -> Voters:
    if snapshot is None:
        return Voters(0, voters)
    return Voters(state.view.voters_base, snapshot.voters)
