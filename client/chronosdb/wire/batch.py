"""The columnar encoding of a batch of events.

Publish frames, log records and delivery frames share this encoding, so the publisher encodes a
batch once and later stages only slice it.

Layout, little-endian, no padding (n = count)::

    count u32 | due i64[n] | payload_len u32[n] | meta_len u32[n] | key_len u16[n]
    | id_len u8[n] | flags u8[n] | ids | bodies          body = [expires i64] ‖ key ‖ meta ‖ payload

`due` is epoch ms, or NOW, which the leader replaces with the time of storage. A missing key or meta
has length 0. `meta` is a msgpack map. Flag bit 0 (RELATIVE) marks times computed from the time of
the call, which deduplication ignores. Flag bit 1 (EXPIRES) marks a body that starts with the expiry
time in epoch ms. Flag bit 7 (TARGETED), which only a node may set, marks a dead letter that is
retried for one consumer group. Bits 6 and 7 together (ERASED) mark an event that was erased.
"""

import struct
import sys
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, pairwise
from operator import add, attrgetter
from typing import Final, NamedTuple

from chronosdb.wire.errors import InvalidArgument, ProtocolError
from chronosdb.wire.event import check_expiry
from chronosdb.wire.limits import (
    MAX_BATCH_EVENTS,
    MAX_KEY_BYTES,
    MAX_MESSAGE_ID_BYTES,
    MAX_META_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_TIME_MS,
)
from chronosdb.wire.trace_headers import same_headers

if sys.byteorder != "little":  # pragma: no cover
    raise ImportError("ChronosDB requires a little-endian host")

NOW: Final = -(2**63)
RELATIVE: Final = 1
EXPIRES: Final = 2
TARGETED: Final = 0x80
#: An erased event is targeted at no group.
ERASED: Final = TARGETED | 0x40
_KNOWN_FLAGS: Final = bytes(range((RELATIVE | EXPIRES) + 1))

_COUNT_BYTES: Final = 4
#: Bytes of fixed columns per event: due 8, payload_len 4, meta_len 4, key_len 2, id_len 1, flags 1.
_ROW_BYTES: Final = 20
_EXPIRY_BYTES: Final = 8
#: The count and the fixed columns of a batch of one event.
HEAD_OF_ONE: Final = struct.Struct("<IqIIHBB")
_ONE_HEAD_BYTES: Final = HEAD_OF_ONE.size
#: Columns that all batches of one event share, to save allocations: one for each value of a byte,
#: and those for a missing meta or key.
_BYTE_COLUMNS: Final = [memoryview(bytes([value])) for value in range(256)]
_NO_META: Final = memoryview(bytes(4)).cast("I")
_NO_KEY: Final = memoryview(bytes(2)).cast("H")
_ID_LENGTHS: Final = bytes(range(1, MAX_MESSAGE_ID_BYTES + 1))
#: Most significant bytes that prove a time to be between 0 and MAX_TIME_MS.
_USUAL_TIMES: Final = bytes(range(MAX_TIME_MS >> 56))
#: Translation table from an event's flags to the length of its expiry field.
_EXPIRY_LEN: Final = bytes(_EXPIRY_BYTES if flags & EXPIRES else 0 for flags in range(256))


class Row(NamedTuple):
    """The raw fields of one event, as input for `encode_batch`."""

    message_id: bytes
    due_ms: int
    key: bytes
    meta: bytes
    payload: bytes
    #: The EXPIRES bit is derived from `expires_ms`.
    flags: int = 0
    expires_ms: int | None = None


def encode_batch(rows: Sequence[Row]) -> bytes:
    """Encode events, given as one `Row` of fields each, as a columnar batch.

    Raises:
        InvalidArgument: there are no rows, or more than MAX_BATCH_EVENTS.
    """
    if not 1 <= len(rows) <= MAX_BATCH_EVENTS:
        raise InvalidArgument(f"a batch holds 1 to {MAX_BATCH_EVENTS} events, not {len(rows)}")
    ids, dues, keys, metas, payloads, flags, expires = zip(*rows, strict=True)
    return encode_columns(
        ids=ids,
        dues=dues,
        keys=keys,
        metas=metas,
        payloads=payloads,
        flags=flags,
        expires=expires,
    )


