"""Metadata access without a running replica, for backups and stopped nodes."""

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from typing import Final

import msgpack

from chronosdb.raft.consensus import codec
from chronosdb.raft.consensus.messages import COMMAND_KIND
from chronosdb.raft.disk.record import Entry
from chronosdb.raft.disk.snapshot import Snapshot
from chronosdb.raft.disk.storage import Storage
from chronosdb.raft.disk.store import Store
from chronosdb.raft.errors import StorageCorruptError
from chronosdb.raft.machine.state import ClusterState
from chronosdb.raft.machine.view import ClusterView, WebhookRecord
from chronosdb.raft.unpacking import unpack

_EMPTY_ENTRY: Final = b"\x01"
#: Log indexes are generations of schedules and groups, and versions that clients compare. The old
#: cluster may have issued more of them than the view shows, so the new log starts well above.
_INDEX_GAP: Final = 1_000_000_000


def encode_view(view: ClusterView) -> bytes:
    """Encode the metadata for a backup: a snapshot without webhooks' keys. Safe in any thread.

    The times of splits are left out too. They matter only for connections from before a split, and
    a restored cluster has none.
    """
    topics = {name: replace(topic, split_ms=0) for name, topic in view.topics.items()}
    webhooks = {name: WebhookRecord(one.definition) for name, one in view.webhooks.items()}
    state = ClusterState.from_view(replace(view, webhooks=webhooks, topics=topics))
    image: bytes = msgpack.packb(state.to_plain())
    return image


def decode_view(image: bytes, name: str) -> ClusterView:
    """Decode serialized metadata. If it is invalid, raise StorageCorruptError citing `name`."""
    state = ClusterState()
    try:
        state.restore(unpack(image))
    except (ValueError, TypeError) as error:
        raise StorageCorruptError(f"cannot decode the metadata in {name}: {error}") from error
    return state.view


def read_view(storage: Storage, directory: str) -> ClusterView:
    """Read the cluster's metadata from the files of a stopped node.

    All entries in the Raft log are applied, because the files do not say which were committed.

    Raises:
        StorageCorruptError: a metadata file is corrupt, missing or of a newer version.
    """
    store = Store.open(storage, directory)
    store.journal.close()
    state = ClusterState()
    applied = 0
    if store.recovered is not None:
        applied = store.recovered.newest.idx
        try:
            state.restore(store.recovered.state)
        except (ValueError, TypeError) as error:
            raise StorageCorruptError(
                f"cannot load the metadata snapshot {store.snapshots.path}: {error}"
            ) from error
    for entry in store.journal.entries:
        if entry.idx > applied and entry.command[0] == COMMAND_KIND:
            _, (blob,) = codec.loads(entry.command[1:])
            state.apply_blob(blob, entry.idx)
    return state.view


def last_index(storage: Storage, directory: str) -> int:
    """Return the index of the last Raft entry in the files of a stopped node."""
    with closing(Store.open(storage, directory).journal) as journal:
        return journal.last_index


def last_term(storage: Storage, directory: str) -> int:
    """Return the latest Raft term that a stopped node has seen."""
    store = Store.open(storage, directory)
    store.journal.close()
    return store.hard_state.term


def install_view(
    storage: Storage,
    directory: str,
    view: ClusterView,
    voters: Iterable[str],
    *,
    after_term: int = 0,
) -> None:
    """Atomically overwrite a stopped node's metadata with `view`, and set its Raft voters.

    The same call on several empty directories gives identical Raft logs, which can form a cluster.
    So it does on used ones, if none is beyond the view's version and `after_term`.
    """
    store = Store.open(storage, directory)
    with closing(store.journal) as journal:
        index = max(view.version, journal.last_index) + _INDEX_GAP
        term = max(store.hard_state.term, after_term) + 1
        older = Entry(_EMPTY_ENTRY, index - 1, term)
        newest = Entry(_EMPTY_ENTRY, index, term)
        # As in a new cluster, the first leader records the voters.
        state = ClusterState.from_view(replace(view, version=index, voters=(), voters_base=0))
        store.hard_state.record(term, None)
        store.snapshots.save(Snapshot(state.to_plain(), newest, older, tuple(sorted(voters))))
        journal.align(older, newest)
