"""The events that every piece publishes: 256 random bytes each, a random id, a due time."""

import os
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from chronosdb.client import Event
from chronosdb.wire.batch import NOW, encode_columns

PAYLOAD_BYTES: Final = 256
#: The bytes that a consumer receives per event: payload and id.
EVENT_BYTES: Final = PAYLOAD_BYTES + 16
#: This many events take 350 MB of log, over five times the default `record_cache`.
BEYOND_CACHE: Final = 1_200_000
HOUR_MS: Final = 3_600_000

#: Generated in advance, so that generation is not measured.
_PAYLOADS: Final = [os.urandom(PAYLOAD_BYTES) for _ in range(1009)]

#: Odd, so that multiplying by it modulo 2**63 permutes the numbers: unique ids in random order.
_SCATTER: Final = 0x9E37_79B9_7F4A_7C15


@dataclass(frozen=True, slots=True)
class Load:
    """A specification of the events to publish and their batching."""

    topic: str
    count: int
    #: Due times are random within `span_ms` after this epoch ms. None means due immediately.
    due_ms: int | None
    span_ms: int = 1
    #: The first event number, so that a second load can continue after the first.
    first: int = 0
    #: Events per request, and requests in flight at one time.
    batch: int = 1000
    callers: int = 8
    #: Event n is due n % windows hours later than `due_ms` and `span_ms` say.
    windows: int = 1
    #: The partition count with which the topic is created.
    partitions: int = 1
    #: The topic's replication and acks settings; None uses the node's default.
    replicas: int | None = None
    acks: str | None = None
    #: Shortens the payloads of `encoded_batches`.
    payload_bytes: int = PAYLOAD_BYTES

    def __post_init__(self) -> None:
        assert self.count > 0, "count must be positive"
        assert self.batch > 0, "batch must be positive"
        assert self.callers > 0, "callers must be positive"
        assert self.span_ms > 0, "span_ms must be positive"

    def edge_ids(self) -> list[str]:
        """Return the first id, and one id from each request that may have been stored last."""
        last = self.first + self.count - 1
        window = range(last, max(self.first, last - self.batch * self.callers), -self.batch)
        return _ids([self.first, *window])

    def message_ids(self, count: int) -> list[str]:
        """Return the ids of the first `count` events."""
        return _ids(range(self.first, self.first + min(count, self.count)))

    def batches(self) -> Iterator[list[Event]]:
        """Generate batches of events lazily, as an application would."""
        end = self.first + self.count
        for start in range(self.first, end, self.batch):
            numbers = range(start, min(start + self.batch, end))
            yield [
                Event(payload=payload(number), schedule_ts=due_ms, message_id=name)
                for number, due_ms, name in zip(
                    numbers, self.dues(numbers), _ids(numbers), strict=True
                )
            ]

    def encoded_batches(self) -> Iterator[bytes]:
        """Generate the same batches in wire format, without building an object per event."""
        end = self.first + self.count
        for start in range(self.first, end, self.batch):
            numbers = range(start, min(start + self.batch, end))
            yield encode_columns(
                ids=list(map(str.encode, _ids(numbers))),
                dues=[due_ms or NOW for due_ms in self.dues(numbers)],
                payloads=[payload(number)[: self.payload_bytes] for number in numbers],
                keys=(),
                metas=(),
                flags=(),
            )

    def dues(self, numbers: range) -> list[int] | list[None]:
        """Return the due times of the events with these numbers."""
        due_ms = self.due_ms
        span_ms = self.span_ms
        windows = self.windows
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
    """Return the random payload of an event number."""
    return _PAYLOADS[number % len(_PAYLOADS)]


def now_ms() -> int:
    """Return the wall clock time in epoch ms."""
    return time.time_ns() // 1_000_000


def pending(topic: str, count: int, first: int = 0) -> Load:
    """Return a load that is due in one to two hours, well after the measurement ends."""
    return Load(topic, count, now_ms() + HOUR_MS, HOUR_MS, first=first)
