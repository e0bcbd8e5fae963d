# ruff: noqa: ARG002, N802, N803 - names, arguments and meanings are PySyncObj's
"""Adapters that expose the journal and snapshots through PySyncObj's interfaces."""

import logging
from collections.abc import Callable, Iterator
from typing import Any, overload

from chronosdb.raft.consensus.membership import Membership
from chronosdb.raft.disk.hard_state import HardState
from chronosdb.raft.disk.journal import Journal
from chronosdb.raft.disk.record import Entry
from chronosdb.raft.disk.snapshot import Snapshot, SnapshotFile, decode_snapshot, encode_in_steps
from chronosdb.raft.errors import BadMessageError, StorageCorruptError
from chronosdb.raft.limits import SNAPSHOT_BYTES_MAX
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.machine.voters import Voters

_log = logging.getLogger(__name__)

#: pysyncobj.config.SERIALIZER_STATE
NOT_SERIALIZING = 0
SERIALIZING = 1
SERIALIZED = 2

_CHUNK_BYTES = 256 * 1024


class JournalFacade:
    """Adapts the Raft log to PySyncObj's Journal interface, and tracks voter changes in it."""

    def __init__(self, journal: Journal, hard_state: HardState, membership: Membership) -> None:
        self._journal = journal
        self._hard_state = hard_state
        self._membership = membership

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._journal.entries[item]

    def __len__(self) -> int:
        return len(self._journal.entries)

    def add(self, command: bytes, idx: int, term: int) -> None:
        entry = Entry(command, idx, term)
        self._journal.append(entry)
        self._membership.append(entry)

    def clear(self) -> None:
        """Drop all Raft log entries after a snapshot was installed. The voters are unchanged."""
        self._journal.clear()

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        if entryFrom < len(self):
            self._membership.truncate_from(self._journal.entries[entryFrom].idx)
        self._journal.truncate_from(entryFrom)

    def restore(self) -> None:
        """Put back the Raft log entries that PySyncObj truncated without replacing them."""
        for entry in self._journal.restore():
            self._membership.append(entry)

    def deleteEntriesTo(self, entryTo: int) -> None:
        self._journal.drop_before(entryTo)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Sync the journal, so that entries are durable before they are applied.

        The commit index is not stored: it is volatile in Raft, and the leader resends it.
        """
        self._journal.sync()

    def getRaftCommitIndex(self) -> int:
        return self._journal.committed_floor

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        self._hard_state.record(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self._hard_state.term

    def getVotedForNodeId(self) -> str | None:
        return self._hard_state.voted_for

    def onOneSecondTimer(self) -> None:
        """Do nothing: the journal has no background writes."""


class SnapshotFacade:
    """Adapts the snapshot file to PySyncObj's Serializer interface, without fork or pickle."""

    def __init__(
        self,
        snapshots: SnapshotFile,
        journal: Journal,
        state: ClusterState,
        membership: Membership,
        has_capacity: Callable[[str], bool],
    ) -> None:
        self._snapshots = snapshots
        self._journal = journal
        self._state = state
        self._membership = membership
        self._has_capacity = has_capacity
        self._saved_at: int | None = None
        #: The remaining steps of the snapshot that is being encoded.
        self._steps: Iterator[bytes | None] | None = None
        #: Per follower: the snapshot being sent and the next position.
        self._outgoing: dict[str, tuple[memoryview, int]] = {}
        self._incoming: bytearray | None = None
        #: An error from `deserialize`. PySyncObj swallows it, so the caller must check here.
        self.failure: BaseException | None = None

    def serialize(self, data: tuple[Any, Any, Any, Any], entry_id: int) -> None:
        # Ignore the library's voter set, which may come from an entry after `newest`.
        _, newest, older, _ = data
        voters = self._membership.as_of(newest[1]).names
        state = self._state.to_plain(lazy=True)
        self._steps = encode_in_steps(Snapshot(state, Entry(*newest), Entry(*older), voters))
        self._saved_at = entry_id
        self._step()

    def _step(self) -> None:
        """Continue the snapshot. Encoding a large one at once would cost the node its lease."""
        if self._steps is not None and (image := next(self._steps)) is not None:
            self._steps = None
            self._snapshots.install(image)

    def checkSerializing(self) -> tuple[int, int | None]:
        self._step()
        if self._steps is not None:
            return SERIALIZING, None
        saved_at, self._saved_at = self._saved_at, None
        return (NOT_SERIALIZING if saved_at is None else SERIALIZED), saved_at

    def deserialize(self) -> tuple[None, Entry, Entry, tuple[()]]:
        """Restore the state machine and the voter set from the stored snapshot."""
        try:
            snapshot = self._snapshots.load()
            self._state.restore(snapshot.state)
            self._membership.restart(Voters(self._state.view.voters_base, snapshot.voters))
        except BaseException as error:
            self.failure = error
            raise
        return None, snapshot.newest, snapshot.older, ()

    def getTransmissionData(self, transmissionID: Any) -> tuple[bytes, bool, bool, int] | None:
        """Return the next snapshot chunk for a follower: (data, is_first, is_last, offset).

        Return None if there is no snapshot or the send queue is full. The library retries at the
        next heartbeat.
        """
        if not self._has_capacity(transmissionID.id):
            return None
        image, position = self._outgoing.pop(transmissionID.id, (None, 0))
        if image is None:
            if not self._snapshots.exists():
                return None
            image = memoryview(self._snapshots.image())
        chunk = bytes(image[position : position + _CHUNK_BYTES])
        end = position + _CHUNK_BYTES
        is_last = end >= len(image)
        if not is_last:
            self._outgoing[transmissionID.id] = image, end
        return chunk, position == 0, is_last, position

    def setTransmissionData(self, data: tuple[bytes, bool, bool, int] | None) -> bool:
        """Collect snapshot chunks from the leader; return True once the snapshot is installed.

        A missing chunk or a corrupt image aborts the transfer, and the leader starts over.
        """
        if data is None:
            return False
        chunk, is_first, is_last, position = data
        if is_first:
            self._incoming = bytearray()
        if self._incoming is None or position != len(self._incoming):
            self._incoming = None
            return False
        if len(self._incoming) + len(chunk) > SNAPSHOT_BYTES_MAX:
            raise BadMessageError(f"the leader's snapshot exceeds {SNAPSHOT_BYTES_MAX} bytes")
        self._incoming += chunk
        if not is_last:
            return False
        image = bytes(self._incoming)
        self._incoming = None
        try:
            snapshot = decode_snapshot(image, "received snapshot")
        except StorageCorruptError as error:
            _log.error("ignoring a corrupt snapshot from the Raft leader: %s", error)
            return False
        if self._is_outdated(snapshot):
            return False
        if self._steps is not None:  # This node's own snapshot would be older.
            self._steps = self._saved_at = None
        self._snapshots.install(image)
        return True

    def _is_outdated(self, snapshot: Snapshot) -> bool:
        """Return whether the local Raft log already covers a snapshot received from the leader.

        A delayed rejection can make the leader send a snapshot twice. Installing the duplicate
        would discard entries that this node has since acknowledged or applied.
        """
        newest = snapshot.newest
        journal = self._journal
        covered = bool(journal.entries) and newest.idx < journal.first_index
        return covered or journal.term_at(newest.idx) == newest.term

    def cancelTransmisstion(self, transmissionID: Any) -> None:
        self.cancel(transmissionID.id)

    def cancel(self, peer: str) -> None:
        """Abort the snapshot transfer to `peer`."""
        self._outgoing.pop(peer, None)
