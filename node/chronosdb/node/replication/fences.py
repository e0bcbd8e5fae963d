"""The fences file: durable facts about this node's replicas, replaced atomically.

A replica rejects leaders below its *fencing epoch*. The epoch is persisted before it is confirmed,
so an old leader cannot commit once enough replicas are fenced.

The file also lists the replicas that are *incomplete* (lack committed records), *unverified* (may
have been rolled back) and *held*, which distinguishes a lost replica from a new one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.replication.messages import Trust
from chronosdb.wal import Disk

_FORMAT: Final = 1


class _File(msgspec.Struct, frozen=True):
    format: int
    #: By directory name of the partition.
    epochs: Mapping[str, int]
    #: The incomplete replicas.
    parts: frozenset[str]
    #: Missing in older files; each replica is added when it is opened.
    held: frozenset[str] = frozenset()
    unverified: frozenset[str] = frozenset()
    #: The topic name of each held replica.
    topics: Mapping[str, str] = {}


_DECODER: Final = msgspec.json.Decoder(_File)


class Fences:
    """One node's fences file. Writes block, and callers must serialize them."""

    def __init__(self, disk: Disk, path: str) -> None:
        """Load the fences file, if it exists.

        Raises:
            ConfigError: the file cannot be read.
        """
        self._disk = disk
        self._path = path
        #: Invariant: equal to the content on disk.
        self._file = _read(disk, path)

    @property
    def exists(self) -> bool:
        """Whether the file is on disk."""
        return self._disk.exists(self._path)

    @property
    def topics(self) -> Mapping[str, str]:
        """The topic name of each held replica, by directory name."""
        return self._file.topics

    def trust(self, name: str) -> Trust:
        """Return how far an election can rely on a replica."""
        if self.is_incomplete(name):
            return Trust.INCOMPLETE
        return Trust.UNVERIFIED if name in self._file.unverified else Trust.WITNESS

    def epoch(self, name: str) -> int:
        """Return a replica's fencing epoch, or 0 if it was never fenced."""
        return self._file.epochs.get(name, 0)

    def is_incomplete(self, name: str) -> bool:
        """Return whether a replica is known to lack committed records."""
        return name in self._file.parts

    def was_held(self, name: str) -> bool:
        """Return whether this node has held a replica, and so may have acknowledged records."""
        return name in self._file.held

    def hold(self, topics: Mapping[str, str]) -> None:
        """Record replicas as held, with their topic names. Durable on return; raises DiskFull."""
        self._write(held=self._file.held.union(topics), topics={**self.topics, **topics})

    def persist_epochs(self, wants: Mapping[str, int]) -> None:
        """Raise the fencing epochs of replicas. Durable on return.

        Raises:
            DiskFull: no epoch was raised.
        """
        raised = {name: epoch for name, epoch in wants.items() if epoch > self.epoch(name)}
        if raised:
            self._write(epochs={**self._file.epochs, **raised})

    def mark_incomplete(self, name: str) -> None:
        """Note that a replica has lost records. Durable on return; raises DiskFull."""
        if not self.is_incomplete(name):
            self._write(parts=self._file.parts | {name})

    def mark_unverified(self, names: Collection[str]) -> None:
        """Note that replicas may have lost records. Durable on return; raises DiskFull."""
        if not self._file.unverified.issuperset(names):
            self._write(unverified=self._file.unverified.union(names))

    def mark_complete(self, name: str) -> None:
        """Note that a replica has caught up. Durable on return; raises DiskFull."""
        self._write(parts=self._file.parts - {name}, unverified=self._file.unverified - {name})

    def forget(self, name: str) -> None:
        """Remove the entries of a replica that this node no longer holds. Raises DiskFull."""
        file = self._file
        if name in file.epochs or self.trust(name) is not Trust.WITNESS or self.was_held(name):
            self._write(
                epochs={other: epoch for other, epoch in file.epochs.items() if other != name},
                topics={other: topic for other, topic in file.topics.items() if other != name},
                parts=file.parts - {name},
                held=file.held - {name},
                unverified=file.unverified - {name},
            )

    def _write(self, **changed: Any) -> None:
        file = msgspec.structs.replace(self._file, **changed)
        self._disk.write_file_atomic(self._path, msgspec.json.encode(file, order="deterministic"))
        self._file = file


def _read(disk: Disk, path: str) -> _File:
    return read_json_file(disk, path, _DECODER, _FORMAT) or _File(_FORMAT, {}, frozenset())
