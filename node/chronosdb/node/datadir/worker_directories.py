"""The subdirectories of the workers after the first: what they hold, and their disposal."""

import logging
from itertools import count
from typing import Final

from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, worker_number
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.bootstrap_record import read_bootstrap_record
from chronosdb.wal import DataDir, Disk
from chronosdb.wal.layout import join, parent

logger = logging.getLogger(__name__)

_REMOVED: Final = ".removed-"


def further_workers(disk: Disk, data_dir: str) -> list[int]:
    """Return the numbers of the workers after the first that have a directory."""
    numbers = map(worker_number, disk.listdir(data_dir))
    return sorted(number for number in numbers if number is not None and number > FIRST_WORKER)


def stored_name(disk: Disk, directory: str) -> str | None:
    """Return the name under which a worker has joined its cluster, or None if it never has."""
    record = read_bootstrap_record(disk, bootstrap_record_path(DataDir(directory)))
    return None if record is None else record.node_id


def holds_partitions(disk: Disk, directory: str) -> bool:
    """Return whether a worker's directory has any log, including one that was set aside."""
    partitions = DataDir(directory).partitions
    return disk.exists(partitions) and bool(disk.listdir(partitions))


def discard(disk: Disk, directory: str) -> None:
    """Free the path of a worker that was removed from its cluster, and has stopped.

    A directory that still holds logs is kept under another name. One that is gone already is fine.
    """
    if not disk.exists(directory):
        return
    paths = (f"{directory}{_REMOVED}{number}" for number in count(1))
    aside = next(path for path in paths if not disk.exists(path))
    disk.rename(directory, aside)
    disk.fsync_dir(parent(directory))
    if holds_partitions(disk, aside):
        logger.warning("%s holds the logs of a removed worker; delete it when you like", aside)
    delete_discarded(disk, parent(directory))


def delete_discarded(disk: Disk, data_dir: str) -> None:
    """Delete the discarded directories that hold no log, also after a crash during `discard`."""
    for name in disk.listdir(data_dir):
        worker, mark, _ = name.partition(_REMOVED)
        is_discarded = bool(mark) and worker_number(worker) is not None
        if is_discarded and not holds_partitions(disk, join(data_dir, name)):
            remove_entries(disk, data_dir, [name])


def remove_entries(disk: Disk, directory: str, names: list[str]) -> None:
    """Durably delete files, and directories with all that they contain."""
    for name in names:
        path = join(directory, name)
        try:
            disk.unlink(path)
        except OSError:  # A directory; the errno for that differs between systems.
            remove_entries(disk, path, disk.listdir(path))
            disk.rmdir(path)
    disk.fsync_dir(directory)
