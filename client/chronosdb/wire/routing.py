"""Routing of events to partitions. docs/protocol.md has test vectors."""

from __future__ import annotations

import zlib


def partition_for(key: bytes | None, message_id: bytes, partitions: int) -> int:
    """Return the CRC-32 of the key, or of the id if there is no key, modulo `partitions`."""
    return zlib.crc32(key if key is not None else message_id) % partitions