def encode_columns(
    *,
    ids: Sequence[bytes],
    dues: Sequence[int],
    keys: Sequence[bytes],
    metas: Sequence[bytes],
    payloads: Sequence[bytes],
    flags: Sequence[int],
    expires: Sequence[int | None] = (),
) -> bytes:
    """Encode a batch from parallel sequences, one for each event field.

    `keys`, `metas`, `flags` and `expires` may be empty if no event uses them.
    """
    count = len(ids)
    assert 1 <= count <= MAX_BATCH_EVENTS
    assert count == len(dues) == len(payloads)
    assert {len(keys), len(metas), len(flags), len(expires)} <= {0, count}
    expiries: Sequence[bytes] = ()
    if expires:
        expiries = [_expiry(time) for time in expires]
        flags = [
            (flag & ~EXPIRES) | (EXPIRES if expiry else 0)
            for flag, expiry in zip(flags or bytes(count), expiries, strict=True)
        ]
    return b"".join(
        (
            count.to_bytes(_COUNT_BYTES, "little"),
            array("q", dues).tobytes(),
            array("I", list(map(len, payloads))).tobytes(),
            array("I", map(len, metas)).tobytes() if metas else bytes(4 * count),
            array("H", map(len, keys)).tobytes() if keys else bytes(2 * count),
            bytes(map(len, ids)),
            bytes(flags) or bytes(count),
            *ids,
            *_bodies(expiries, keys, metas, payloads),
        )
    )


def _expiry(expires_ms: int | None) -> bytes:
    return b"" if expires_ms is None else expires_ms.to_bytes(_EXPIRY_BYTES, "little", signed=True)


def _bodies(*columns: Sequence[bytes]) -> Iterable[bytes]:
    """Interleave per-field columns into event order, skipping columns that no event uses."""
    *others, payloads = columns
    filled = [column for column in others if column and any(column)]
    return chain.from_iterable(zip(*filled, payloads, strict=True)) if filled else payloads


