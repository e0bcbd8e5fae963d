"""Erased events: how readers see them, and how they are stored once their bytes are gone.

An erased event keeps its offset, position, id, key and times. Readers get it with the ERASED flag and
without headers and payload. In the log it has the flag, and zeros in place of both.
"""

import hashlib
from collections.abc import Container, Iterable

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.page import COUNT_BYTES, ROW_BYTES, Page
from chronosdb.node.partition.stored.reader import Slice, page_of
from chronosdb.node.partition.stored.relay_records import Entry
from chronosdb.sched import PendingSet
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import ERASED
from chronosdb.wire.effects import CHANGES
from chronosdb.wire.letters import SUFFIX


def rows_among(members: PendingSet, offsets: Int64s) -> list[int]:
    """Return the indices of those `offsets` that are in `members`."""
    mask = members.filter(offsets)
    return list(range(len(offsets))) if mask is None else np.flatnonzero(mask).tolist()


def hide_in_pages(erased: PendingSet, offsets: Int64s, pages: Iterable[Page]) -> list[Page]:
    """Return pages of the events at `offsets`, without the contents of the erased ones."""
    shown = []
    at = 0
    for page in pages:
        rows = rows_among(erased, offsets[at : at + page.batch.count])
        shown.append(Page(_emptied(page.batch, set(rows)), page.published_ms) if rows else page)
        at += page.batch.count
    return shown


def hide_in_slices(erased: PendingSet, offsets: Int64s, slices: Iterable[Slice]) -> list[Slice]:
    """Like `hide_in_pages`, for ranges of events."""
    shown = []
    at = 0
    for piece in slices:
        own = offsets[at : at + piece.stop - piece.start]
        if rows_among(erased, own):
            [page] = hide_in_pages(erased, own, [page_of([piece])])
            shown.append(Slice(page, 0, len(own)))
        else:
            shown.append(piece)
        at += len(own)
    return shown


def _emptied(batch: EventBatch, rows: set[int]) -> EventBatch:
    """Copy a batch, leaving out the headers and payloads of the events at `rows`."""
    events = []
    for i in range(batch.count):
        event = Row(batch.message_id(i), batch.due[i], batch.key(i) or b"", b"", b"", ERASED)
        if i not in rows:
            event = Row(
                *event[:3], batch.meta(i), batch.payload(i), batch.flags[i], batch.expires(i)
            )
        events.append(event)
    return EventBatch(encode_batch(events))


def squeezed(batch: EventBatch, is_gone: NDArray[np.bool_]) -> bytes:
    """Encode a batch with some events erased, at the same size, and with all their zeros in one place.

    The last of those events gets the zeros as its payload. The others' bodies thus lie close together,
    and can be read from a packed segment without unpacking the zeros.
    """
    count = batch.count
    payload_len = np.array(batch.payload_len, "<u4")
    meta_len = np.array(batch.meta_len, "<u4")
    key_len = np.array(batch.key_len, np.int64)
    contents = payload_len.astype(np.int64) + meta_len
    sizes = (
        contents + key_len + (np.frombuffer(batch.expiry_len, np.uint8) if batch.expiry_len else 0)
    )
    gone = contents * is_gone
    bodies_at = len(batch.blob) - int(sizes.sum())
    is_kept = np.tile([True, False], count).repeat(np.column_stack((sizes - gone, gone)).ravel())
    bodies = np.frombuffer(batch.blob, np.uint8, offset=bodies_at)[is_kept].tobytes()
    last = int(np.flatnonzero(is_gone)[-1])
    zeros_at = int((sizes - gone)[: last + 1].sum())
    payload_len[is_gone] = 0
    meta_len[is_gone] = 0
    payload_len[last] = gone.sum()
    flags = np.array(batch.flags, np.uint8) | is_gone * np.uint8(ERASED)
    columns = batch.due, payload_len, meta_len, batch.key_len, batch.id_len, flags
    ids = batch.blob[COUNT_BYTES + ROW_BYTES * count : bodies_at]
    parts = bodies[:zeros_at], bytes(payload_len.item(last)), bodies[zeros_at:]
    return b"".join((batch.blob[:COUNT_BYTES], *map(bytes, columns), ids, *parts))


def flagged(batch: EventBatch) -> list[int]:
    """Return the indices of the events that were stored with the ERASED flag."""
    return [i for i, flags in enumerate(batch.flags) if flags & ERASED == ERASED]


def rows_of_keys(batch: EventBatch, topic: str, digests: Container[bytes]) -> list[int]:
    """Return the indices of the events of a topic whose `key_digest` is among `digests`."""
    return [i for i, key in enumerate(batch.keys()) if key and key_digest(topic, key) in digests]


def without_keys[E: Entry](entry: E, digests: Container[bytes]) -> E:
    """Return an outbox entry in which the publishes of some keys are blanked."""
    if not entry.verbs:
        return entry
    return without_publishes(
        entry, rows_of_keys(EventBatch(entry.batch), entry.target.topic, digests)
    )


def without_publishes[E: Entry](entry: E, rows: Iterable[int] | None = None) -> E:
    """Return an outbox entry in which the publishes among `rows`, or else all, are blanked."""
    rows = range(len(entry.verbs)) if rows is None else rows
    publishes = [i for i in rows if entry.verbs[i] not in CHANGES]
    return replace(entry, batch=EventBatch(entry.batch).blanked(publishes)) if publishes else entry


def key_digest(topic: str, key: bytes) -> bytes:
    """Identify a key of a topic or of its dead-letter topic, for the logs of other topics."""
    return hashlib.blake2b(
        topic.removesuffix(SUFFIX).encode() + b"/" + key, digest_size=16
    ).digest()
