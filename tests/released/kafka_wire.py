"""A few Kafka requests written by hand, so that versions and stored data need no Kafka client."""

import io
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tests.released.nodes import HOST, KAFKA, PATIENCE, Site, wait_for

#: Error codes that mean "another broker, or later".
ELSEWHERE = {3, 5, 6, 7, 14, 15, 16, 41, 51}
TIMED_OUT = 7
Record = tuple[bytes | None, bytes | None, list[tuple[str, bytes]]]


class Answer(io.BytesIO):
    def take(self, layout: str) -> Any:
        values = struct.unpack(f">{layout}", self.read(struct.calcsize(f">{layout}")))
        return values if len(values) > 1 else values[0]

    def text(self) -> str:
        return self.read(max(self.take("h"), 0)).decode()

    def varint(self) -> int:
        value = shift = 0
        while (byte := self.take("B")) > 127:
            value = value | (byte & 127) << shift
            shift = shift + 7
        value |= byte << shift
        return value >> 1 ^ -(value & 1)

    def field(self) -> bytes | None:
        return None if (size := self.varint()) < 0 else self.read(size)

    def throttle(self) -> Answer:
        self.take("i")
        return self

    def partition(self) -> Answer:
        """Skip to the fields of the only partition of the only topic."""
        self.take("i"), self.text(), self.take("ii")
        return self


class Transactional(NamedTuple):
    """A producer that has a transactional id."""

    name: str
    producer: int
    epoch: int

    @classmethod
    def new(cls, site: Site, name: str, timeout_ms: int) -> Transactional:
        def read(answer: Answer) -> tuple[int, Any]:
            return answer.take("4xh"), answer.take("qh")

        return cls(name, *_ask(site, 22, 0, _text(name) + struct.pack(">i", timeout_ms), read))

    def begin(self, site: Site, topic: str, partition: int) -> bool:
        """Returns whether it may. In an open transaction, this changes nothing."""
        body = self._identity() + _only(topic, partition)
        return _ask(site, 24, 0, body, lambda a: _allowed(a.throttle().partition().take("h")))

    def send(self, site: Site, topic: str, partition: int, records: list[Record]) -> None:
        """Its first batch for the partition."""
        assert self.begin(site, topic, partition)
        produce(site, topic, partition, batch(self.producer, 0, records, self.epoch), self.name)

    def send_offset(self, site: Site, group: str, topic: str, offset: int) -> None:
        """That of partition 0."""
        _ask(site, 25, 0, self._identity() + _text(group), lambda a: (a.take("4xh"), None))
        body = _text(self.name) + _text(group) + struct.pack(">qh", self.producer, self.epoch)
        body += _only(topic, 0) + struct.pack(">q", offset) + _text(self.name)
        _ask(site, 28, 0, body, lambda a: (a.throttle().partition().take("h"), None))

    def end(self, site: Site, *, commit: bool) -> bool:
        """Returns whether it may."""
        body = self._identity() + bytes([commit])
        return _ask(site, 26, 0, body, lambda a: _allowed(a.take("4xh")))

    def _identity(self) -> bytes:
        return _text(self.name) + struct.pack(">qh", self.producer, self.epoch)


def _allowed(error: int) -> tuple[int, bool]:
    return error if error in ELSEWHERE else 0, error == 0


def versions(site: Site) -> dict[int, range]:
    def read(answer: Answer) -> tuple[int, Any]:
        error, count = answer.take("hi")
        rows = [answer.take("hhh") for _ in range(count)]
        return error, {key: range(low, high + 1) for key, low, high in rows}

    return _ask(site, 18, 0, b"", read)


def new_producer(site: Site) -> int:
    return _ask(site, 22, 0, struct.pack(">hi", -1, 60_000), lambda a: a.take("4xhq"))


def create_topic(site: Site, topic: str, configs: dict[str, str]) -> None:
    def read(answer: Answer) -> tuple[int, Any]:
        answer.take("ii"), answer.text()
        return answer.take("h"), None

    body = struct.pack(">i", 1) + _text(topic) + struct.pack(">ihii", 1, -1, 0, len(configs))
    body += b"".join(_text(name) + _text(value) for name, value in configs.items())
    _ask(site, 19, 2, body + struct.pack(">ib", PATIENCE * 1000, 0), read)


def delete_records(site: Site, topic: str, partition: int, before: int) -> None:
    body = _only(topic, partition) + struct.pack(">qi", before, PATIENCE * 1000)
    _ask(site, 21, 0, body, lambda a: (a.throttle().partition().take("8xh"), None))


def earliest(site: Site, topic: str, partition: int) -> int:
    body = struct.pack(">i", -1) + _only(topic, partition) + struct.pack(">q", -2)
    return _ask(site, 2, 1, body, lambda a: a.partition().take("h8xq"))


def produce(site: Site, topic: str, partition: int, records: bytes, transaction: str = "") -> int:
    """Returns the first offset."""
    body = _text(transaction) if transaction else struct.pack(">h", -1)
    body += struct.pack(">hi", -1, PATIENCE * 1000) + _only(topic, partition) + _sized(records)
    return _ask(site, 0, 3, body, lambda a: a.partition().take("hq"))