class EventBatch:
    """A validated, read-only view of an encoded batch. Fields are copied only on access.

    Invariant: the length columns add up to the size of the blob, so no accessor reads past its end.
    """

    __slots__ = (
        "_bodies_at",
        "_body_columns",
        "_body_ends",
        "_id_ends",
        "_id_size",
        "_ids_at",
        "_payload_bytes",
        "blob",
        "count",
        "due",
        "expiry_len",
        "flags",
        "has_targeted",
        "id_len",
        "key_len",
        "meta_len",
        "payload_len",
    )

    def __init__(self, blob: bytes | memoryview) -> None:
        """Parse the encoded batch `blob`; raise ProtocolError if its lengths are inconsistent."""
        view = memoryview(blob)
        self.blob = view
        end = (len(view) >= _ONE_HEAD_BYTES and self._parse_one(view)) or self._parse(view)
        if end != len(view):
            raise ProtocolError(
                f"malformed batch: its field lengths add up to {end} bytes, but it has {len(view)}"
            )

    def _parse(self, view: memoryview) -> int:
        """Locate the columns, ids and bodies, and return the size that the lengths add up to."""
        self.count = n = int.from_bytes(view[:_COUNT_BYTES], "little")
        fixed_end = _COUNT_BYTES + n * _ROW_BYTES
        if not 1 <= n <= MAX_BATCH_EVENTS or fixed_end > len(view):
            raise ProtocolError(f"malformed batch: it claims {n} events in {len(view)} bytes")
        at = _COUNT_BYTES
        self.due = view[at : at + 8 * n].cast("q")
        self.payload_len = view[at + 8 * n : at + 12 * n].cast("I")
        self.meta_len = view[at + 12 * n : at + 16 * n].cast("I")
        self.key_len = view[at + 16 * n : at + 18 * n].cast("H")
        self.id_len = view[at + 18 * n : at + 19 * n]
        self.flags = view[at + 19 * n : at + 20 * n]
        self._ids_at = fixed_end
        self._id_ends: list[int] | None = None
        self._body_ends: list[int] | None = None
        #: The length columns of the bodies. Optional columns are omitted if all zero.
        self._body_columns: list[Iterable[int]] = [self.payload_len]
        flags = bytes(self.flags)
        #: Whether any event has the TARGETED flag, which is the high bit.
        self.has_targeted = not flags.isascii()
        lengths = flags.translate(_EXPIRY_LEN)
        #: One byte per event. Empty if no event expires, which keeps the common case fast.
        self.expiry_len = lengths if _EXPIRY_BYTES in lengths else b""
        #: The length shared by all ids, or 0 if their lengths differ.
        self._id_size = self.id_len[0] if bytes(self.id_len).count(self.id_len[0]) == n else 0
        self._bodies_at = fixed_end + (self._id_size * n or sum(self.id_len))
        self._payload_bytes = sum(self.payload_len)
        end = self._bodies_at + self._payload_bytes
        for column in (self.key_len, self.meta_len, self.expiry_len):
            # Counting zeros is 20 times faster than summing.
            if bytes(column).count(0) != memoryview(column).nbytes:
                self._body_columns.append(column)
                end += sum(column)
        return end

    def _parse_one(self, view: memoryview) -> int:
        """Do what `_parse` does, but faster, for a batch of one event without an expiry.

        Return 0 for any other batch.
        """
        head: tuple[int, ...] = HEAD_OF_ONE.unpack_from(view)
        count, _, payload_len, meta_len, key_len, id_len, flags = head
        if count != 1 or flags > RELATIVE:
            return 0
        self.count = 1
        self.due = view[4:12].cast("q")
        self.payload_len = view[12:16].cast("I")
        self.meta_len = view[16:20].cast("I") if meta_len else _NO_META
        self.key_len = view[20:22].cast("H") if key_len else _NO_KEY
        self.id_len = _BYTE_COLUMNS[id_len]
        self.flags = _BYTE_COLUMNS[flags]
        self.has_targeted = False
        self.expiry_len = b""
        self._body_columns = [self.payload_len]
        if key_len or meta_len:
            self._body_columns += (self.key_len, self.meta_len)
        self._payload_bytes = payload_len
        self._id_size = id_len
        self._ids_at = _ONE_HEAD_BYTES
        self._bodies_at = body_at = _ONE_HEAD_BYTES + id_len
        end = body_at + key_len + meta_len + payload_len
        self._id_ends = [_ONE_HEAD_BYTES, body_at]
        self._body_ends = [body_at, end]
        return end

    def check_limits(self, key_bytes: int = MAX_KEY_BYTES) -> None:
        """Validate a published batch before the leader accepts it.

        Raises:
            InvalidArgument: an id, key, meta, payload or time exceeds its limit, an event expires
                before it is due, or a flag is unknown.
        """
        if wrong := bytes(self.id_len).translate(None, _ID_LENGTHS):
            raise InvalidArgument(
                f"message_id is {wrong[0]} bytes; 1 to {MAX_MESSAGE_ID_BYTES} are allowed"
            )
        if len(self._body_columns) > 1:
            _at_most("key", self.key_len, key_bytes)
            _at_most("meta", self.meta_len, MAX_META_BYTES)
        if self._payload_bytes > MAX_PAYLOAD_BYTES:
            _at_most("payload", self.payload_len, MAX_PAYLOAD_BYTES)
        # Fast path: the most significant bytes usually prove that all times are in range.
        unusual = bytes(self.due)[7::8].translate(None, _USUAL_TIMES)
        if unusual and max(self.due) > MAX_TIME_MS:
            raise InvalidArgument(
                f"schedule_ts {max(self.due)} is after {MAX_TIME_MS} ms, the latest supported time"
            )
        if unknown := bytes(self.flags).translate(None, _KNOWN_FLAGS):
            raise InvalidArgument(
                f"event flags {unknown[0]:#x} have a bit that this version does not know"
            )
        self.check_expiries()

    def check_expiries(self) -> None:
        """Validate the expiry time of every event.

        Raises:
            InvalidArgument: an expiry is out of range or not after the due time.
        """
        for i, length in enumerate(self.expiry_len):
            if length:
                check_expiry(self.expires(i), self.due[i])

    @property
    def id_ends(self) -> list[int]:
        """Byte offsets of the message ids: id `i` spans `id_ends[i]` to `id_ends[i + 1]`."""
        if self._id_ends is None:
            self._id_ends = list(accumulate(self.id_len, initial=self._ids_at))
        return self._id_ends

    @property
    def body_ends(self) -> list[int]:
        """Byte offsets of event bodies: body `i` spans `body_ends[i]` to `body_ends[i + 1]`."""
        if self._body_ends is None:
            lengths, *others = self._body_columns
            for other in others:
                lengths = map(add, lengths, other)
            self._body_ends = list(accumulate(lengths, initial=self._bodies_at))
        return self._body_ends

    def ids(self) -> list[bytes]:
        """Return all message ids."""
        ids = bytes(self.blob[self._ids_at : self._bodies_at])
        if self.count == 1:
            return [ids]
        if self._id_size:
            return list(struct.unpack(f"{self._id_size}s" * self.count, ids))
        base = self._ids_at
        return [ids[start - base : stop - base] for start, stop in pairwise(self.id_ends)]

    def message_id(self, i: int) -> bytes:
        """Return the id of event `i`."""
        ends = self._id_ends or self.id_ends
        return bytes(self.blob[ends[i] : ends[i + 1]])

    def expires(self, i: int) -> int | None:
        """Return the expiry time of event `i` in epoch ms, or None if it never expires."""
        if not self.expiry_len or not self.expiry_len[i]:
            return None
        start = self.body_ends[i]
        return int.from_bytes(self.blob[start : start + _EXPIRY_BYTES], "little", signed=True)

    def key(self, i: int) -> bytes | None:
        """Return the key of event `i`, or None."""
        stop = self.body_ends[i + 1] - self.payload_len[i] - self.meta_len[i]
        return bytes(self.blob[stop - self.key_len[i] : stop]) or None

    def keys(self) -> list[bytes]:
        """Return the keys of all events; an event without one has an empty key."""
        starts: Iterable[int] = self.body_ends
        if self.expiry_len:
            starts = map(add, starts, self.expiry_len)
        blob = bytes(self.blob)
        return [blob[at : at + size] for at, size in zip(starts, self.key_len, strict=False)]

    def meta(self, i: int) -> bytes:
        """Return the encoded headers of event `i`; empty if it has none."""
        stop = self.body_ends[i + 1] - self.payload_len[i]
        return bytes(self.blob[stop - self.meta_len[i] : stop])

    def payload(self, i: int) -> bytes:
        """Return the payload of event `i`."""
        stop = (self._body_ends or self.body_ends)[i + 1]
        return bytes(self.blob[stop - self.payload_len[i] : stop])

    def body(self, i: int) -> memoryview:
        """Return the encoded expiry, key, meta and payload of event `i`."""
        return self.blob[self.body_ends[i] : self.body_ends[i + 1]]

    def with_due(self, due: bytes) -> EventBatch:
        """Return a copy of the batch with the due times `due` (packed little-endian i64)."""
        assert len(due) == 8 * self.count
        rest = self.blob[_COUNT_BYTES + len(due) :]
        return EventBatch(b"".join((self.blob[:_COUNT_BYTES], due, rest)))

    def blanked(self, rows: Iterable[int]) -> bytes:
        """Encode the batch with these events flagged ERASED, and zeros for their meta and payload."""
        blob = bytearray(self.blob)
        ends = self.body_ends
        for i in rows:
            blob[self._ids_at - self.count + i] |= ERASED
            nbytes = self.meta_len[i] + self.payload_len[i]
            blob[ends[i + 1] - nbytes : ends[i + 1]] = bytes(nbytes)
        return bytes(blob)

    def one(self, i: int, due_ms: int) -> bytes:
        """Encode event `i` as a batch of its own, with the due time `due_ms`."""
        if self.count == 1 and self.due[i] == due_ms:
            return bytes(self.blob)
        ids = self.id_ends
        bodies = self.body_ends
        blob = self.blob
        lengths = self.payload_len[i], self.meta_len[i], self.key_len[i], self.id_len[i]
        head = HEAD_OF_ONE.pack(1, due_ms, *lengths, self.flags[i])
        return b"".join((head, blob[ids[i] : ids[i + 1]], blob[bodies[i] : bodies[i + 1]]))

    def select(self, indices: Sequence[int]) -> EventBatch:
        """Return a new batch of the events at `indices`."""
        ids = self.id_ends
        bodies = self.body_ends
        blob = self.blob
        columns = (
            ("q", self.due),
            ("I", self.payload_len),
            ("I", self.meta_len),
            ("H", self.key_len),
            ("B", self.id_len),
            ("B", self.flags),
        )
        return EventBatch(
            b"".join(
                (
                    len(indices).to_bytes(_COUNT_BYTES, "little"),
                    *(array(kind, map(c.__getitem__, indices)).tobytes() for kind, c in columns),
                    *[blob[ids[i] : ids[i + 1]] for i in indices],
                    *[blob[bodies[i] : bodies[i + 1]] for i in indices],
                )
            )
        )

    def same_content(self, i: int, other: EventBatch, j: int) -> bool:
        """Return whether an event of this batch has the same content as one of another batch.

        Due and expiry times are ignored if either event was scheduled relative to "now", because
        publishing it again gives different times. So are trace headers, for the same reason.
        """
        if (self.flags[i] ^ other.flags[j]) & EXPIRES:
            return False
        relative = (self.flags[i] | other.flags[j]) & RELATIVE or NOW in {self.due[i], other.due[j]}
        times = (self.due[i], self.expires(i))
        theirs = (other.due[j], other.expires(j))
        return (bool(relative) or times == theirs) and self.same_body(i, other, j)

    def same_body(self, i: int, other: EventBatch, j: int) -> bool:
        """Return whether two events have the same key, payload and headers, whatever their times."""
        if (self.key(i), self.payload(i)) != (other.key(j), other.payload(j)):
            return False
        return same_headers(self.meta(i), other.meta(j))


