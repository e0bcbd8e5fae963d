"""Reading and validating raw record bytes for replication between logs."""

from itertools import pairwise
from typing import TYPE_CHECKING

from chronosdb.wal.codec import body_bytes, decode
from chronosdb.wal.errors import BadCopy, CorruptRecord, UnreadableRecord
from chronosdb.wal.record import HEADER_BYTES, SEAL_KIND

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from chronosdb.wal.record import Point, Record


def read_whole_records(read: Callable[[int], bytes], lsn: int, stop: int, max_bytes: int) -> bytes:
    """Return whole records between `lsn` and `stop`: up to `max_bytes`, but at least one record.

    `read(n)` returns n bytes at `lsn`. Corruption after the first record shortens the result.

    Raises:
        CorruptRecord: the first record is not valid.
    """
    try:
        data = read(min(max(max_bytes, HEADER_BYTES), stop - lsn))
    except UnreadableRecord:
        data = read(HEADER_BYTES)
    first = HEADER_BYTES + body_bytes(data[:HEADER_BYTES], lsn, stop - lsn)
    if first > len(data):
        data = read(first)
    end = lsn
    try:
        for record in scan_bytes(data, lsn):
            end = record.next_lsn
    except CorruptRecord:
        if end == lsn:
            raise
    return data[: end - lsn]


def records_in(raw: bytes, point: Point, epoch: int) -> list[Record]:
    """Decode replicated bytes into records, checking that they continue the local log.

    Raises:
        BadCopy: the records are incomplete, corrupt or do not continue the log.
    """
    records: list[Record] = []
    try:
        for record in scan_bytes(raw, point.lsn, point):
            if record.epoch < epoch:
                raise BadCopy(
                    f"the record at lsn {record.lsn} has epoch {record.epoch}, but follows epoch "
                    f"{epoch}; leader epochs must not decrease"
                )
            epoch = record.epoch
            records.append(record)
    except CorruptRecord as error:
        raise BadCopy(f"cannot append replicated records at lsn {point.lsn}: {error}") from error
    return records


def scan_bytes(data: bytes, lsn: int, point: Point | None = None) -> Iterator[Record]:
    """Yield the consecutive records in `data`, which starts at `lsn`.

    Raises:
        CorruptRecord: iteration reached an incomplete or invalid record.
    """
    at = 0
    while at < len(data):
        header = data[at : at + HEADER_BYTES]
        start = at + HEADER_BYTES
        stop = start + body_bytes(header, lsn + at, len(data) - at)
        record = decode(header, data[start:stop], lsn + at)
        at = stop
        if point is not None and (why := point.mismatch(record)):
            raise CorruptRecord(record.lsn, why)
        yield record
        if at < len(data):
            point = record.end


def journal_cuts(records: Sequence[Record], max_bytes: int) -> list[int]:
    """Divide records into parts that a journal takes in one commit each; return where those end.

    A part exceeds `max_bytes` only if it is one record. A record that begins a segment is alone.
    Return none if the records take hardly more syncs when they are written as `next_piece` says.
    """
    cuts = []
    start = records[0].lsn
    for before, record in pairwise(records):
        if record.next_lsn - start > max_bytes or SEAL_KIND in (before.kind, record.kind):
            cuts.append(start := record.lsn)
    cuts.append(records[-1].next_lsn)
    syncs = len({record.synced_lsn for record in records})
    return cuts if syncs > 2 * len(cuts) else []


def next_piece(records: Sequence[Record], first: int, max_bytes: int, synced_lsn: int) -> int:
    """Choose the records for the next disk write; return the index after the last one.

    The write starts at index `first`. Its size is limited to `max_bytes`.

    Each record's header claims that the log is synced up to some LSN. The write stops before a
    record whose claim is not yet true on this replica. Otherwise, crash recovery would mistake a
    torn write for corruption. It also stops before a record that begins a new segment.
    """
    stop = records[first].lsn + max_bytes
    end = first
    while (
        end < len(records)
        and records[end].next_lsn <= stop
        and records[end].synced_lsn <= synced_lsn
        and (end == first or records[end].kind != SEAL_KIND)
    ):
        end += 1
    return end
