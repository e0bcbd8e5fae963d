"""Routing of events to partitions. docs/protocol.md has test vectors."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable


def partition_for(key: bytes | None, message_id: bytes, partitions: int) -> int:
    """Choose an event's partition: CRC-32 of its key (or else its id) modulo `partitions`."""
    return zlib.crc32(key if key is not None else message_id) % partitions


def group_by_partition(names: Iterable[bytes], partitions: int) -> dict[int, list[int]]:
    """Group the indices of events by `partition_for`, given each one's key or else its id."""
    groups: defaultdict[int, list[int]] = defaultdict(list)
    for index, checksum in enumerate(map(zlib.crc32, names)):
        groups[checksum % partitions].append(index)
    return groups
