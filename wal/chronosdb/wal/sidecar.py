"""Index files stored next to each segment ("sidecars"). A scan of the segment rebuilds them."""

from typing import TYPE_CHECKING

from chronosdb.wal import layout
from chronosdb.wal.index import SparseIndex

if TYPE_CHECKING:
    from chronosdb.wal.disk import Disk


def write_sidecar(
    disk: Disk, directory: str, base_lsn: int, index: SparseIndex, end_lsn: int
) -> None:
    """Store a segment's index. The segment must be durable up to `end_lsn`.

    Raises:
        DiskFull: nothing changed.
    """
    disk.write_file_atomic(layout.sidecar_path(directory, base_lsn), index.encode(end_lsn))


def read_sidecar(
    disk: Disk, directory: str, base_lsn: int, interval_bytes: int
) -> tuple[SparseIndex, int] | None:
    """Read the index file stored next to a segment (its "sidecar").

    Return the index and the LSN up to which the segment was durable. Return None if the file is
    missing or corrupt.
    """
    path = layout.sidecar_path(directory, base_lsn)
    try:
        return SparseIndex.decode(disk.read_file(path), base_lsn, interval_bytes)
    except FileNotFoundError, ValueError:
        return None
