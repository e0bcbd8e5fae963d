"""Holds events in NumPy arrays, one row per event, so that they can be reordered quickly.

A row has two parts: a fixed-width index entry, and the event's body as a `bytes` object.
"""

import struct
from collections.abc import Sequence
from functools import cache
from io import BytesIO
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.page import COUNT_BYTES, ROW_BYTES, Page
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import EXPIRES

#: One entry per row, as 64-bit words.
Entries = NDArray[np.uint64]
Bodies = NDArray[np.object_]

WORD_BYTES: Final = 8
#: The fixed columns of an EventBatch, in their order.
_BATCH_COLUMNS: Final = (
    ("due", "<i8"),
    ("payload_len", "<u4"),
    ("meta_len", "<u4"),
    ("key_len", "<u2"),
    ("id_len", "u1"),
    ("flags", "u1"),
)
_FIELDS: Final = (
    # The checksum of all other words of the entry.
    ("check", "<u8"),
    # The sort key. It differs from `due` only for an event that was rescheduled, then carried.
    ("sort_ms", "<i8"),
    ("offset", "<i8"),
    ("published_ms", "<i8"),
    # The lsn of the body in the log, or minus the position of its copy in the index file.
    ("body_at", "<i8"),
    *_BATCH_COLUMNS,
    ("body_crc", "<u4"),
)
#: Words before the message id, which is padded with zeros to the width of the longest.
FIXED_WORDS: Final = np.dtype(list(_FIELDS)).itemsize // WORD_BYTES
_EXPIRY_BYTES: Final = 8
#: The fields of an entry that `body_of` needs.
_BODY_FIELDS: Final = struct.Struct("<16xq8xq8xIIHxBI")


class Rows(NamedTuple):
    """Events as two parallel arrays: fixed-width index entries and variable-length bodies."""

    entries: Entries
    bodies: Bodies

    @classmethod
    def of(cls, page: Page) -> Rows:
        """Convert a batch of events to rows, each with an index entry and a body.

        Fields that the batch does not supply, such as the event's offset, are left at zero.
        """
        batch = page.batch
        id_len = np.frombuffer(batch.id_len, np.uint8)
        longest = int(id_len.max())
        entries = np.zeros((batch.count, FIXED_WORDS - (-longest // WORD_BYTES)), np.uint64)
        named = fields(entries)
        for name, kind in _BATCH_COLUMNS:
            named[name] = np.frombuffer(getattr(batch, name), kind)
        named["published_ms"] = page.published_ms
        ids_at = COUNT_BYTES + ROW_BYTES * batch.count
        ids = np.frombuffer(batch.blob, np.uint8, int(id_len.sum()), ids_at)
        if len(ids) == longest * batch.count:
            named["id"][:, :longest] = ids.reshape(-1, longest)
        else:
            named["id"][_id_mask(named)] = ids
        bodies = split(batch.blob[ids_at + len(ids) :], body_sizes(named).tolist())
        return cls(entries, as_bodies(bodies))

    @classmethod
    def joined(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate arrays of events, padding message ids to the length of the longest."""
        if len(parts) == 1:
            return parts[0]
        words = max((part.entries.shape[1] for part in parts), default=FIXED_WORDS + 1)
        entries = np.zeros((sum(len(part.bodies) for part in parts), words), np.uint64)
        bodies = np.empty(len(entries), np.object_)
        at = 0
        for part in parts:
            count, width = part.entries.shape
            entries[at : at + count, :width] = part.entries
            bodies[at : at + count] = part.bodies
            at += count
        return cls(entries, bodies)

    def take(self, indices: Int64s) -> Rows:
        """Return the index entries and bodies of the events at `indices`."""
        return Rows(self.entries.take(indices, axis=0), self.bodies.take(indices))

    def page(self) -> Page:
        """Encode these events as one `EventBatch`, paired with their publish times."""
        named = fields(self.entries)
        columns = {name: named[name].tobytes() for name, _ in _BATCH_COLUMNS}
        id_len = columns["id_len"]
        uniform = id_len.count(id_len[0]) == len(id_len)
        ids = named["id"][:, : id_len[0]] if uniform else named["id"][_id_mask(named)]
        head = [len(named).to_bytes(COUNT_BYTES, "little"), *columns.values(), ids.tobytes()]
        blob = b"".join(head + self.bodies.tolist())
        return Page(EventBatch(blob), named["published_ms"].copy())


def fields(entries: Entries) -> NDArray[Any]:
    """Return raw index entries as a NumPy structured array, without copying them."""
    return entries.view(_entry_type(entries.shape[1]))[:, 0]


def body_sizes(named: NDArray[Any]) -> Int64s:
    """Return the size of each entry's body: expiry, key, headers and payload."""
    sizes: Int64s = named["payload_len"].astype(np.int64)
    sizes += named["meta_len"]
    sizes += named["key_len"]
    sizes += (named["flags"] & EXPIRES) * (_EXPIRY_BYTES // EXPIRES)
    return sizes


def body_of(entry: Entries) -> tuple[int, int, int, int]:
    """Return a single entry's offset, and the place, size and checksum of its body."""
    offset, body_at, payload, meta, key, flags, body_crc = _BODY_FIELDS.unpack_from(entry.data)
    return offset, body_at, payload + meta + key + _EXPIRY_BYTES * bool(flags & EXPIRES), body_crc


def split(data: bytes | memoryview, sizes: list[int]) -> list[bytes]:
    """Cut `data` into consecutive pieces of the given sizes."""
    return list(map(BytesIO(data).read, sizes))


def as_bodies(bodies: list[bytes]) -> Bodies:
    """Wrap a list of event bodies in a NumPy object array."""
    return np.fromiter(bodies, np.object_, len(bodies))


@cache
def _entry_type(words: int) -> np.dtype[Any]:
    return np.dtype([*_FIELDS, ("id", "u1", ((words - FIXED_WORDS) * WORD_BYTES,))])


def _id_mask(named: NDArray[Any]) -> NDArray[np.bool_]:
    """Mark the bytes of the id field that are not padding."""
    mask: NDArray[np.bool_] = np.arange(named["id"].shape[1]) < named["id_len"][:, None]
    return mask
