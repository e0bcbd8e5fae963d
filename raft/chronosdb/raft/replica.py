"""One node's Raft replica of the cluster's metadata. It has no thread or timer of its own.

The owner calls `tick` about every 50 ms, and immediately when `wants_tick_soon` is set. All work
runs on the owner's thread. Disk calls block, and a tick that commits costs one fdatasync, unless the
owner takes them over with `defer_writes`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn

from chronosdb.raft.consensus.core import Core
from chronosdb.raft.consensus.library import Random
from chronosdb.raft.consensus.messages import check
from chronosdb.raft.consensus.restricted_vote import RestrictedVote
from chronosdb.raft.consensus.transport import Message, NoPeers, Transport
from chronosdb.raft.disk.storage import Storage, Write
from chronosdb.raft.disk.store import Store
from chronosdb.raft.errors import MetadataFailedError, NotLeadingError, RefusedError
from chronosdb.raft.limits import COMMAND_BYTES_MAX
from chronosdb.raft.machine.commands import ChangeVoters, Request
from chronosdb.raft.machine.encoding import encode
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.machine.view import ClusterView
from chronosdb.raft.options import Options
from chronosdb.raft.outcomes import OnResult, Outcomes


class Replica:
    """A metadata replica, opened or created in an existing `directory`.

    `clock` returns monotonic seconds; `rng` randomizes election timeouts. `peers` are the other
    initial voters; voter changes in the log override them. A `learner` receives the log but does
    not vote until promoted. A sole voter leads from its first tick.

    Raises:
        StorageCorruptError, OSError: the metadata cannot be opened.
    """

    def __init__(
        self,
        storage: Storage,
        directory: str,
        *,
        node_id: str,
        clock: Callable[[], float],
        rng: Random,
        peers: Sequence[str] = (),
        learner: bool = False,
        transport: Transport | None = None,
        options: Options | None = None,
    ) -> None:
        assert node_id not in peers, (node_id, peers)
        assert transport is not None or not peers, "peers need a transport"
        assert peers or not learner, "a learner needs peers"
        self._node_id = node_id
        self._options = options or Options()
        self._state = ClusterState()
        self._outcomes = Outcomes()
        #: Once set, only `close` may be called (I15).
        self._failure: Exception | None = None
        self._closed = False
        self._has_work = True
        self._store = Store.open(storage, directory)
        try:
            self._core = Core(
                self._store,
                self._state,
                node_id=node_id,
                voters=tuple(sorted(peers if learner else (*peers, node_id))),
                transport=transport or NoPeers(),
                clock=clock,
                rng=rng,
                options=self._options,
                on_demoted=self._demoted,
            )
        except BaseException:
            self._store.journal.close()
            raise

    @property
    def view(self) -> ClusterView:
        """The applied metadata, which may lag behind the latest commit."""
        return self._state.view

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry. Never decreases while the replica is open."""
        return self._core.applied_index

    @property
    def last_index(self) -> int:
        """The index of the journal's last entry, committed or not."""
        return self._store.journal.last_index

    def term_at(self, index: int) -> int | None:
        """Return the term of a journal entry, or None if the journal does not hold it."""
        return self._store.journal.term_at(index)

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader. Two may briefly; only one can commit."""
        return self._core.is_leader

    @property
    def leader(self) -> str | None:
        """The last known leader, or None."""
        return self._core.leader

    @property
    def has_leader_contact(self) -> bool:
        """Whether this node is the leader or recently heard from one. Also true at startup."""
        return self._core.has_leader_contact

    @property
    def ready(self) -> bool:
        """Whether the local metadata has caught up with a leader since this replica started."""
        return self._core.ready

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters according to the local log, possibly not yet committed."""
        return self._core.voters.names

    @property
    def voters_base(self) -> int:
        """The Raft log index of the last voter change. Pass it as `base` in `ChangeVoters`."""
        return self._core.voters.index

    @property
    def is_standalone(self) -> bool:
        """Whether this node is the only voter, and so needs no ticks while idle."""
        return self._core.voters.names == (self._node_id,)

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._core.term

    @property
    def wants_tick_soon(self) -> bool:
        """Whether there is new input or unfinished work for `tick`."""
        return self._has_work

    def submit(self, request: Request, on_result: OnResult) -> None:
        """Propose a command to Raft. A later `tick` calls `on_result` exactly once.

        A `Result` means that the request is committed and durable. `RefusedError` means that it
        will never be applied. After `OutcomeUnknownError`, retry with the same request id.

        Raises:
            MetadataFailedError: the replica has stopped.
        """
        self._raise_if_stopped()
        self._has_work = True
        blob = encode(request)
        outcome = self._state.result_of(request) or self._refusal(request, len(blob))
        if outcome is None:
            self._core.propose(blob, self._outcomes.expect(on_result))
        else:
            self._outcomes.settle_at_once(on_result, outcome)

    def behind(self, peer: str) -> int | None:
        """Return a peer's lag in entries; None unless this node leads and is connected to it."""
        return self._core.behind(peer)

    def transfer(self, peer: str) -> None:
        """Start a leadership transfer to `peer`. Watch `leader` for the outcome.

        Raises:
            RefusedError: this node is not the leader, or `peer` is not a caught-up voter.
        """
        self._raise_if_stopped()
        refusal = self._core.transfer(peer)
        if refusal is not None:
            raise refusal

    @property
    def tick_due_s(self) -> float:
        """The time after which `tick` has work even without new input."""
        return self._core.due_s

    def tick(self) -> None:
        """Do all pending work, then invoke result callbacks, whose exceptions propagate.

        Raises:
            MetadataFailedError: an internal error occurred, now or earlier. It is permanent: Raft
                state may be inconsistent, and a retried fsync can falsely report success.
        """
        self._raise_if_stopped()
        try:
            self._has_work = self._core.step()
        except Exception as error:  # noqa: BLE001 - any error is fatal
            self._fail(error)
        self._outcomes.notify()

    def defer_writes(self) -> None:
        """Stop using the disk, and leave all changes to `take_write`.

        The replica then runs ahead of its files. The owner must hold back each message until the
        changes made before it are durable, and on a sole voter the results and the view too.
        """
        self._store.defer()

    @property
    def is_dirty(self) -> bool:
        """Whether there are changes that `take_write` has not returned yet."""
        return self._store.is_dirty

    def take_write(self) -> Write:
        """Return the blocking work that makes all changes so far durable.

        Run one at a time, in any thread. If it raises MetadataFailedError, close the replica. If
        the cause is a write that found no space, you may instead run it again.
        """
        return partial(_write_all, self._store.take_writes())

    def restrict_vote(self) -> None:
        """Vote only for candidates whose log is at least as new as every other voter's.

        Call this if the disk may have been restored to an older state. This node's own term and log
        then cannot be trusted, so it checks candidates against what its peers report.
        """
        self._core.restriction = RestrictedVote()

    def restore_vote(self) -> None:
        """Return to the normal Raft voting rules, undoing `restrict_vote`.

        Call this only when the local Raft log has caught up. That is certain once this node has
        applied a command that it submitted after starting.
        """
        self._core.restriction = None

    def resume(self) -> None:
        """Restart the election timer after a local stall, which may have delayed heartbeats."""
        self._core.resume()

    def hurry(self) -> None:
        """Elect without waiting for a timeout, because the leader seems to have crashed."""
        self._has_work = True
        self._core.hurry()

    def deliver(self, peer: str, message: Message) -> None:
        """Process a Raft message from an authenticated peer. Call `tick` soon afterwards.

        Raises:
            BadMessageError: the message is invalid; nothing changed.
            MetadataFailedError: an internal error has stopped this replica permanently.
        """
        self._raise_if_stopped()
        check(message)
        self._has_work = True
        try:
            self._core.deliver(peer, message)
        except Exception as error:  # noqa: BLE001 - any error is fatal
            self._fail(error)

    def connected(self, peer: str) -> None:
        """Mark `peer` as reachable."""
        self._core.connected(peer)

    def disconnected(self, peer: str) -> None:
        """Mark `peer` as unreachable."""
        self._core.disconnected(peer)

    def close(self) -> None:
        """Close the files and fail waiting commands with OutcomeUnknownError.

        Nothing is written: acknowledged data is already durable, and a new disk error would hide
        the one that caused the shutdown.
        """
        if self._closed:
            return
        self._closed = True
        self._outcomes.settle_all_unknown("the metadata replica closed before the commit")
        self._store.journal.close()
        self._outcomes.notify()

    def _refusal(self, request: Request, size: int) -> RefusedError | None:
        if not self.is_leader:
            why = f"this node is not the Raft leader; the leader is {self.leader or 'unknown'}"
            return NotLeadingError(why, self.leader)
        if isinstance(request.command, ChangeVoters):
            refusal = self._core.voters_refusal(request.command)
            if refusal is not None:
                return refusal
        if size > COMMAND_BYTES_MAX:
            return RefusedError(
                f"the metadata command has {size:,} bytes; the limit is {COMMAND_BYTES_MAX:,}"
            )
        if self._outcomes.waiting >= self._options.in_flight_max:
            return RefusedError(
                f"{self._options.in_flight_max} metadata commands in flight; retry later"
            )
        return None

    def _demoted(self) -> None:
        self._outcomes.settle_all_unknown("this node lost Raft leadership before the commit")

    def _fail(self, error: Exception) -> NoReturn:
        self._failure = error
        self._outcomes.settle_all_unknown("the metadata replica failed before the commit")
        self._outcomes.notify()
        raise _stopped(error) from error

    def _raise_if_stopped(self) -> None:
        assert not self._closed, "the replica was closed"
        if self._failure is not None:
            raise _stopped(self._failure) from self._failure


def _write_all(writes: Sequence[Write]) -> None:
    try:
        for write in writes:
            write()
    except Exception as error:
        raise _stopped(error) from error


def _stopped(error: Exception) -> MetadataFailedError:
    return MetadataFailedError(
        f"metadata stopped: {error}; restart the node to recover its Raft replica"
    )
