"""Building the columnar `Deliver` frames that send stored events to consumers."""

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import numpy as np
from msgspec import Struct

from chronosdb.node.partition.stored.due import FEW, Due, Int64s
from chronosdb.node.partition.stored.expiry import ExpiryFilter
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.reader import Slice, Stored
from chronosdb.sched import Grant, Visible
from chronosdb.wire import BatchBuilder
from chronosdb.wire.messages import Deliver

#: A frame is closed when it has grown past this; one event may be larger.
FRAME_BYTES: Final = 1024 * 1024

#: The positions, offsets, publish times and attempts of a few events, which need no numpy.
_COLUMNS: Final = [struct.Struct(f"<{3 * n}q{n}H") for n in range(FEW + 1)]

#: The index of a slice's first event among the granted events, and the slice.
_Piece = tuple[int, Slice]


class Loaded(Struct):
    """The events of a planned delivery that are already in memory and can be sent now."""

    #: The offsets and due times of at least these events.
    due: Due
    slices: list[Slice]


class Delivery(Struct):
    """One frame of events to send to a consumer, with bookkeeping data for the sender."""

    frame: Deliver
    #: When its events were due.
    due_ms: Int64s
    #: The number of granted positions sent or skipped, up to and including this frame.
    upto: int


def positions_of(grants: Sequence[Grant], visible: Visible) -> Int64s:
    """Expand leased spans into one array of their events' delivery positions, in order."""
    return np.concatenate([visible.positions(start, stop) for start, stop, _ in grants])


def deliveries(
    loaded: Loaded,
    grants: Sequence[Grant],
    visible: Visible,
    *,
    subscription: int,
    partition: int,
    sent_ms: int,
    lease_ms: int,
    since_ms: int = 0,
    expiry: ExpiryFilter,
    frame_bytes: int = FRAME_BYTES,
) -> Iterable[Delivery]:
    """Lazily build delivery frames for the loaded events that pass the `expiry` filter.

    A few plain events, which is the usual delivery, take a fast path without numpy.
    """
    head = subscription, partition
    if (events := _few_plain_events(loaded.slices, frame_bytes)) is None:
        times_ms = sent_ms, lease_ms, since_ms
        return _deliveries(
            loaded, grants, visible, head, times_ms, expiry=expiry, frame_bytes=frame_bytes
        )
    expiry.done = n = len(events)
    due_ms = loaded.due.due_ms[:n]
    if n == 1:
        [(stored, row)] = events
        last_ms = due_ms.item(0)
        numbers = grants[0].start, loaded.due.offsets.item(0), stored.published_at(row)
        packed = _COLUMNS[1].pack(*numbers, grants[0].attempt)
        batch = stored.batch.one(row, last_ms)
    else:
        granted = ((at, one.attempt) for one in grants for at in visible.each(one.start, one.stop))
        positions, attempts = zip(*islice(granted, n), strict=True)
        published = [stored.published_at(row) for stored, row in events]
        packed = _COLUMNS[n].pack(*positions, *loaded.due.offsets[:n], *published, *attempts)
        builder = BatchBuilder()
        for stored, start, stop in loaded.slices:
            builder.add(stored.batch, start, stop)
        batch = builder.build(due_ms.tobytes())
        last_ms = max(due_ms.tolist())
    view = memoryview(packed)
    columns = view[: 8 * n], view[8 * n : 16 * n], view[16 * n : 24 * n], view[24 * n :]
    frame = Deliver(*head, max(sent_ms, last_ms), lease_ms, *columns, memoryview(batch), since_ms)
    return (Delivery(frame, due_ms, n),)


def _few_plain_events(
    slices: Sequence[Slice], frame_bytes: int
) -> list[tuple[Stored | Page, int]] | None:
    """Return each event's batch and row, if they are few, need no filter and fit one frame."""
    if len(slices) > FEW:
        return None
    events = []
    for stored, start, stop in slices:
        batch = stored.batch
        if stop - start > 1 or batch.expiry_len or batch.has_targeted:
            return None
        if len(slices) > 1 and len(batch.blob) > frame_bytes // FEW:
            return None
        events.append((stored, start))
    return events


def _deliveries(
    loaded: Loaded,
    grants: Sequence[Grant],
    visible: Visible,
    head: tuple[int, int],
    times_ms: tuple[int, int, int],
    *,
    expiry: ExpiryFilter,
    frame_bytes: int,
) -> Iterator[Delivery]:
    """Build frames for any number of events. This is the general path of `deliveries`."""
    (subscription, partition) = head
    (sent_ms, lease_ms, since_ms) = times_ms
    positions = positions_of(grants, visible)
    due_ms, offsets = loaded.due
    attempts = np.repeat(
        np.array([g.attempt for g in grants], dtype=np.uint16),
        [visible.count(g.start, g.stop) for g in grants],
    )
    for pieces in _frames(expiry.pieces(loaded.slices), frame_bytes):
        builder = BatchBuilder()
        for _, piece in pieces:
            builder.add(piece.stored.batch, piece.start, piece.stop)
        rows = _rows(pieces, builder.count)
        last, piece = pieces[-1]
        yield Delivery(
            Deliver(
                subscription=subscription,
                partition=partition,
                # An event must not appear early after the clock stepped back (I3).
                sent_ms=max(sent_ms, int(due_ms[rows].max())),
                lease_ms=lease_ms,
                positions=memoryview(positions[rows].tobytes()),
                offsets=memoryview(offsets[rows].tobytes()),
                published=memoryview(_published(pieces)),
                attempts=memoryview(attempts[rows].tobytes()),
                batch=memoryview(builder.build(due_ms[rows].tobytes())),
                since_ms=since_ms,
            ),
            due_ms[rows],
            last + piece.stop - piece.start,
        )


def _rows(pieces: Sequence[_Piece], count: int) -> slice | Int64s:
    """Return the array indices that `pieces` cover, as a `slice` if they are contiguous."""
    first = pieces[0][0]
    (last, piece) = pieces[-1]
    stop = last + piece.stop - piece.start
    if stop - first == count:
        return slice(first, stop)
    return np.concatenate([np.arange(at, at + p.stop - p.start) for at, p in pieces])


def _frames(pieces: Iterator[_Piece], frame_bytes: int) -> Iterator[list[_Piece]]:
    """Group ranges of events into delivery frames of about `frame_bytes` each."""
    frame: list[_Piece] = []
    nbytes = 0
    for at, whole in pieces:
        for piece, size in _bounded(whole, frame_bytes):
            frame.append((at + piece.start - whole.start, piece))
            nbytes += size
            if nbytes >= frame_bytes:
                yield frame
                frame = []
                nbytes = 0
    if frame:
        yield frame


def _bounded(piece: Slice, frame_bytes: int) -> Iterable[tuple[Slice, int]]:
    """Split a range of events into parts that fit a frame, each paired with its size in bytes."""
    stored, first, last = piece
    ends = stored.batch.body_ends
    size = ends[last] - ends[first]
    return ((piece, size),) if size <= frame_bytes else _cut(piece, ends, frame_bytes)


def _cut(piece: Slice, ends: Sequence[int], frame_bytes: int) -> Iterator[tuple[Slice, int]]:
    start = piece.start
    while start < piece.stop:
        stop = start + 1
        while stop < piece.stop and ends[stop + 1] - ends[start] <= frame_bytes:
            stop += 1
        yield Slice(piece.stored, start, stop), ends[stop] - ends[start]
        start = stop


def _published(pieces: Sequence[_Piece]) -> bytes:
    return b"".join([stored.published_column(start, stop) for _, (stored, start, stop) in pieces])
