"""The fences file, which stores the fencing epoch and status of each replica on this node.

A replica rejects leaders whose epoch is below its *fencing epoch*. The controller raises that epoch
during an election, and the node saves it before responding. An old leader therefore cannot commit
once enough replicas have responded.

The file also lists the replicas that this node hosts, so that a lost log is not mistaken for a new
one. A replica is marked *incomplete* if it lacks committed records. It is marked *unverified* if it
might, for example because the node was restored from an old disk snapshot.

An incomplete replica is also *overtaken* if it only lagged until retention had deleted what it
lacked. It has lost nothing that the others still have, so it must not count as a second bad disk.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from chronosdb.node.datadir.json_file import read_json_file
from chronosdb.node.replication.messages import Trust
from chronosdb.wal import Disk

_FORMAT: Final = 1


class _File(msgspec.Struct, frozen=True):
    format: int
    #: The fencing epochs. Every replica in this file is named by its partition's directory.
    epochs: Mapping[str, int]
    #: The incomplete replicas.
    parts: frozenset[str]
    #: The replicas that this node hosts. Older files lack this, so each is added when it opens.
    held: frozenset[str] = frozenset()
    unverified: frozenset[str] = frozenset()
    #: The topic name of each held replica.
    topics: Mapping[str, str] = {}
    #: The overtaken ones of `parts`.
    overtaken: frozenset[str] = frozenset()


_DECODER: Final = msgspec.json.Decoder(_File)


class Fences:
    """The file of this node's fencing epochs. Callers must serialize its blocking writes."""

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
        """Whether the fences file exists on disk."""
        return self._disk.exists(self._path)

    @property
    def topics(self) -> Mapping[str, str]:
        """The topic name of each replica on this node, keyed by the replica's directory name."""
        return self._file.topics

    def trust(self, name: str) -> Trust:
        """Return how far an election can rely on a replica."""
        if name in self._file.overtaken:
            return Trust.UNVERIFIED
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

    def mark_held(self, topics: Mapping[str, str]) -> None:
        """Durably record that this node hosts the given replicas. May raise DiskFull."""
        self._write(held=self._file.held.union(topics), topics={**self.topics, **topics})

    def persist_epochs(self, wants: Mapping[str, int]) -> None:
        """Raise the fencing epochs of replicas. Durable on return.

        Raises:
            DiskFull: no epoch was raised.
        """
        raised = {name: epoch for name, epoch in wants.items() if epoch > self.epoch(name)}
        if raised:
            self._write(epochs={**self._file.epochs, **raised})

    def mark_incomplete(self, *names: str) -> None:
        """Note that replicas have lost records. Durable on return; may raise DiskFull."""
        file = self._file
        if not (file.parts - file.overtaken).issuperset(names):
            self._write(parts=file.parts.union(names), overtaken=file.overtaken.difference(names))

    def mark_overtaken(self, name: str) -> None:
        """Note that a lagging replica must be copied anew. Durable on return; may raise DiskFull."""
        if not self.is_incomplete(name):
            self._write(parts=self._file.parts | {name}, overtaken=self._file.overtaken | {name})

    def mark_unverified(self, names: Collection[str]) -> None:
        """Durably mark the named replicas as possibly missing records. May raise DiskFull."""
        if not self._file.unverified.issuperset(names):
            self._write(unverified=self._file.unverified.union(names))

    def mark_complete(self, name: str) -> None:
        """Note that a replica has caught up. Durable on return; may raise DiskFull."""
        file = self._file
        self._write(
            parts=file.parts - {name},
            unverified=file.unverified - {name},
            overtaken=file.overtaken - {name},
        )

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
                overtaken=file.overtaken - {name},
            )

    def _write(self, **changed: Any) -> None:
        """Replace some fields of the file atomically, and only then adopt them in memory."""
        file = msgspec.structs.replace(self._file, **changed)
        self._disk.write_file_atomic(self._path, msgspec.json.encode(file, order="deterministic"))
        self._file = file


def _read(disk: Disk, path: str) -> _File:
    return read_json_file(disk, path, _DECODER, _FORMAT) or _File(_FORMAT, {}, frozenset())