#: The fixed-width columns, in wire order.
_COLUMNS: Final = tuple(
    attrgetter(name) for name in ("due", "payload_len", "meta_len", "key_len", "id_len", "flags")
)


class BatchBuilder:
    """A builder that concatenates slices of batches without decoding their events."""

    def __init__(self) -> None:
        self._slices: list[tuple[EventBatch, int, int]] = []
        self._ids: list[memoryview] = []
        self._bodies: list[memoryview] = []
        self.count = 0
        self.nbytes = _COUNT_BYTES

    def add(self, batch: EventBatch, start: int, stop: int) -> None:
        """Append events `start` … `stop` - 1 of `batch`."""
        blob = batch.blob
        ids = batch.id_ends
        bodies = batch.body_ends
        self._slices.append((batch, start, stop))
        self._ids.append(blob[ids[start] : ids[stop]])
        self._bodies.append(blob[bodies[start] : bodies[stop]])
        self.count += stop - start
        self.nbytes += (
            (stop - start) * _ROW_BYTES + ids[stop] - ids[start] + bodies[stop] - bodies[start]
        )

    def build(self, due: bytes | None = None) -> bytes:
        """Encode the batch. `due` (packed little-endian i64), if given, replaces the due times."""
        assert due is None or len(due) == 8 * self.count
        pieces: list[bytes | memoryview] = [self.count.to_bytes(_COUNT_BYTES, "little")]
        columns = _COLUMNS
        if due is not None:
            pieces.append(due)
            columns = _COLUMNS[1:]
        for column in columns:
            pieces += [column(batch)[start:stop] for batch, start, stop in self._slices]
        return b"".join((*pieces, *self._ids, *self._bodies))


def _at_most(name: str, lengths: memoryview[int], high: int) -> None:
    if (longest := max(lengths)) > high:
        raise InvalidArgument(f"{name} is {longest} bytes; 0 to {high} are allowed")
