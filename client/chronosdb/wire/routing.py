"""Routing of events to partitions. docs/protocol.md has test vectors."""

from __future__ import annotations

import zlib


def partition_for(key: bytes | None, message_id: bytes, partitions: int) -> int:
    """Choose an event's partition: CRC-32 of its key (or else its id) modulo `partitions`."""
    return zlib.crc32(key if key is not None else message_id) % partitions
