"""The events that every piece publishes: 256 random bytes each, a random id, a due time."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from chronosdb.client import Event
from chronosdb.wire.batch import NOW, encode_columns

PAYLOAD_BYTES: Final = 256
#: Payload and id: what a consumer gets of an event.
EVENT_BYTES: Final = PAYLOAD_BYTES + 16
#: So many events take 350 MB of log, over five times the default `record_cache`.
BEYOND_CACHE: Final = 1_200_000
HOUR_MS: Final = 3_600_000

#: Made before the clock runs: making them is not what is measured.
_PAYLOADS: Final = [os.urandom(PAYLOAD_BYTES) for _ in range(1009)]

#: Odd, so that multiplying by it modulo 2**63 permutes the numbers: unique ids in random order.
_SCATTER: Final = 0x9E37_79B9_7F4A_7C15


@dataclass(frozen=True, slots=True)
class Load:
    """Which events to publish, and how."""

    topic: str
    count: int
    #: Due at a random time of `span_ms` from here, epoch ms. None: due at once.
    due_ms: int | None
    span_ms: int = 1
    #: Number of the first event: a second load of a topic goes on where the first ended.
    first: int = 0
    #: Events per request, and requests in flight at one time.
    batch: int = 1000
    callers: int = 8
    #: Event n is due n % windows hours later than `due_ms` and `span_ms` say.
    windows: int = 1
    #: Of the topic, when it is made.
    partitions: int = 1
    #: Also of the topic; None: as the node likes.
    copies: int | None = None
    acks: str | None = None

    def __post_init__(self) -> None:
        assert self.count > 0, "a load of nothing"
        assert self.batch > 0, "batches of nothing"
        assert self.callers > 0, "somebody must publish"
        assert self.span_ms > 0, "a time range of nothing"

    def edge_ids(self) -> list[str]:
        """Ids of the first event, and of one in each request that may have been the last to be stored."""
        last = self.first + self.count - 1
        window = range(last, max(self.first, last - self.batch * self.callers), -self.batch)
        return _ids([self.first, *window])

    def message_ids(self, count: int) -> list[str]:
        """Ids of the first `count` events."""
        return _ids(range(self.first, self.first + min(count, self.count)))

    def batches(self) -> Iterator[list[Event]]:
        """The events, made as they are asked for, as an application would."""
        end = self.first + self.count
        for start in range(self.first, end, self.batch):
            numbers = range(start, min(start + self.batch, end))
            yield [
                Event(payload=payload(number), schedule_ts=due_ms, message_id=name)
                for number, due_ms, name in zip(
                    numbers, self._dues(numbers), _ids(numbers), strict=True
                )
            ]

    def encoded_batches(self) -> Iterator[bytes]:
        """Generate the same batches in wire format, without building an object per event."""
        end = self.first + self.count
        for start in range(self.first, end, self.batch):
            numbers = range(start, min(start + self.batch, end))
            yield encode_columns(
                ids=list(map(str.encode, _ids(numbers))),
                dues=[due_ms or NOW for due_ms in self._dues(numbers)],
                payloads=list(map(payload, numbers)),
                keys=(),
                metas=(),
                flags=(),
            )

    def _dues(self, numbers: range) -> list[int] | list[None]:
        due_ms, span_ms, windows = self.due_ms, self.span_ms, self.windows
        if due_ms is None:
            return [None] * len(numbers)
        # random.random() is several times cheaper than randrange().
        return [due_ms + n % windows * HOUR_MS + int(random.random() * span_ms) for n in numbers]


def scatter(number: int) -> int:
    """Map ascending numbers to unique 63-bit numbers in no order."""
    return number * _SCATTER & (2**63 - 1)


def message_id(number: int) -> str:
    """Return the id of the event with this number."""
    return scatter(number).to_bytes(8).hex()


def _ids(numbers: Sequence[int]) -> list[str]:
    return list(map(message_id, numbers))


def payload(number: int) -> bytes:
    """Random bytes."""
    return _PAYLOADS[number % len(_PAYLOADS)]


def now_ms() -> int:
    """The wall clock, epoch ms."""
    return time.time_ns() // 1_000_000


def pending(topic: str, count: int, first: int = 0) -> Load:
    """Events that will not be due before the measurement is over: in one to two hours."""
    return Load(topic, count, now_ms() + HOUR_MS, HOUR_MS, first=first)
