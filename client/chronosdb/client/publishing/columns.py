"""Conversion of events to the columnar form (one list per field) used in publish requests."""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, cast

from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.wire import Event, encode_columns
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.meta import encode_meta
from chronosdb.wire.routing import group_by_partition

#: Frame limits, exceeded only by a single large event. The node commits frame by frame, so larger
#: frames would only add latency.
FRAME_BYTES: Final = 1024 * 1024
FRAME_EVENTS: Final = 4096

#: Bytes of fixed columns per event (see `chronosdb.wire.batch`).
_ROW_BYTES: Final = 20
_EXPIRY_BYTES: Final = 8
#: The encoded fields, each with its value for an event that does not use it.
_DEFAULTS: Final = {
    "ids": b"",
    "dues": NOW,
    "payloads": b"",
    "keys": b"",
    "metas": b"",
    "flags": 0,
    "expires": None,
}


class Columns(NamedTuple):
    """Validated events as one list per field.

    Invariant: each list has one item per event, except that the list of an optional field is empty
    if no event uses the field.
    """

    message_ids: Sequence[str]
    ids: Sequence[bytes]
    dues: Sequence[int]
    payloads: Sequence[bytes]
    keys: Sequence[bytes]
    metas: Sequence[bytes]
    flags: Sequence[int]
    expires: Sequence[int | None]

    def by_partition(self, partitions: int) -> dict[int, list[int]]:
        """Group the event indices by partition, preserving their order."""
        if partitions == 1:
            return {0: list(range(len(self.ids)))}
        names = [key or name for key, name in zip(self.keys, self.ids, strict=False)]
        return group_by_partition(names or self.ids, partitions)

    @property
    def widest(self) -> int:
        """An upper bound on the encoded size in bytes of any one event."""
        columns = (self.payloads, self.keys, self.metas)
        longest = sum(max(map(len, column), default=0) for column in columns)
        return self._row_bytes + max(map(len, self.ids)) + longest

    def cut(self, indices: Sequence[int]) -> Iterator[Sequence[int]]:
        """Split a list of event indices into groups that each fit in one publish request."""
        if len(indices) <= FRAME_EVENTS and self._nbytes(indices) <= FRAME_BYTES:
            yield indices
            return
        weights = self._weights(indices)
        start = size = 0
        for at, weight in enumerate(weights):
            full = size + weight > FRAME_BYTES or at - start == FRAME_EVENTS
            if full and at > start:
                yield indices[start:at]
                start = at
                size = 0
            size += weight
        yield indices[start:]

    def encode(self, indices: Sequence[int]) -> bytes:
        """Encode the events at `indices` as a batch."""
        return encode_columns(
            ids=picked(self.ids, indices),
            dues=picked(self.dues, indices),
            payloads=picked(self.payloads, indices),
            keys=picked(self.keys, indices),
            metas=picked(self.metas, indices),
            flags=picked(self.flags, indices),
            expires=picked(self.expires, indices),
        )

    def _nbytes(self, indices: Sequence[int]) -> int:
        """Estimate the total encoded size in bytes of the events at `indices`."""
        lengths = (sum(map(len, column)) for column in self._variable(indices))
        return len(indices) * self._row_bytes + sum(lengths)

    def _weights(self, indices: Sequence[int]) -> list[int]:
        """Estimate each event's encoded size in bytes. The estimate may be slightly too high."""
        lengths = (map(len, column) for column in self._variable(indices))
        return [self._row_bytes + sum(one) for one in zip(*lengths, strict=True)]

    def _variable(self, indices: Sequence[int]) -> list[Sequence[bytes]]:
        """Return the selected events' variable-length fields: ids, payloads, keys and headers."""
        columns = (self.ids, self.payloads, self.keys, self.metas)
        return [picked(column, indices) for column in columns if column]

    @property
    def _row_bytes(self) -> int:
        return _ROW_BYTES + _EXPIRY_BYTES if self.expires else _ROW_BYTES


def encode_together(parts: Sequence[tuple[Columns, Sequence[int]]]) -> bytes:
    """Encode the events at the given indices of several `Columns` as one batch."""
    sources, selections = zip(*parts, strict=True)
    by_field = dict(zip(Columns._fields, zip(*sources, strict=True), strict=True))
    joined: dict[str, list[Any]] = {}
    for name, default in _DEFAULTS.items():
        columns = by_field[name]
        if not any(columns):
            joined[name] = []
            continue
        joined[name] = [
            column[index] if column else default
            for column, indices in zip(columns, selections, strict=True)
            for index in indices
        ]
    return encode_columns(**joined)


def check_events(events: Sequence[object]) -> None:
    """Raise TypeError if an item is not an Event."""
    for kind in set(map(type, events)):  # Check each distinct type once.
        if not issubclass(kind, Event):
            raise TypeError(
                f"events must be Event objects, such as Event(payload=b'…'), not {kind.__name__}"
            )


def columns_of(events: Sequence[Event], new_ids: IdGenerator) -> Columns:
    """Convert one or more events to columns, generating missing ids with `new_ids`.

    Raises:
        TypeError: an item is not an Event.
        InvalidArgument: an event's headers are invalid.
    """
    assert events, "events must not be empty"
    check_events(events)
    # One comprehension per column avoids a tuple per event.
    names = _named([event.message_id for event in events], new_ids)
    dues = [event.schedule_ts for event in events]
    keys = [event.key for event in events]
    metas = [event.meta for event in events]
    is_relative = [event.relative for event in events]
    expires = [event.expires_ts for event in events]
    timed = None not in dues
    any_relative = any(is_relative)
    return Columns(
        message_ids=names,
        ids=list(map(str.encode, names)),
        dues=cast("list[int]", dues) if timed else [NOW if due is None else due for due in dues],
        payloads=[event.payload for event in events],
        keys=[key or b"" for key in keys] if any(keys) else (),
        metas=[encode_meta(meta) for meta in metas] if any(metas) else (),
        flags=()
        if timed and not any_relative
        else [
            RELATIVE if relative or due is None else 0
            for due, relative in zip(dues, is_relative, strict=True)
        ],
        expires=() if expires.count(None) == len(expires) else expires,
    )


def _named(message_ids: Sequence[str | None], new_ids: IdGenerator) -> Sequence[str]:
    """Return the message ids, with a new one in place of each None."""
    missing = message_ids.count(None)
    if not missing:
        return cast("Sequence[str]", message_ids)
    fresh = iter(new_ids.take(missing))
    return [next(fresh) if name is None else name for name in message_ids]


def picked[T](column: Sequence[T], indices: Sequence[int]) -> Sequence[T]:
    """Return the items of a list at the given indices, which must be sorted.

    An empty list stands for a field that no event uses, and is returned unchanged.
    """
    if not column or len(indices) == len(column):
        return column
    return [column[i] for i in indices]
