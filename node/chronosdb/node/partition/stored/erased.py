"""Erased events: how readers see them, and how they are stored once their bytes are gone.

An erased event keeps its offset, position, id, key and times. Readers get it with the ERASED flag and
without headers and payload. In the log it has the flag, and zeros in place of both.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable
from typing import TypeVar

import numpy as np
from msgspec.structs import replace

from chronosdb.node.partition.stored.due import Int64s
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice, page_of
from chronosdb.node.partition.stored.relay_records import Entry
from chronosdb.sched import PendingSet
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.batch import ERASED
from chronosdb.wire.effects import CHANGES
from chronosdb.wire.letters import SUFFIX

E = TypeVar("E", bound=Entry)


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


def flagged(batch: EventBatch) -> list[int]:
    """Return the indices of the events that were stored with the ERASED flag."""
    return [i for i, flags in enumerate(batch.flags) if flags & ERASED == ERASED]


def rows_of_keys(batch: EventBatch, topic: str, digests: Container[bytes]) -> list[int]:
    """Return the indices of the events of a topic whose `key_digest` is among `digests`."""
    return [i for i, key in enumerate(batch.keys()) if key and key_digest(topic, key) in digests]


def without_keys(entry: E, digests: Container[bytes]) -> E:
    """Return an outbox entry in which the publishes of some keys are blanked."""
    if not entry.verbs:
        return entry
    batch = EventBatch(entry.batch)
    rows = rows_of_keys(batch, entry.target.topic, digests)
    rows = [i for i in rows if entry.verbs[i] not in CHANGES]
    return replace(entry, batch=batch.blanked(rows)) if rows else entry


def key_digest(topic: str, key: bytes) -> bytes:
    """Identify a key of a topic or of its dead-letter topic, for the logs of other topics."""
    return hashlib.blake2b(
        topic.removesuffix(SUFFIX).encode() + b"/" + key, digest_size=16
    ).digest()
