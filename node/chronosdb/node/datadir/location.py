"""Checks of where a machine's data directory is, before anything is created in it."""

import errno
import os
import shlex
from contextlib import suppress
from pathlib import Path

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.configuration.worker_addresses import worker_number
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.worker_identity import WORKERS_LOCK, has_workers_identity
from chronosdb.wal import DataDir, Disk, Locked
from chronosdb.wal.layout import join, parent


def check_not_nested(disk: Disk, data_dir: str) -> None:
    """Raise ConfigError if a new store would hide one directly above or below it.

    A store whose node is running belongs to that node, and so is not hidden.
    """
    path = os.path.realpath(data_dir)
    if _is_store(disk, path) or _is_prepared(disk, path):
        return
    neighbours = [parent(path)]
    with suppress(OSError):
        names = sorted(disk.listdir(path))
        neighbours += [join(path, name) for name in names if worker_number(name) is None]
    for other in neighbours:
        if _is_store(disk, other) and not _is_in_use(disk, other):
            problem = (
                f"{path} has no store, but {other} has one: open it with --data-dir"
                f" {shlex.quote(other)}. CHRONOS_DATA_DIR sets that too. For a new store, choose a directory elsewhere"
            )
            raise ConfigError([problem])


def check_writable(data_dir: str) -> None:
    """Raise OSError with the remedy if this process may not write to the data directory."""
    path = Path(os.path.realpath(data_dir))
    existing = next(one for one in (path, *path.parents) if os.path.lexists(one))
    for one in (existing, Path(DataDir(str(path)).lock)):
        if not os.path.lexists(one) or os.access(one, os.W_OK, effective_ids=True):
            continue
        owner = f"{os.geteuid()}:{os.getegid()}"
        number = errno.EACCES
        remedy = (
            f"make {owner} the owner of its volume (chown -R {owner}, or fsGroup in Kubernetes)"
        )
        if os.statvfs(one).f_flag & os.ST_RDONLY:
            number = errno.EROFS
            remedy = "mount a writable volume there"
        raise OSError(
            f"cannot write to the data directory {path}: {os.strerror(number)}; {remedy}, or choose"
            " another --data-dir"
        )


def _is_store(disk: Disk, path: str) -> bool:
    """Tell whether a directory has a store's files. One such name alone may be a coincidence."""
    store = DataDir(path)
    with suppress(OSError):  # It is a file, or somebody else's directory.
        if has_workers_identity(disk, path) and any(map(worker_number, disk.listdir(path))):
            return True
        return disk.exists(store.raft) and any(map(disk.exists, (store.identity, store.partitions)))
    return False


def _is_prepared(disk: Disk, path: str) -> bool:
    """Tell whether `cluster replace` has chosen a directory for a node that has yet to start."""
    with suppress(OSError):
        return disk.exists(bootstrap_record_path(DataDir(path)))
    return False


def _is_in_use(disk: Disk, path: str) -> bool:
    try:
        for lock in filter(disk.exists, (DataDir(path).lock, join(path, WORKERS_LOCK))):
            disk.lock(lock).release()
    except (Locked, OSError) as error:
        return isinstance(error, Locked)
    return False
