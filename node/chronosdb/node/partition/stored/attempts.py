"""The body of an ATTEMPTS record: attempts that have ended, in a group that keeps a history."""

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from chronosdb.node.partition.stored.records import Kind
from chronosdb.wal import Draft, Record
from chronosdb.wire.messages import WorkerInfo

#: A row has an index into this. The order is stored on disk, and must never change.
ENDINGS: Final = (
    "succeeded",
    "failed",
    "retried",
    "started",
    "nacked",
    "timed_out",
    "interrupted",
    "crashed",
    "worker_lost",
    "unreported",
    "silent",
    "evicted",
    "ignored",
    "cancelled",
    "terminated",
    "expired",
)
CODES: Final = {name: code for code, name in enumerate(ENDINGS)}
#: The codes of the reasons for a repeat.
REASONS: Final = range(CODES["nacked"], CODES["evicted"] + 1)
NO_DURATION: Final = 2**32 - 1
ROW: Final = struct.Struct("<qHqIB?")


class Row(NamedTuple):
    """One attempt. `started_ms` is 0 if it is unknown, and is not a log time."""

    position: int
    attempt: int
    started_ms: int
    duration_ms: int
    ending: int
    #: Whether the worker has measured the times. Otherwise they are those of its lease.
    is_exact: bool


class Attempts(msgspec.Struct, frozen=True, array_like=True):
    """A group's attempts, as packed rows for each worker."""

    group: str
    by_worker: list[tuple[WorkerInfo | None, bytes]]

    def rows(self) -> Iterator[tuple[WorkerInfo | None, Row]]:
        """Yield each row with its worker."""
        for worker, packed in self.by_worker:
            for fields in ROW.iter_unpack(packed):
                yield worker, Row(*fields)


_decode: Final = msgspec.msgpack.Decoder(Attempts).decode


def pack(rows: Iterable[tuple[int, int, int, int, int, bool]]) -> bytes:
    """Encode rows."""
    return b"".join([ROW.pack(*row) for row in rows])


def draft(body: Attempts, ts_ms: int, epoch: int) -> Draft:
    """Build an ATTEMPTS record."""
    return Draft(Kind.ATTEMPTS, ts_ms, (msgspec.msgpack.encode(body),), epoch=epoch)


def read_attempts(record: Record) -> Attempts:
    """Decode an ATTEMPTS record."""
    return _decode(record.body)
