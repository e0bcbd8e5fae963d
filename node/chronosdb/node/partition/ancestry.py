"""How a topic's partitions descend from those that it had before its splits."""

import zlib
from collections.abc import Iterator
from typing import NamedTuple

from chronosdb.raft import PastSplit, TopicInfo


class Ancestry(NamedTuple):
    """A topic's completed splits, oldest first, and the partition count that they have led to."""

    splits: tuple[PastSplit, ...] = ()
    partitions: int = 1

    @classmethod
    def of(cls, topic: TopicInfo) -> Ancestry:
        """Return a topic's ancestry."""
        return cls(topic.past_splits, topic.partitions)

    def is_offspring(self, partition: int) -> bool:
        """Tell whether a partition began with a copy of another's log."""
        return bool(self.splits) and partition >= self.splits[0].partitions

    def copied_lsn(self, partition: int) -> int:
        """Return where the log that a partition began with ended at the last split; 0 without one."""
        return self.splits[-1].lsns[partition % self.splits[-1].partitions] if self.splits else 0

    def with_copies(self, partition: int) -> range:
        """Return a partition, and all that began with a copy of its log."""
        counts = (split.partitions for split in self.splits if partition < split.partitions)
        step = next(counts, self.partitions)
        return range(partition, max(self.partitions, partition + 1), step)

    def shared_positions(self, partition: int, copy: int) -> int:
        """Return how many positions a partition had when one of its copies parted from it.

        From there on, the two give the same positions to different events.
        """
        return next(
            split.positions[partition]
            for split, count in self._steps()
            if partition < split.partitions and copy % count != partition
        )

    def published_in(self, partition: int, offset: int) -> int:
        """Return the partition in which an event was published, and which first had its offset."""
        for split in reversed(self.splits):
            if offset < split.offsets[parent := partition % split.partitions]:
                partition = parent
        return partition

    def fired_in(self, partition: int, position: int) -> int:
        """Return the partition in which an event fired, and which first had its position."""
        for split in reversed(self.splits):
            if position < split.positions[parent := partition % split.partitions]:
                partition = parent
        return partition

    def now_in(self, partition: int, name: bytes, offset: int = 0) -> int:
        """Return where an event is now that was once in `partition`.

        `name` is its key, or else its id. Without its `offset`, it is taken to precede all splits.
        """
        checksum = zlib.crc32(name)
        for split, count in self._steps():
            if checksum % split.partitions == partition and offset < split.offsets[partition]:
                partition = checksum % count
        return partition

    def _steps(self) -> Iterator[tuple[PastSplit, int]]:
        """Yield each split with the partition count that it led to."""
        counts = [*(split.partitions for split in self.splits), self.partitions]
        return zip(self.splits, counts[1:], strict=True)
