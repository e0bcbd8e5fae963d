"""The identity of a partition: topic id and partition number."""

import re
from dataclasses import dataclass
from typing import Final

_DIRECTORY: Final = re.compile("([0-9]{1,18})-([0-9]{1,9})", re.ASCII)


@dataclass(frozen=True, slots=True)
class PartitionId:
    """A partition of a topic; the topic's id is never reused, its name may be."""

    topic: str
    topic_id: int
    partition: int

    @property
    def directory(self) -> str:
        """The name of the partition's directory."""
        return f"{self.topic_id}-{self.partition}"

    @property
    def log_id(self) -> bytes:
        """The id written into each segment, to detect a log in the wrong directory."""
        return self.topic_id.to_bytes(12, "big") + self.partition.to_bytes(4, "big")

    @classmethod
    def of_log_id(cls, log_id: bytes) -> PartitionId:
        """Parse the start of `log_id`, leaving the topic name empty."""
        return cls("", int.from_bytes(log_id[:12], "big"), int.from_bytes(log_id[12:16], "big"))

    @classmethod
    def of_directory(cls, name: str) -> PartitionId | None:
        """Parse a directory name, leaving the topic name empty. Return None if it is invalid."""
        match = _DIRECTORY.fullmatch(name)
        return None if match is None else cls("", int(match[1]), int(match[2]))
