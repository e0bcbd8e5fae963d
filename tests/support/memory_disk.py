"""Re-exports of the in-memory disk of `chronosdb.testing`."""

from __future__ import annotations

from chronosdb.testing.memory_disk import MemoryDisk, MemoryFile, PowerCut

__all__ = ["MemoryDisk", "MemoryFile", "PowerCut"]