def offer(site: Site, topic: str, partition: int, records: bytes) -> None:
    """Produces once, and gives the leader a second. Running out of time is no error."""

    def read(answer: Answer) -> tuple[int, Any]:
        error = answer.partition().take("h")
        return 0 if error == TIMED_OUT else error, None

    body = struct.pack(">hhi", -1, -1, 1000) + _only(topic, partition) + _sized(records)
    _ask(site, 0, 3, body, read)


def commit(site: Site, group: str, topic: str, partition: int, offset: int, note: str) -> None:  # noqa: PLR0917
    body = _text(group) + struct.pack(">ihq", -1, 0, -1) + _only(topic, partition)
    body += struct.pack(">q", offset) + _text(note)
    _ask(site, 8, 2, body, lambda a: (a.partition().take("h"), None))


def committed(site: Site, group: str, topic: str, partition: int) -> list[Any]:
    def read(answer: Answer) -> tuple[int, Any]:
        found = [answer.partition().take("q"), answer.text()]
        return answer.take("h"), found

    return _ask(site, 9, 1, _text(group) + _only(topic, partition), read)


def fetch(site: Site, topic: str, partition: int, first: int = 0) -> list[Any]:
    """Offset, timestamp, key, value and headers of every record, however they are batched."""

    def read(answer: Answer) -> tuple[int, Any]:
        error, end, _, aborted = answer.throttle().partition().take("hqqi")
        answer.read(16 * max(aborted, 0))
        return error, (end, list(_records(answer.read(max(answer.take("i"), 0)))))

    found: list[Any] = []
    while True:
        offset = found[-1][0] + 1 if found else first
        body = struct.pack(">iiiib", -1, 100, 1, 1 << 20, 0) + _only(topic, partition)
        end, records = _ask(site, 1, 4, body + struct.pack(">qi", offset, 1 << 20), read)
        found += (new := [record for record in records if record[0] >= offset])
        if not new or new[-1][0] + 1 >= end:
            return found


def batch(producer: int, sequence: int, records: list[Record], epoch: int | None = None) -> bytes:
    """A record batch, uncompressed, of an idempotent producer; with `epoch`, of a transaction."""
    stamp = 1_700_000_000_000
    count = len(records)
    flags = 0 if epoch is None else 0x10
    body = struct.pack(">hiqq", flags, count - 1, stamp, stamp)
    body += struct.pack(">qhii", producer, epoch or 0, sequence, count)
    for n, (key, value, headers) in enumerate(records):
        record = b"\0\0" + _varint(n) + _field(key) + _field(value) + _varint(len(headers))
        body += _field(record + b"".join(_field(k.encode()) + _field(v) for k, v in headers))
    return bytes(8) + _sized(struct.pack(">ibI", -1, 2, _crc32c(body)) + body)


def _records(data: bytes) -> Iterator[list[Any]]:
    batches = Answer(data)
    while batches.tell() < len(data):
        first, size = batches.take("qi")
        one = Answer(batches.read(size))
        flags, stamp, appended, count = one.take("9xh4xqq14xi")
        for _ in range(count):
            record = Answer(one.field() or b"")
            _ = record.take("b")
            later = record.varint()
            step = record.varint()
            key = record.field()
            value = record.field()
            headers = [[record.field(), record.field()] for _ in range(record.varint())]
            headers = [header for header in headers if header[0] != b"chronos.delivery"]  # opaque
            yield [first + step, appended if flags & 8 else stamp + later, key, value, headers]


def _ask(
    site: Site, key: int, version: int, body: bytes, read: Callable[[Answer], tuple[int, Any]]
) -> Any:
    """Asks the site's brokers in turn. No address is taken from an answer."""
    results = []

    def answered() -> bool:
        for broker in range({"workers": 2, "cluster": 3}.get(site.layout, 1)):
            with socket.create_connection((HOST, site.port + KAFKA + broker), PATIENCE) as peer:
                if site.token:
                    login = _sized(f"\0admin\0{site.token}".encode())
                    assert _call(peer, 17, 1, _text("PLAIN")).take("h") == 0
                    assert _call(peer, 36, 0, login).take("h") == 0
                error, result = read(_call(peer, key, version, body))
            if error not in ELSEWHERE:
                assert error == 0, f"Kafka API {key} answered with error {error}"
                results.append(result)
                return True
        return False

    wait_for(f"a broker that answers Kafka API {key}", answered)
    return results[0]


def _call(peer: socket.socket, key: int, version: int, body: bytes) -> Answer:
    peer.sendall(_sized(struct.pack(">hhi", key, version, 1) + _text("released") + body))
    with peer.makefile("rb") as stream:
        return Answer(stream.read(int.from_bytes(stream.read(4), "big"))[4:])


def _only(topic: str, partition: int) -> bytes:
    return struct.pack(">i", 1) + _text(topic) + struct.pack(">ii", 1, partition)


def _text(text: str) -> bytes:
    return struct.pack(">h", len(text.encode())) + text.encode()


def _sized(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def _field(data: bytes | None) -> bytes:
    return _varint(-1) if data is None else _varint(len(data)) + data


def _varint(number: int) -> bytes:
    rest = number << 1 ^ number >> 63
    done = b""
    while rest > 127:
        done += bytes([rest & 127 | 128])
        rest >>= 7
    return done + bytes([rest])


def _crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF
