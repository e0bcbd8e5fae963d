"""Re-exports of the in-memory disk of `chronosdb.testing`."""

from chronosdb.testing.memory_disk import MemoryDisk, MemoryFile, PowerCut

__all__ = ["MemoryDisk", "MemoryFile", "PowerCut"]
