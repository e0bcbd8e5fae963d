"""Batches of exactly one event, encoded and read without the fixed cost of handling columns."""

import struct
from collections.abc import Sequence
from itertools import chain
from typing import ClassVar, Final

from msgspec import Struct

from chronosdb.wire.batch import HEAD_OF_ONE, NOW, RELATIVE, EventBatch, Row, encode_batch
from chronosdb.wire.limits import MAX_KEY_BYTES, MAX_MESSAGE_ID_BYTES, MAX_TIME_MS

_HEAD_BYTES: Final = HEAD_OF_ONE.size
#: Larger batches gain little from this module. The payload and meta limits are above this size.
_MAX_BYTES: Final = 16 * 1024


class SingleEvent(Struct, frozen=True, gc=False):
    """An encoded batch of one small event that is within all limits."""

    count: ClassVar[int] = 1
    blob: bytes
    #: The count, followed by the event's value in each fixed column.
    head: tuple[int, ...]
    message_id: bytes
    body: bytes


def encode_single(row: Row) -> bytes:
    """Encode a batch of one event. The result equals `encode_batch([row])`."""
    message_id, due_ms, key, meta, payload, flags, expires_ms = row
    if expires_ms is not None or flags > RELATIVE:
        return encode_batch([row])
    head = HEAD_OF_ONE.pack(1, due_ms, len(payload), len(meta), len(key), len(message_id), flags)
    return b"".join((head, message_id, key, meta, payload))


def single_event(blob: bytes | memoryview) -> SingleEvent | None:
    """Parse a valid batch of one small event without an expiry; return None for anything else."""
    size = len(blob)
    if not _HEAD_BYTES < size <= _MAX_BYTES:
        return None
    count, due_ms, payload_len, meta_len, key_len, id_len, flags = head = HEAD_OF_ONE.unpack_from(
        blob
    )
    body_at = _HEAD_BYTES + id_len
    if count != 1 or flags > RELATIVE or body_at + key_len + meta_len + payload_len != size:
        return None
    if not 0 < id_len <= MAX_MESSAGE_ID_BYTES or key_len > MAX_KEY_BYTES or due_ms > MAX_TIME_MS:
        return None
    blob = bytes(blob)
    return SingleEvent(blob, head, blob[_HEAD_BYTES:body_at], blob[body_at:])


def join_events(events: Sequence[SingleEvent], now_ms: int) -> EventBatch:
    """Combine single events into one batch, replacing the due time NOW with `now_ms`."""
    n = len(events)
    if n == 1 and events[0].head[1] != NOW:
        return EventBatch(events[0].blob)
    _, dues, *others = zip(*[event.head for event in events], strict=True)
    if NOW in dues:
        dues = tuple(now_ms if due_ms == NOW else due_ms for due_ms in dues)
    columns = struct.pack(f"<I{n}q{2 * n}I{n}H{2 * n}B", n, *dues, *chain(*others))
    ids = [event.message_id for event in events]
    bodies = [event.body for event in events]
    return EventBatch(b"".join((columns, *ids, *bodies)))
