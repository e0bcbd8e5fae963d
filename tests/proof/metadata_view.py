"""Read a stopped node's cluster metadata from its files, without a Raft quorum."""

from chronosdb.raft import ClusterView
from chronosdb.raft.consensus import codec
from chronosdb.raft.consensus.messages import COMMAND_KIND
from chronosdb.raft.disk.store import Store
from chronosdb.raft.machine.state import ClusterState
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DataDir, Disk

_FILES = ("ballot", "journal", "snapshot")


def metadata_view(disk: Disk, data_dir: str) -> ClusterView:
    """Return the metadata from the snapshot and all journal entries, even uncommitted ones."""
    source = DataDir(data_dir).raft
    copy = MemoryDisk()
    copy.mkdir(source)
    for name in _FILES:  # Work on a copy, because opening the store writes to it.
        path = f"{source}/{name}"
        if disk.exists(path):
            copy.write_file_atomic(path, disk.read_file(path))
    store = Store.open(copy, source)
    state = ClusterState()
    applied = 0
    if store.recovered is not None:
        state.restore(store.recovered.state)
        applied = store.recovered.newest.idx
    for entry in store.journal.entries:
        if entry.idx > applied and entry.command[0] == COMMAND_KIND:
            _, (blob,) = codec.loads(entry.command[1:])
            state.apply_blob(blob, entry.idx)
    store.journal.close()
    return state.view
