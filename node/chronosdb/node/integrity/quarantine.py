"""Keeps records removed from a replica, so that `chronos log republish` can recover them.

A *quarantined* log holds committed records that the rest of the cluster has lost. It raises an
alert until it is republished, and only an operator deletes it.

A *saved tail* is a copy of records truncated to match a new leader. That is routine after a crash,
so it raises no alert and expires. It is kept in case the records were committed without this
replica knowing.
"""

import logging
from contextlib import suppress
from typing import Final

import msgspec

from chronosdb.node.partition.erasing.remover import TAIL
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import CorruptRecord, Disk, Log, layout
from chronosdb.wal.disk import full_disk_is_clean

logger = logging.getLogger(__name__)

#: Separates the name of a partition's directory from a time.
ASIDE: Final = ".aside-"
TAIL_LIFETIME_MS: Final = 7 * 86_400_000

_MANIFEST: Final = "quarantine.json"
#: An empty file, so that the node need not be able to read what another user created.
_REPUBLISHED: Final = "republished"
_COPY_BYTES: Final = 1024 * 1024
_REPUBLISHABLE: Final = frozenset({Kind.PUBLISH, Kind.CANCEL, Kind.MOVE, Kind.ATOMIC})


class Manifest(msgspec.Struct, frozen=True):
    """Describes a log that was set aside because the rest of the cluster may lack its records."""

    #: Empty if unknown.
    topic: str
    #: The cluster lacks the records from here on.
    from_lsn: int
    created_ms: int


_DECODER: Final = msgspec.json.Decoder(Manifest)


def write_manifest(disk: Disk, directory: str, manifest: Manifest) -> None:
    """Durably write the file that describes a quarantined log. May raise DiskFull."""
    disk.write_file_atomic(layout.join(directory, _MANIFEST), msgspec.json.encode(manifest))


def read_manifest(disk: Disk, directory: str) -> Manifest | None:
    """Return a quarantined log's manifest: None if missing, a blank one if unreadable."""
    try:
        data = disk.read_file(layout.join(directory, _MANIFEST))
        return _DECODER.decode(data)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return Manifest("", 0, 0)


def mark_republished(disk: Disk, directory: str) -> None:
    """Clear the alert for a quarantined log. Raises DiskFull."""
    disk.write_file_atomic(layout.join(directory, _REPUBLISHED), b"")


def is_republished(disk: Disk, directory: str) -> bool:
    """Tell whether a quarantined log has been republished completely."""
    return disk.exists(layout.join(directory, _REPUBLISHED))


def move_aside(disk: Disk, directory: str, now_ms: int, infix: str = ASIDE) -> str:
    """Rename the directory of a closed log durably, and return its new path."""
    aside = f"{directory}{infix}{now_ms}"
    while disk.exists(aside):
        aside += "+"
    disk.rename(directory, aside)
    disk.fsync_dir(layout.parent(directory))
    return aside


def quarantine(disk: Disk, directory: str, manifest: Manifest) -> str:
    """Set aside a closed log whose records the cluster has lost, and return its new path.

    On a full disk, raise DiskFull and leave the log in place.
    """
    write_manifest(disk, directory, manifest)
    aside = move_aside(disk, directory, manifest.created_ms)
    logger.error(
        "the cluster has lost committed records of %s; they are quarantined on this node: run `%s`",
        f"topic {manifest.topic!r}"
        if manifest.topic
        else "a topic that its metadata does not know",
        republish_command(aside, manifest),
    )
    return aside


def republish_command(path: str, manifest: Manifest) -> str:
    """Return the command that publishes a quarantined log's events again."""
    return f"chronos log republish {path}{'' if manifest.topic else ' --topic TOPIC'}"


def save_as_tail(disk: Disk, directory: str, manifest: Manifest) -> str:
    """Keep a closed log as a temporary backup (a "saved tail") instead of deleting it.

    Return the log's new path. May raise DiskFull.
    """
    write_manifest(disk, directory, manifest)
    saved = move_aside(disk, directory, manifest.created_ms, TAIL)
    logger.warning(
        "cannot verify that other replicas have all records of a reassigned log; instead of being"
        " deleted, it is saved in %s",
        saved,
    )
    return saved


def awaiting_republish(disk: Disk, partitions: str) -> dict[str, Manifest]:
    """Return the quarantined logs that have not been republished, by path."""
    found = _manifests(disk, partitions, ASIDE)
    return {path: manifest for path, manifest in found.items() if not is_republished(disk, path)}


def save_tail(plan: OpenPartition, log: Log, lsn: int) -> str | None:
    """Copy the records from `lsn` on before they are truncated; return the copy's directory.

    Return None without copying if they include no publish, cancel or reschedule.

    Raises:
        DiskFull: the records were not saved, so the log must not be truncated yet.
    """
    with suppress(CorruptRecord):
        if not any(record.kind in _REPUBLISHABLE for record in log.scan(lsn)):
            return None
    disk = plan.env.disk
    start = log.point(lsn)
    # A retry after a crash or a full disk arrives at the same name and overwrites it.
    directory = f"{plan.directory}{TAIL}{log.last_ts_ms}-{lsn}"
    with full_disk_is_clean(f"create {directory}"):
        disk.mkdir(directory)
    write_manifest(disk, directory, Manifest(plan.identity.topic, lsn, plan.env.clock.now_ms()))
    tail = Log.open(disk, directory, plan.log_options, log_id=plan.identity.log_id)
    try:
        tail.reset(start)
        with suppress(CorruptRecord):  # no other replica could repair it
            while tail.end_lsn < log.end_lsn:
                tail.copy(log.raw(tail.end_lsn, _COPY_BYTES))
    finally:
        tail.close()
    return directory


def expire_tails(disk: Disk, partitions: str, now_ms: int) -> None:
    """Delete saved copies of truncated records that are older than `TAIL_LIFETIME_MS`."""
    for path, manifest in _manifests(disk, partitions, TAIL).items():
        if 0 < manifest.created_ms < now_ms - TAIL_LIFETIME_MS:
            with suppress(OSError):  # an operator may be deleting it too
                for name in disk.listdir(path):
                    disk.unlink(layout.join(path, name))
                disk.fsync_dir(path)
                disk.rmdir(path)


def _manifests(disk: Disk, partitions: str, infix: str) -> dict[str, Manifest]:
    paths = (layout.join(partitions, name) for name in disk.listdir(partitions) if infix in name)
    return {path: manifest for path in paths if (manifest := read_manifest(disk, path))}
