"""Storage for ChronosDB: a segmented write-ahead log, a disk interface and key-value views.

`Log` is the source of truth; a `KeyValue` view is derived from it. This package reads no clock,
starts no thread and treats record bodies as opaque. See README.md and FORMAT.md.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from chronosdb.wal.copying import scan_bytes
from chronosdb.wal.crc import crc32c
from chronosdb.wal.disk import Disk, File, Lock
from chronosdb.wal.errors import (
    BadCopy,
    CorruptRecord,
    DiskFull,
    Locked,
    LogClosed,
    LogCorrupt,
    LogFailed,
    LogMissing,
    OutOfFiles,
    OutOfRange,
    PartialRepair,
    TooLarge,
    UnreadableRecord,
    UnreadableTail,
    ViewsCorrupt,
    ViewsUnavailable,
    WalError,
    WrongLog,
)
from chronosdb.wal.journal import Journal
from chronosdb.wal.journal_replay import with_journal
from chronosdb.wal.kv import KeyValue
from chronosdb.wal.layout import DataDir
from chronosdb.wal.log import Log
from chronosdb.wal.memory_kv import MemoryKV
from chronosdb.wal.options import LogOptions
from chronosdb.wal.record import HEADER_BYTES, SEAL_KIND, Draft, Point, Record
from chronosdb.wal.recovery import Recovery
from chronosdb.wal.segment import SegmentInfo
from chronosdb.wal.segment_copy import Change, SegmentCopy
from chronosdb.wal.segment_reader import Gap
from chronosdb.wal.verify import Problem, VerifyReport, verify

if TYPE_CHECKING:
    from chronosdb.wal.level_kv import LevelKV
    from chronosdb.wal.os_disk import OsDisk
else:

    def __getattr__(name: str) -> object:
        # These need LevelDB and Linux. Importing them lazily lets in-memory nodes run anywhere.
        if name == "LevelKV":
            return import_module("chronosdb.wal.level_kv").LevelKV
        if name == "OsDisk":
            return import_module("chronosdb.wal.os_disk").OsDisk
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "HEADER_BYTES",
    "SEAL_KIND",
    "BadCopy",
    "Change",
    "CorruptRecord",
    "DataDir",
    "Disk",
    "DiskFull",
    "Draft",
    "File",
    "Gap",
    "Journal",
    "KeyValue",
    "LevelKV",
    "Lock",
    "Locked",
    "Log",
    "LogClosed",
    "LogCorrupt",
    "LogFailed",
    "LogMissing",
    "LogOptions",
    "MemoryKV",
    "OsDisk",
    "OutOfFiles",
    "OutOfRange",
    "PartialRepair",
    "Point",
    "Problem",
    "Record",
    "Recovery",
    "SegmentCopy",
    "SegmentInfo",
    "TooLarge",
    "UnreadableRecord",
    "UnreadableTail",
    "VerifyReport",
    "ViewsCorrupt",
    "ViewsUnavailable",
    "WalError",
    "WrongLog",
    "crc32c",
    "scan_bytes",
    "verify",
    "with_journal",
]
